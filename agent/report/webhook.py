"""Posts troubles that need action to a Slack-compatible webhook. Each is posted once, and again only if it recurs."""

import http.client
import urllib.error
import urllib.request
from datetime import datetime, timedelta
from typing import Final
from urllib.parse import urlsplit

import msgspec
import structlog

from agent.model.reasons import system_reason
from agent.report.fleet import Fleet, Trouble
from agent.report.trouble import BRAKES

log = structlog.get_logger(__name__)

NEED_A_PERSON: Final = BRAKES | {
    "BackOff",
    "CostJump",
    "CredentialNotRenewed",
    "DiskUnwritable",
    "JoinFailed",
    "LaunchFailed",
    "PlanFault",
    "ProtectedMode",
    "SchedulerRefuses",
    "SweepBrake",
    "TokenExpiring",
}
"""Codes of troubles that only a person can resolve."""
TIMEOUT_SECONDS: Final = 5.0
ENDED_AFTER: Final = timedelta(minutes=15)
"""A trouble that recurs within this time is not posted again, because limits are reached over and over."""


class Webhook:
    """Posts troubles to a Slack-compatible webhook. The URL is a secret, and is never logged or shown.

    Posting blocks, so it is done on the thread of a periodic job.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._host = _host(url)
        self._seen: dict[tuple[str, str], datetime] = {}
        """When each posted trouble was last seen, by code and name."""
        self._last_post_failed = False

    def post_new(self, fleet: Fleet) -> None:
        """Post the troubles that need action and have not been posted yet.

        A trouble is posted again if it returns after being absent for ``ENDED_AFTER``. If the post fails, the next call
        tries again.
        """
        self._seen = {key: at for key, at in self._seen.items() if fleet.at - at < ENDED_AFTER}
        troubles = {(t.code, t.name): t for t in fleet.trouble if t.code in NEED_A_PERSON}
        news = [trouble for key, trouble in troubles.items() if key not in self._seen]
        if news and not self._post(message(fleet.cluster, news)):
            troubles = {key: trouble for key, trouble in troubles.items() if key in self._seen}
        self._seen |= dict.fromkeys(troubles, fleet.at)

    def _post(self, text: str) -> bool:
        """Post a message and return whether it was delivered. Of consecutive failures, only the first is logged."""
        why = self._send(msgspec.json.encode({"text": text}))
        if why and not self._last_post_failed:
            log.warning("webhook.failed", host=self._host, why=why)
        self._last_post_failed = bool(why)
        return not why

    def _send(self, body: bytes) -> str:
        """Send the body to the webhook. Returns an empty string on success, otherwise the reason for the failure.

        The reason never contains the URL, which many error messages would repeat.
        """
        if not self._host:
            return "webhookUrl is not a URL such as https://hooks.slack.com/services/..."
        headers = {"Content-Type": "application/json", "User-Agent": "joinery"}
        request = urllib.request.Request(self._url, body, headers)  # noqa: S310 - http or https, as checked by _host
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS):  # noqa: S310
                return ""
        except urllib.error.HTTPError as error:
            error.close()
            return f"it answered {error.code}"
        except (OSError, http.client.HTTPException) as error:
            cause = error.reason if isinstance(error, urllib.error.URLError) else error
            return (system_reason(cause) if isinstance(cause, OSError) else "") or type(cause).__name__


def message(cluster: str, troubles: list[Trouble]) -> str:
    """Return the Slack message for the troubles, escaped so that text from the cluster cannot add mentions or links."""
    lines = [f"Joinery, cluster {cluster}:", *(f"• {t.message}" for t in troubles)]
    return "\n".join(lines).replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")


def _host(url: str) -> str:
    """Return the URL's host name, or an empty string if it is not a valid http or https URL."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return ""
    return parts.hostname or "" if parts.scheme in {"http", "https"} else ""
