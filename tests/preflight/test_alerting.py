"""`joinery check` warns if no alert destination would be notified of problems."""

from types import SimpleNamespace

import pytest

from agent.preflight.alerting import check_notification_urls, send_test
from agent.settings import defaults, override

CHAT, MONITOR = "webhookUrl=http://127.0.0.1:1/secret", "heartbeatUrl=http://127.0.0.1:1/secret"


@pytest.mark.parametrize(
    ("given", "level", "words"),
    [
        ((), "warn", "nobody is notified when something fails"),
        ((MONITOR,), "warn", "only if the daemon is down"),
        ((CHAT,), "warn", "nobody is notified if the daemon's host fails"),
        ((CHAT, MONITOR), "ok", "alerts go to 127.0.0.1"),
        (("webhookUrl=chat/secret", MONITOR), "fail", "webhookUrl is not a URL"),
    ],
)
def test_check_reports_where_alerts_would_be_sent(given: tuple[str, ...], level: str, words: str) -> None:
    [finding] = check_notification_urls(SimpleNamespace(settings=override(defaults(), given), withheld=None))
    assert (finding.level, words in finding.message, "secret" in finding.message) == (level, True, False)


def test_sending_a_test_alert_without_a_destination_fails() -> None:
    assert [finding.level for finding in send_test(defaults())] == ["fail"]
