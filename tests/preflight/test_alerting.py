"""`joinery check` says when nobody would be told of trouble."""

from types import SimpleNamespace

import pytest

from agent.preflight.alerting import check_notification_urls, send_test
from agent.settings import defaults, override

CHAT, MONITOR = "webhookUrl=http://127.0.0.1:1/secret", "heartbeatUrl=http://127.0.0.1:1/secret"


@pytest.mark.parametrize(
    ("given", "level", "words"),
    [
        ((), "warn", "nobody is notified when something fails"),
        ((MONITOR,), "warn", "only a daemon that is down"),
        ((CHAT,), "warn", "nobody is notified if the machine dies"),
        ((CHAT, MONITOR), "ok", "problems go to 127.0.0.1"),
        (("webhookUrl=chat/secret", MONITOR), "fail", "webhookUrl is not a URL"),
    ],
)
def test_it_says_who_would_be_told(given: tuple[str, ...], level: str, words: str) -> None:
    [finding] = check_notification_urls(SimpleNamespace(settings=override(defaults(), given), withheld=None))
    assert (finding.level, words in finding.message, "secret" in finding.message) == (level, True, False)


def test_a_test_that_goes_nowhere_has_failed() -> None:
    assert [finding.level for finding in send_test(defaults())] == ["fail"]
