"""Collects evidence of how much memory pods really need, because their requests are often too low.

There are two sources: the current usage from the metrics API, and the pods that kubelets have recently evicted.
Both go into each snapshot, from which ``core.memory_usage`` computes the memory that a pod counts for.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

import msgspec
import structlog

from agent.kube.api import KubeApi
from agent.kube.errors import KubeError, NotFound
from agent.kube.metrics_api import read_used_memory
from agent.kube.watcher import WatchedResource
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.snapshot.watched_kinds import PODS

log = structlog.get_logger(__name__)

METRICS_POLL_SECONDS: Final = 60.0
"""How often the metrics API is read."""
_MAX_EVICTED_PODS: Final = 200


class PodMetricsCache:
    """The last reading of the metrics API, and the most recently evicted pods."""

    def __init__(self, api: KubeApi) -> None:
        self._api = api
        self.error: KubeError | None = None
        """Why the last reading failed, or None if it succeeded."""
        self.used: dict[PodKey, int] = {}
        """The bytes that each pod uses. Empty if the last reading failed; decisions then use the known peaks."""
        self.evicted: deque[Pod] = deque(maxlen=_MAX_EVICTED_PODS)
        """The pods that kubelets have evicted, oldest first. The pod watch's thread appends to it."""

    def refresh(self) -> None:
        """Read the metrics API again. An error is stored in ``error``, not raised."""
        try:
            self.used = read_used_memory(self._api)
            self.error = None
        except KubeError as error:
            # Many clusters have no metrics API, so NotFound is not worth a warning.
            if str(error) != str(self.error) and not isinstance(error, NotFound):
                log.warning("memory.unread", error=str(error))
            self.used = {}
            self.error = error

    def with_eviction_recording(self, watches: Iterable[WatchedResource]) -> tuple[WatchedResource, ...]:
        """Return the watches, with the pod watch changed so that it records evicted pods in ``evicted``.

        This has to happen in the watch: a StatefulSet deletes its evicted pod at once, so cycles rarely see that pod.
        """
        return tuple(
            msgspec.structs.replace(watch, on_decoded=self._record_if_evicted) if watch.name == PODS.key else watch
            for watch in watches
        )

    def _record_if_evicted(self, pod: Pod) -> None:
        if pod.eviction:
            self.evicted.append(pod)
