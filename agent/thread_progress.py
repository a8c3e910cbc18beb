"""Tells a thread that hangs from a thread that is slow because a service is down.

A hanging thread needs a restart of the daemon, but a restart does not help in an outage. The duration of a task cannot
tell them apart, since an outage makes tasks very slow too. But in an outage, each call to the API server or to AWS
still ends, with an error or a timeout. So the end of any call counts as progress:

1. A thread wraps each task in ``with progress.working("the job token"):``.
2. The Kubernetes and AWS clients call ``record_progress`` whenever a call ends.
3. The health check asks ``ThreadProgress.overdue`` for the tasks that have made no progress for too long.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass


@dataclass(eq=False)
class ThreadActivity:
    """The task that one thread is working on. Instances are compared and hashed by identity."""

    name: str
    """The task's name in messages, such as "the job token" in "the job token hangs"."""
    thread_id: int
    clock: Callable[[], float]
    """The monotonic clock, in seconds."""
    due_at: float
    """The time on ``clock`` of the last progress, or the end of an announced wait. Lateness counts from here."""


_current_work: ContextVar[ThreadActivity | None] = ContextVar("work", default=None)
"""The calling thread's task. It lets the clients report progress without a reference to a ``ThreadProgress``."""


def record_progress(next_in_seconds: float = 0.0) -> None:
    """Record that this thread has made progress. Does nothing outside a ``ThreadProgress.working`` block.

    A thread that is about to wait on purpose passes the length of that wait as ``next_in_seconds``.
    """
    work = _current_work.get()
    if work is not None:
        work.due_at = work.clock() + next_in_seconds


class ThreadProgress:
    """Tracks the running tasks of all threads of one daemon. Thread-safe."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._running: dict[ThreadActivity, None] = {}
        """The running tasks, as an ordered set."""

    @contextmanager
    def working(self, name: str) -> Iterator[None]:
        """Expect this thread to make progress until the block ends."""
        work = ThreadActivity(name, threading.get_ident(), self._clock, due_at=self._clock())
        reset_token = _current_work.set(work)
        self._running[work] = None
        try:
            yield
        finally:
            del self._running[work]
            _current_work.reset(reset_token)

    def overdue(self, seconds: float) -> list[ThreadActivity]:
        """Return the tasks whose progress is more than ``seconds`` late, in the order in which they began."""
        cutoff = self._clock() - seconds
        # Iterate over a copy, because other threads add and remove tasks without a lock.
        return [work for work in self._running.copy() if work.due_at < cutoff]
