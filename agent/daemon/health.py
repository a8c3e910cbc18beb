"""Judges whether the daemon is doing its work, for systemd's watchdog, /healthz, the heartbeat and leader election.

A restart fixes some failures but not others, so three cases are distinguished:

* *Stuck*: only a restart helps, as when a thread hangs. The daemon stops pinging the watchdog, fails /healthz, sends no
  heartbeat, and soon exits.
* *Failing*: a periodic job or a watch gets errors. That is reported as a problem, and stops the heartbeat. The job or
  watch is retried, so nothing is restarted.
* *Unfit*: the daemon cannot read enough of the cluster and AWS to launch a node. The cause may be local to its host, so
  an unfit leader passes the Lease to a standby that is fit.

An outage of the API server or of AWS makes all daemons unfit, and none stuck. All durations use the monotonic clock.
"""

import socket
import sys
import traceback
from collections.abc import Iterator, Mapping
from typing import Final, Literal, NamedTuple

import structlog

from agent.kube.clock import Clock
from agent.report.status_document import Problem
from agent.report.status_problems import JOB_FAILING, STUCK_SECONDS
from agent.thread_progress import ThreadProgress

log = structlog.get_logger(__name__)

HANG_SECONDS: Final = 90.0
"""A thread hangs if none of its API calls has ended for this long. A call without a response times out after 35 s."""
GRACE_SECONDS: Final = 30.0
"""How long a stuck daemon keeps running. It exits before the watchdog kills it, so that it can release the Lease."""
_MAX_CLOCK_SETBACK_SECONDS: Final = 120.0
"""A wall clock that is set back by more needs a restart, because back-offs and caches would last that much longer."""
SETTLED_SECONDS: Final = 90.0
"""How long a daemon must have been fit or unfit before the Lease moves. Two daemons notice the beginning and the end of
an outage up to a minute apart.
"""

Fitness = Literal["fit", "unfit", "unsettled"]


class _FitState(NamedTuple):
    is_fit: bool
    since: float
    """On the monotonic clock."""


class DaemonStuck(Exception):  # noqa: N818 - names a state
    """The daemon must be restarted. The message gives the reason."""


class HealthMonitor:
    """Judges the daemon by the progress of its threads and by its cycles. Any thread may query it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.progress = ThreadProgress(clock.monotonic)
        self._last_cycle_at = clock.monotonic()
        self._max_wall_offset = self._read_wall_offset()
        """The highest offset seen so far. A lower current offset means that the wall clock was set back."""
        self._stuck_since: float | None = None
        self._fit_state = _FitState(is_fit=False, since=clock.monotonic())
        """One tuple, so that other threads never read half an update."""

    def cycle_ended(self, *, is_fit: bool) -> None:
        """Record that a cycle has ended without an error, and whether the daemon can read enough to launch a node."""
        self._last_cycle_at = self._clock.monotonic()
        self._max_wall_offset = max(self._max_wall_offset, self._read_wall_offset())
        if is_fit != self._fit_state.is_fit:
            self._fit_state = _FitState(is_fit, self._last_cycle_at)

    def why_stuck(self) -> str:
        """Return why the daemon needs a restart, such as "the job token hangs", or "" if it needs none."""
        seconds_since_cycle = self._clock.monotonic() - self._last_cycle_at
        if seconds_since_cycle > STUCK_SECONDS:
            return f"it has not finished a cycle for {seconds_since_cycle:.0f} s"

        hanging = self.progress.overdue(HANG_SECONDS)
        if hanging:
            return f"{hanging[0].name} hangs"

        setback_seconds = self._max_wall_offset - self._read_wall_offset()
        if setback_seconds > _MAX_CLOCK_SETBACK_SECONDS:
            return f"this host's clock was set back by {setback_seconds:.0f} s"
        return ""

    def exit_error_if_stuck(self) -> DaemonStuck | None:
        """Return the error to exit with once the daemon has been stuck for ``GRACE_SECONDS``, otherwise None.

        Only the control loop may call this, because it updates the timer without a lock.
        """
        reason = self.why_stuck()
        now = self._clock.monotonic()
        if not reason:
            self._stuck_since = None
        elif self._stuck_since is None:
            self._stuck_since = now
            log.error("stuck", why=reason)
            self._log_hanging_threads()
        elif now - self._stuck_since >= GRACE_SECONDS:
            return DaemonStuck(reason)
        return None

    def _log_hanging_threads(self) -> None:
        frames = sys._current_frames()  # noqa: SLF001 - documented, despite its name
        for work in self.progress.overdue(HANG_SECONDS):
            stack = traceback.format_stack(frames.get(work.thread_id))
            log.error("stuck.thread", work=work.name, at="".join(stack))

    def fitness(self) -> Fitness:
        """Return whether the daemon is fit to lead; "unsettled" if that has changed within ``SETTLED_SECONDS``."""
        is_fit, since = self._fit_state
        if self.why_stuck():
            return "unfit"
        if self._clock.monotonic() - since < SETTLED_SECONDS:
            return "unsettled"
        return "fit" if is_fit else "unfit"

    def _read_wall_offset(self) -> float:
        """Return the wall clock minus the monotonic clock, in seconds. It changes when the wall clock is set."""
        return self._clock.now().timestamp() - self._clock.monotonic()


def problems_from_errors(errors: Mapping[str, str]) -> Iterator[Problem]:
    """Yield a problem for each failing job or watch. ``errors`` maps names like "the job token" to error messages.

    The webhook's state stores these names, so rewording one would post its problem again after an upgrade.
    """
    for name, error in sorted(errors.items()):
        title = f"{name} fails"
        job = name.removeprefix("the job ")
        subject = name if job == name else f"the daemon's background job {job!r}"
        message = (
            f"{subject} fails with this error: {error}; the daemon keeps trying; for details, run on host "
            f"{socket.gethostname()}: `journalctl -u joinery`"
        )
        yield Problem("Daemon", name, JOB_FAILING, message, title=title)
