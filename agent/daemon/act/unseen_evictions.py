"""Remembers each eviction until the watch cache shows it.

Until then, the evicted pod looks as if it were still running. A decision could then evict a second replica of the same
workload, although the workload can spare only one.

For other writes, the cache stores the API server's response. But the response to an eviction is a Status, not the pod:
https://github.com/kubernetes/kubernetes/blob/master/pkg/registry/core/pod/storage/eviction.go
Reading the pod back would double a drain's requests, and cause a new list of all pods whenever their watch lags.
"""

import threading
from datetime import datetime, timedelta
from typing import Final

from agent.core.scheduling.pod_classification import is_active
from agent.daemon.observe import STALE_SECONDS
from agent.kube.watch_cache import WatchCache
from agent.model.actions import ObjectRef
from agent.model.kubernetes import Pod
from agent.snapshot.watched_kinds import PODS

MAX_AGE: Final = timedelta(seconds=STALE_SECONDS)
"""How long an eviction is remembered. By then the cache either shows it, or is too stale to decide from."""


class UnseenEvictions:
    """The pods that the API server may have evicted, although the cache shows them running. Thread-safe."""

    def __init__(self) -> None:
        self._evicted_at: dict[ObjectRef, datetime] = {}
        self._lock = threading.Lock()

    def add(self, pod: ObjectRef, now: datetime) -> None:
        """Remember a pod whose eviction has succeeded, or may have succeeded although the request failed."""
        with self._lock:
            self._evicted_at[pod] = now

    def forget_seen(self, cache: WatchCache, now: datetime) -> None:
        """Forget the pods that the cache shows as terminating or deleted, and evictions older than ``MAX_AGE``."""
        with self._lock:
            for pod, evicted_at in list(self._evicted_at.items()):
                cached = cache.get(PODS.key, f"{pod.namespace}/{pod.name}")
                appears_running = isinstance(cached, Pod) and cached.meta.uid == pod.uid and is_active(cached)
                if not appears_running or now - evicted_at >= MAX_AGE:
                    del self._evicted_at[pod]

    def uids(self) -> list[str]:
        with self._lock:
            return [pod.uid for pod in self._evicted_at]
