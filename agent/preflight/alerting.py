"""Checks that somebody is notified when Joinery has a problem, and sends a test message on request.

The daemon posts problems to the chat webhook in the setting ``webhookUrl``. It cannot report its own death, so it also
pings ``heartbeatUrl``, where an external monitor notices if the pings stop. Both URLs are secrets, so findings show
only their hosts.
"""

import socket
from collections.abc import Iterator
from typing import Final

from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary
from agent.report.serving import webhook
from agent.report.status_document import Problem
from agent.settings import Settings

CHECK: Final = "messages"
_WEBHOOK: Final = "webhookUrl"
_HEARTBEAT: Final = "heartbeatUrl"
_IN_SECRETS_FILE: Final = "in a file outside Git; then: `joinery install USER@HOST --secrets FILE`"


def check_notification_urls(context: CheckContext) -> Iterator[Finding]:
    """Check that the settings have a webhook and a heartbeat URL. Nothing is sent."""
    urls = _urls_by_setting(context.settings)
    # Away from the daemon's host, the URLs are unknown. ``withheld`` then names those that are set there.
    is_on_daemon_host = context.withheld is None
    withheld_settings = {_WEBHOOK, _HEARTBEAT} & (context.withheld or set())
    configured_settings = {*urls, *withheld_settings}
    where_to_set = "in the settings" if is_on_daemon_host else _IN_SECRETS_FILE

    for setting, url in urls.items():
        if not webhook.host_of(url):
            yield Finding(CHECK, "fail", f"{setting} is not a URL that begins with https:// or http://")

    if _WEBHOOK not in configured_settings:
        if _HEARTBEAT in configured_settings:
            consequence = "you are notified only if the daemon is down, not of other problems"
        else:
            consequence = "nobody is notified when something fails"
        message = f"{consequence}; ignore this if Prometheus alerts on the daemon's metrics"
        fix = f"set webhookUrl to your chat's webhook, {where_to_set}"
        yield Finding(CHECK, "warn", message, fix, FindingSummary(f"{consequence}; set webhookUrl"))
    elif _HEARTBEAT not in configured_settings:
        message = (
            "problems are posted to webhookUrl, but nobody is notified if the daemon's host fails or loses its network"
        )
        fix = f"set heartbeatUrl to a monitor that alerts when requests stop, {where_to_set}"
        summary = FindingSummary("nobody is notified if the daemon's host fails; set heartbeatUrl")
        yield Finding(CHECK, "warn", message, fix, summary)
    elif not urls:  # both are withheld
        yield Finding(CHECK, "ok", "webhookUrl and heartbeatUrl are set on the daemon's host")
    elif all(webhook.host_of(url) for url in urls.values()):  # an invalid URL was reported above
        chat_host, monitor_host = map(webhook.host_of, urls.values())
        message = f"alerts go to {chat_host}, and heartbeats go to {monitor_host}; to test both, add --send-test"
        yield Finding(CHECK, "ok", message)


def send_test(settings: Settings) -> Iterator[Finding]:
    """Post a test message and send one heartbeat, and yield the result of each. It is a failure if neither is set."""
    urls = _urls_by_setting(settings)
    if not urls:
        message = "no test notification was sent, because neither webhookUrl nor heartbeatUrl is set"
        yield Finding(CHECK, "fail", message, "set at least one of them in Joinery's settings")
    text = f"this is a test from joinery check on {socket.gethostname()}; nothing needs to be done"
    test_problem = Problem("", "", "", text)  # only a message, without kind, name or code
    for setting, url in urls.items():
        if setting == _WEBHOOK:
            payload_name = "the test message"
            error_message = webhook.post_to_webhook(
                url, webhook.format_problems_post(settings.cluster_name, [test_problem])
            )
        else:
            payload_name = "a heartbeat"
            error_message = webhook.ping_heartbeat_url(url)

        if error_message:
            yield Finding(CHECK, "fail", f"{payload_name} could not be sent to {setting}: {error_message}")
        else:
            yield Finding(CHECK, "ok", f"{webhook.host_of(url)} has accepted {payload_name}")


def _urls_by_setting(settings: Settings) -> dict[str, str]:
    """Return the URLs that are set. The webhook comes first, which ``check_notification_urls`` relies on."""
    urls = {_WEBHOOK: settings.webhook_url, _HEARTBEAT: settings.heartbeat_url}
    return {setting: url for setting, url in urls.items() if url is not None}
