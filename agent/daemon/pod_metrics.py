"""Keeps what the pods use at present, and the pods that kubelets have just evicted."""

from collections import deque
from collections.abc import Iterable
from typing import Final

import msgspec
import structlog

from agent.kube.api import KubeApi
from agent.kube.errors import KubeError, NotFound
from agent.kube.metrics_api import read_used_memory
from agent.kube.watcher import Watched
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.snapshot.watched_kinds import PODS

log = structlog.get_logger(__name__)

USE_SECONDS: Final = 60.0
MOST_EVICTED: Final = 200


class MemoryUse:
    """The last reading of the metrics API, and the last evictions."""

    def __init__(self, api: KubeApi) -> None:
        self._api = api
        self.error: KubeError | None = None
        """Why the last reading has failed, if it has."""
        self.used = dict[PodKey, int]()
        """The bytes that each pod uses. Empty if the last reading failed; decisions then go by the known peaks."""
        self.evicted = deque[Pod](maxlen=MOST_EVICTED)

    def refresh(self) -> None:
        """Read the metrics API again. Many clusters have none, so that is no fault."""
        try:
            self.used, self.error = read_used_memory(self._api), None
        except KubeError as error:
            if str(error) != str(self.error) and not isinstance(error, NotFound):
                log.warning("memory.unread", error=str(error))
            self.used, self.error = {}, error

    def noting_evictions(self, kinds: Iterable[Watched]) -> tuple[Watched, ...]:
        """Return the kinds, with a watch of pods that notes the evicted ones.

        A StatefulSet deletes its evicted pod at once, so that pod is rarely in any snapshot.
        """
        return tuple(
            msgspec.structs.replace(one, decode=self._decode) if one.name == PODS.key else one for one in kinds
        )

    def _decode(self, raw: bytes | msgspec.Raw) -> Pod:
        pod: Pod = PODS.decode(raw)
        if pod.eviction:
            self.evicted.append(pod)
        return pod
