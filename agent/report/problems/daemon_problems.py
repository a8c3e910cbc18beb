"""Builds the problems of the daemon itself: no leader, a token that is not renewed, unreadable prices, a full disk.

No snapshot or plan shows these. The daemon's background jobs and some commands find them, and pass in the error.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

from agent.report.formatting.money_and_units import format_clock_time
from agent.report.problems.missing_leader import START_DAEMON_ADVICE
from agent.report.status_document import Problem
from agent.report.status_problems import DAEMON_DOWN

TOKEN_RENEWAL_MARGIN: Final = timedelta(minutes=30)
"""A bootstrap token normally lives for two hours. Its replacement is overdue when less than this is left."""


def no_leader_problem(no_leader_message: str) -> Problem:
    """Return the problem that there is no leader, from a message such as "no daemon has been the leader"."""
    message = f"{no_leader_message}, so no node is launched, joined or removed; {START_DAEMON_ADVICE}"
    return Problem("Lease", "joinery", "NoLeader", message, title=no_leader_message, topic=DAEMON_DOWN)


def lease_unreadable_problem(host: str, error: str) -> Problem:
    """Return the problem that a host cannot read the Lease, and so cannot tell whether there is a leader."""
    title = f"{host} cannot tell whether there is a leader"
    message = (
        f"Joinery on host {host} cannot read its leader-election Lease from the API server: {error}; to test its "
        "access, run this on that host: `joinery check`"
    )
    return Problem("Lease", "joinery", "LeaseUnreadable", message, title=title, topic=DAEMON_DOWN)


def failing_daemon_problem(host: str, cause: str) -> Problem:
    """Return the problem that systemd keeps having to restart the daemon on a host."""
    title = f"the daemon on {host} keeps failing"
    message = (
        f"{title}: {cause}; systemd restarts it each time; to see why it fails, run on that host: `journalctl -u "
        "joinery -n 50`"
    )
    return Problem("Daemon", "service", "DaemonFails", message, title=title, topic=DAEMON_DOWN)


def delivery_failure_problem(setting: str, error: str) -> Problem:
    """Return the problem that requests to the URL in a setting, webhookUrl or heartbeatUrl, fail."""
    title = f"{setting} cannot be reached"
    message = f"{title}: {error}; to test it: `joinery check --send-test`"
    return Problem("Daemon", setting, "NotDelivered", message, title)


def find_token_expiry_problems(expires_at: datetime | None, now: datetime) -> Iterator[Problem]:
    """Yield a problem if the bootstrap token should have been replaced by now. None means an unknown expiry."""
    if expires_at is None or expires_at - now >= TOKEN_RENEWAL_MARGIN:
        return
    verb = "expires" if expires_at > now else "expired"
    message = (
        f"the bootstrap token for new nodes {verb} at {format_clock_time(expires_at, now)} UTC, "
        "and has not been renewed; to renew it now, or see why that fails: `joinery token rotate`"
    )
    title = "the bootstrap token is not being renewed"
    yield Problem("Token", "bootstrap", "TokenExpiring", message, title=title, topic="token")


def token_renewal_problem(error: str) -> Problem:
    """Return the problem that the daemon failed to check or replace the bootstrap token."""
    title = "the bootstrap token is not being renewed"
    message = (
        f"{title}; new nodes cannot join once it expires; Joinery keeps retrying, and its last attempt failed with: "
        f"{error}; to test the current token: `joinery token verify`"
    )
    return Problem("Token", "bootstrap", "TokenNotRenewed", message, title=title, topic="token")


def credential_renewal_problem(error: str) -> Problem:
    """Return the problem that the daemon failed to replace its own token for the API server."""
    title = "the daemon cannot renew its credential"
    message = (
        f"{title}; it loses access to the API server when its ServiceAccount token expires. The last attempt "
        f"failed with: {error}; to check the daemon's access: `joinery check`"
    )
    return Problem("Daemon", "credential", "CredentialNotRenewed", message, title=title)


def hand_over_denied_problem() -> Problem:
    """Return the problem that the setting handOver is on, but the daemon lacks the permission to patch pods.

    A hand-over starts the replacement of a single replica before the old pod is evicted.
    """
    title = "handOver is on, but the daemon lacks permission to patch pods"
    message = (
        f"{title}, so Joinery cannot start a replacement pod before an eviction. Single-replica workloads are not "
        "consolidated, and have downtime in other evictions. The setting needs Kubernetes 1.30 or later, so on an "
        "older cluster, set handOver: false; otherwise, grant the permission: `joinery install`"
    )
    return Problem("Daemon", "rights", "HandOverDenied", message, title=title)


def prices_unreadable_problem(capacity_type: str, error: str, fallback: str, *, needs_action: bool) -> Problem:
    """Return the problem that on-demand or spot prices cannot be read. ``fallback`` says which are used instead."""
    name = f"{capacity_type} prices"
    title = f"{name} cannot be read"
    message = f"{title}: {error}; until Joinery can read them, costs and maxPricePerHour are based on {fallback}"
    return Problem("Daemon", name, "PricesUnreadable", message, title, handled=not needs_action, topic="prices")


def disk_unwritable_problem(error: str) -> Problem:
    """Return the problem that the daemon cannot write to its state directory."""
    title = "the daemon cannot write to its disk"
    message = f"{title}: {error}; costs are not recorded until that is fixed"
    return Problem("Daemon", "disk", "DiskUnwritable", message, title=title)
