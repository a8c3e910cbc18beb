"""Runs the search for nodes to consolidate in the background, so that pending pods never wait for it.

Each search runs in its own subprocess, which frees its memory when it exits. If it crashes or hangs, only that search
is lost. In each cycle, the control loop calls three methods of ``ConsolidationRunner``:

1. ``take_result`` returns the result of a finished search. The loop adds it to its snapshot (the immutable
   input of a decision), and the decision drops the parts that are no longer valid.
2. ``annotate`` adds the last search's errors to the plan.
3. ``start_if_due`` starts the next search if one is due.
"""

import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec
import structlog

from agent.daemon.consolidation_subprocess_main import MEMORY_MIB
from agent.model.inputs.snapshot import Snapshot
from agent.model.names import NAMESPACE, ClaimName
from agent.model.plan import ConsolidationResult, InternalError, Notice, Plan
from agent.model.reasons import Reason, format_duration

log = structlog.get_logger(__name__)

_TIMEOUT_SECONDS: Final = 300
"""A search that takes longer is killed."""
PAUSE_FACTOR: Final = 10
"""The pause after a search, as a multiple of its duration, so that searching uses at most a tenth of a CPU."""
PAUSE_AFTER_FAILURE: Final = timedelta(minutes=10)
"""The pause after a search that failed."""
REPEAT_UNCHANGED_AFTER: Final = timedelta(minutes=5)
"""An unchanged cluster is searched again after this long, because EC2's capacity errors expire with time."""
_LONG_AGO: Final = datetime.min.replace(tzinfo=UTC)


class SearchFailed(Exception):  # noqa: N818 - an expected outcome, not a bug
    """A search ended without a result. The message gives the reason."""


