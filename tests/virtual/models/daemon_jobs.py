"""Runs the daemon's periodic jobs in virtual time, in place of APScheduler.

Every job that ``Daemon`` registers gets a fiber, unless it is listed in ``NOT_PLAYED``. Stories last up to weeks, so
a job that has nothing to do runs less often than in a real daemon.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from agent.daemon.task_scheduler import FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS
from tests.virtual.models.virtual_time import Fiber

if TYPE_CHECKING:
    from tests.virtual.models.daemon import Process

NOT_PLAYED = {
    "certificate": "it reads the certificate of a TLS connection, and the model of the API server has none",
    "identity": "it renews a token file of the host that runs the tests",
    "market": "the model's catalog and prices are fixed, so that stories can name types and bills",
}
"""The jobs that do not run in virtual time, each with the reason."""


class VirtualJobs:
    """Has the methods of ``Jobs`` that the daemon calls while it runs. A job that raises fails the story."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._pausing: dict[str, Fiber] = {}
        """The fibers of the jobs that are between two runs."""
        self._requested: set[str] = set()
        """The jobs that were asked for since their last run began."""

    def every(self, seconds: float, name: str, job: Callable[[], object]) -> None:
        if name not in NOT_PLAYED:
            self._process.spawn(partial(self._repeat, seconds, name, job), name)

    def soon(self, name: str) -> None:
        self._requested.add(name)
        # Waking a job in the middle of a run would cut its call to AWS short.
        if name in self._pausing:
            self._process.fibers.wake(self._pausing[name])

    def errors(self) -> dict[str, str]:
        return {}

    def _repeat(self, interval_seconds: float, name: str, job: Callable[[], object]) -> None:
        retry_seconds = FIRST_RETRY_SECONDS
        while True:
            self._requested.discard(name)
            is_needless = name == "interruptions" and not self._ec2_has_notices()
            has_failed = not is_needless and job() is False
            if has_failed:
                pause_seconds = min(retry_seconds, interval_seconds)
                retry_seconds = min(2 * retry_seconds, MAX_RETRY_SECONDS)
            else:
                pause_seconds = self._pause_after_success(name, interval_seconds)
                retry_seconds = FIRST_RETRY_SECONDS
            if name not in self._requested:
                self._pausing[name] = self._process.fibers.current
                self._process.sleep(pause_seconds)
                del self._pausing[name]

    def _ec2_has_notices(self) -> bool:
        """Return whether polling EC2 could find anything. Its calls would otherwise be most of a long story."""
        instances = self._process.world.cloud.alive()
        return any(instance.impaired_at or instance.noticed_at or instance.last_stop_at for instance in instances)

    def _pause_after_success(self, name: str, interval_seconds: float) -> float:
        """Return the seconds until the job's next run, unless the daemon asks for it earlier."""
        process = self._process
        world = process.world
        match name:
            case "classes":
                return 2 * world.idle_seconds if process.classes.are_all_resolved() else interval_seconds
            case "interruptions":
                return interval_seconds
            case "rights":
                return max(interval_seconds, world.idle_seconds)
            case "targets" if process.target_groups.view() or not process.synced:
                return interval_seconds
            case "targets":
                shortest_seconds = 8 * interval_seconds
            case "memory" if process.pod_metrics.used:
                return max(interval_seconds, min(world.chore_seconds, 300.0))
            case "memory":
                shortest_seconds = 300.0
            case "baking" if not (process.settings.bake_images or world.images.builders):
                shortest_seconds = 3600.0
            case "baking":
                shortest_seconds = 20.0
            case "buffers" | "workers":
                shortest_seconds = 60.0
            case "disks" | "sts" | "roles":
                shortest_seconds = 600.0
            case "descheduler" | "facts":
                shortest_seconds = 3600.0
            case _:
                shortest_seconds = interval_seconds
        return max(shortest_seconds, world.chore_seconds)
