"""Elects one leader among the daemons on the control-plane nodes, so that only one of them changes the cluster.

A thread acquires and renews a Kubernetes Lease. Every action calls ``LeaderElector.fence`` just before it writes, which
stops the action if the Lease has been lost. A process that loses the Lease becomes a standby instead of exiting. Its
caches stay warm, and it may become the leader again.

A leader that is *unfit* cannot read enough to launch nodes (see ``health``). It passes the Lease on in three steps:

1. The leader asks for a successor, in an annotation on the Lease.
2. A standby that is fit volunteers, by writing its name there.
3. The leader releases the Lease. Without a volunteer, it remains the leader.
"""

import threading
from collections.abc import Callable

import structlog

from agent.daemon.act import Fenced
from agent.daemon.health import HealthMonitor
from agent.kube.lease import LeaseLock
from agent.thread_progress import ThreadProgress

log = structlog.get_logger(__name__)


class LeaderElector:
    """Acquires, renews and finally releases the Lease. Calls ``on_change`` whenever this daemon's role changes."""

    def __init__(self, lease: LeaseLock, on_change: Callable[[], None], health: HealthMonitor | None = None) -> None:
        self._lease = lease
        self._health = health
        self._on_change = on_change
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lease", daemon=True)
        self._has_competed = False
        self._last_logged_role = ""
        self.failed: BaseException | None = None
        """The exception that ended the election thread, if any. The daemon then exits."""

    def start(self) -> None:
        """Begin to compete for the Lease."""
        self._thread.start()

    def stop(self) -> None:
        """Stop renewing and release the Lease, so that a standby need not wait for it to expire."""
        self._stopped.set()
        if self._thread.is_alive():
            self._thread.join(timeout=2.0)
        if self._lease.held():
            self._lease.release()

    def leading(self) -> bool:
        """Return whether this process holds the Lease and is not stopping, and so may write."""
        return not self._stopped.is_set() and self._lease.held()

    def holder(self) -> str:
        """Return the identity of the Lease's holder, as last seen."""
        return self._lease.holder

    def role(self) -> str:
        """Return this daemon's role as text: "starting", "leading", or "standing by" with the holder of the Lease."""
        if self._lease.held():
            return "leading"
        if not self._has_competed:
            return "starting, and changing nothing yet"
        holder = self._lease.holder
        # After an error, the last known holder is outdated, and may be this very daemon.
        is_holder_known = holder and self._lease.last_error is None
        explanation = f"the Lease is held by {holder}" if is_holder_known else "the Lease could not be taken"
        return f"standing by, and changing nothing: {explanation}"

    def fence(self) -> None:
        """Raise ``Fenced`` unless this process is the leader at this moment."""
        if not self.leading():
            raise Fenced(f"the Lease is held by {self._lease.holder or 'nobody'}")

    def compete(self) -> float:
        """Try once to renew or acquire the Lease, and return the seconds until the next try.

        A daemon whose fitness is "unsettled" competes as usual, but neither asks for a successor nor volunteers.
        """
        fitness = self._health.fitness() if self._health is not None else "unsettled"
        self._lease.wants_successor = fitness == "unfit"  # the renewal writes this to the Lease
        if self._lease.held():
            self._lease.renew()
        else:
            is_acquired = self._lease.try_acquire()
            if not is_acquired and fitness == "fit" and self._lease.last_error is None:
                self._lease.volunteer()  # does nothing unless the leader has asked for a successor

        pause_seconds = self._lease.pause_seconds()
        if self._lease.held() and (successor := self._lease.successor()):
            log.warning("lease.yielded", successor=successor, why="this daemon is unhealthy, and a standby is healthy")
            self._lease.release()
            pause_seconds = self._lease.duration_seconds  # gives the successor time to acquire the Lease

        self._has_competed = True
        self._announce_role_change()
        return pause_seconds

    def _announce_role_change(self) -> None:
        role = self.role()
        if role != self._last_logged_role:
            log.info("lease.leading" if self._lease.held() else "lease.standby", holder=self._lease.holder, why=role)
            self._last_logged_role = role
            self._on_change()

    def _run(self) -> None:
        """Compete for the Lease until stopped. An exception is stored in ``failed`` and ends the thread."""
        progress = self._health.progress if self._health is not None else ThreadProgress()
        try:
            while not self._stopped.is_set():
                with progress.working("the leader election"):
                    pause_seconds = self.compete()
                self._stopped.wait(pause_seconds)
        except BaseException as error:
            self.failed = error
            self._on_change()  # wakes the control loop, which checks ``failed``
            raise