class SearchProcess:
    """Runs `agent.daemon.consolidation_subprocess_main`, one process at a time."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._stopped = False
        self._lock = threading.Lock()
        """Keeps a process from starting during or after ``stop``."""

    def __call__(self, snapshot: bytes) -> bytes:
        """Run a search process on an encoded snapshot and return its encoded result.

        Raises:
            SearchFailed: the process died or took too long, or the daemon is stopping.
        """
        with self._lock:
            if self._stopped:
                raise SearchFailed("the daemon is stopping")
            self._process = subprocess.Popen(
                # -P keeps the working directory out of the module search path.
                [sys.executable, "-P", "-m", "agent.daemon.consolidation_subprocess_main"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
            )

        with self._process as process:
            try:
                stdout, stderr = process.communicate(snapshot, timeout=_TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                raise SearchFailed(f"it took longer than {format_duration(_TIMEOUT_SECONDS)}") from None
        if process.returncode:
            raise SearchFailed(_describe_failure(process.returncode, stderr.decode(errors="replace")))
        return stdout

    def stop(self) -> None:
        """Kill the running process, and refuse to start another."""
        with self._lock:
            self._stopped = True
            if self._process is not None:
                self._process.kill()


def _describe_failure(return_code: int, stderr: str) -> str:
    """Return why a search process failed. A negative ``return_code`` is the signal that killed it."""
    lines = stderr.strip().splitlines()
    last_line = lines[-1] if lines else ""
    # Native code aborts when an allocation fails, and the kernel's OOM killer sends SIGKILL.
    if last_line.startswith("MemoryError") or -return_code in {signal.SIGABRT, signal.SIGKILL}:
        return (
            "memory ran out in the process that looks for nodes to consolidate: either it reached its limit of "
            f"{MEMORY_MIB} MiB, or the daemon's host or container is short of memory; check the free memory there"
        )
    if return_code < 0:
        return f"its process was killed by signal {-return_code}"
    return last_line or f"its process exited with code {return_code}"


class ConsolidationRunner:
    """Starts consolidation searches when they are due, and collects their results. Only the loop's thread calls it.

    In the daemon, ``search`` is a ``SearchProcess``, and ``pool`` has the thread that waits for it.
    """

    def __init__(
        self,
        search: Callable[[bytes], bytes],
        pool: Executor,
        clock: Callable[[], datetime],
        wakeup: Callable[[], None],
    ) -> None:
        self._search = search
        self._pool = pool
        self._clock = clock
        self._wakeup = wakeup
        self._running: Future[ConsolidationResult] | None = None
        self._started_at = _LONG_AGO
        self._paused_until = _LONG_AGO
        self._last_inputs: object = None
        """The inputs of the last search, which would give the same result again. None forces a new search."""
        self._last_chosen_claims: tuple[ClaimName, ...] = ()
        """The NodeClaims that the last search chose to remove."""
        self._failure = ""
        """Why the last search failed, or "" if it succeeded."""
        self._bugs: tuple[InternalError, ...] = ()
        """The internal errors that the last successful search caught."""

    @property
    def is_running(self) -> bool:
        """Whether a search was started whose result has not been collected yet."""
        return self._running is not None

    def take_result(self) -> ConsolidationResult | None:
        """Collect and return the result of a finished search. Each result is returned only once.

        Returns None if no search has finished, or if the search failed. Also sets the pause before the next search.
        """
        if self._running is None or not self._running.done():
            return None
        finished = self._running
        now = self._clock()
        self._running = None

        error = finished.exception()
        if error is not None:
            self._failure = str(error)
            self._last_inputs = None
            self._paused_until = now + PAUSE_AFTER_FAILURE
            log.warning("consolidation.failed", error=str(error))
            return None

        result = finished.result()
        elapsed = now - self._started_at
        self._failure = ""
        self._bugs = result.internal_errors
        if result.claims_to_remove and result.claims_to_remove != self._last_chosen_claims:
            # The search chose new nodes, so search again soon. Further nodes are waiting for their turn, and this
            # result may be dropped if the cluster has changed meanwhile.
            self._last_inputs = None
            self._paused_until = now + elapsed
        else:
            self._paused_until = now + elapsed * PAUSE_FACTOR
        self._last_chosen_claims = result.claims_to_remove
        return result

    def start_if_due(self, snapshot: Snapshot, plan: Plan) -> None:
        """Start a search in the background if one is due. The loop is woken when the search ends."""
        now = self._clock()
        if self.is_running or now < self._paused_until:
            return
        # Launches come first. ``provision`` is False while pending pods are being batched, so launches may follow.
        if not plan.consolidatable or plan.launches or not snapshot.provision:
            return

        inputs = _search_inputs(snapshot, plan)
        has_cluster_changed = inputs != self._last_inputs
        if has_cluster_changed or now - self._started_at >= REPEAT_UNCHANGED_AFTER:
            self._last_inputs = inputs
            self._started_at = now
            self._running = self._pool.submit(self._run_search, snapshot)
            self._running.add_done_callback(lambda _: self._wakeup())

    def annotate(self, plan: Plan) -> Plan:
        """Return a copy of the plan that also reports the problems of the last consolidation search."""
        notices = plan.notices
        if self._failure:
            message = (
                "consolidation of nodes that run pods is paused: the search for cheaper nodes failed, because "
                f"{self._failure}; Joinery tries again automatically"
            )
            reason = Reason("PlanFault", message)
            notices = (*notices, Notice("Namespace", NAMESPACE, reason, namespace=NAMESPACE))
        search_bugs = [bug for bug in self._bugs if bug not in plan.internal_errors]
        return msgspec.structs.replace(plan, notices=notices, internal_errors=(*plan.internal_errors, *search_bugs))

    def _run_search(self, snapshot: Snapshot) -> ConsolidationResult:
        encoded_result = self._search(msgspec.msgpack.encode(snapshot))
        return msgspec.msgpack.decode(encoded_result, type=ConsolidationResult)


def _search_inputs(snapshot: Snapshot, plan: Plan) -> object:
    """Return the main inputs of a search. Comparing them shows whether the cluster has changed.

    A change to a field that is not listed here is only noticed after ``REPEAT_UNCHANGED_AFTER``.
    """
    return (
        plan.consolidatable,
        plan.excluded_target_nodes,
        snapshot.settings,
        snapshot.pods,
        snapshot.nodes,
        snapshot.claims,
        snapshot.pools,
        snapshot.classes,
        snapshot.instance_types,
        snapshot.pdbs,
        snapshot.longhorn_replicas,
        snapshot.daemonsets,
        snapshot.jobs,
        snapshot.min_counts,
    )
