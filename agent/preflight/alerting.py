"""Checks that somebody would be told of trouble, and sends a test message on request."""

import socket
from collections.abc import Iterator
from typing import Final

from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary
from agent.report.serving import webhook
from agent.report.status_document import Problem
from agent.settings import Settings

CHECK: Final = "messages"
_IN_SECRETS: Final = "in a file outside Git; then: `joinery install USER@HOST --secrets FILE`"


def check_messages(site: CheckContext) -> Iterator[Finding]:
    """Check that the settings name a webhook and a heartbeat URL. Nothing is sent."""
    urls = _urls(site.settings)
    named = {*urls, *({"webhookUrl", "heartbeatUrl"} & (site.withheld or set()))}
    where = "in the settings" if site.withheld is None else _IN_SECRETS
    for name, url in urls.items():
        if not webhook.host_of(url):
            yield Finding(CHECK, "fail", f"{name} is not a URL that begins with https:// or http://")
    if "webhookUrl" not in named:
        who = "only a daemon that is down is noticed" if named else "nobody is notified when something fails"
        message = f"{who}, unless Prometheus alerts on the daemon's metrics"
        fix = f"set webhookUrl to a webhook of your chat, {where}"
        yield Finding(CHECK, "warn", message, fix, FindingSummary(f"{who}; set webhookUrl"))
    elif "heartbeatUrl" not in named:
        message = "problems are posted to webhookUrl, but nobody is notified if the machine dies or loses its network"
        fix = f"set heartbeatUrl to a monitor that expects requests, {where}"
        yield Finding(
            CHECK, "warn", message, fix, FindingSummary("nobody is notified if the machine dies; set heartbeatUrl")
        )
    elif not urls:
        yield Finding(CHECK, "ok", "webhookUrl and heartbeatUrl are set on the daemon's machine")
    elif all(map(webhook.host_of, urls.values())):
        chat, monitor = map(webhook.host_of, urls.values())
        yield Finding(CHECK, "ok", f"problems go to {chat} and a heartbeat to {monitor}; --send-test tries both")


def send_test(settings: Settings) -> Iterator[Finding]:
    """Post a test message and send one heartbeat, and yield what became of each. It is a failure if neither is set."""
    urls = _urls(settings)
    if not urls:
        yield Finding(CHECK, "fail", "no test was sent: the settings have neither webhookUrl nor heartbeatUrl")
    test = Problem("", "", "", f"this is a test from joinery check on {socket.gethostname()}; nothing needs to be done")
    for name, url in urls.items():
        is_chat = name == "webhookUrl"
        why = webhook.post(url, webhook.message(settings.cluster_name, [test])) if is_chat else webhook.ping(url)
        what = "the test message" if is_chat else "a heartbeat"
        if why:
            yield Finding(CHECK, "fail", f"{what} could not be sent to {name}: {why}")
        else:
            yield Finding(CHECK, "ok", f"{webhook.host_of(url)} has accepted {what}")


def _urls(settings: Settings) -> dict[str, str]:
    """Return the URLs that are set, by the name of their setting."""
    both = {"webhookUrl": settings.webhook_url, "heartbeatUrl": settings.heartbeat_url}
    return {name: url for name, url in both.items() if url is not None}
