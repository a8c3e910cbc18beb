"""The pools' headroom during a replay: which nodes keep it, and what is missing.

Asking the whole decision at each arrival would make a replay several times slower.
"""

from datetime import datetime

from msgspec.structs import replace

from agent.core.forecast.history_replay.replayed_cluster import PlayedCluster
from agent.core.provisioning.headroom import headroom, next_change
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod
from agent.model.names import NodeName, PodKey
from agent.model.plan import Snapshot


class SpareRoom:
    """The placeholders of the pools' headroom, as ordinary pods."""

    def __init__(self, world: Snapshot) -> None:
        self._world = replace(world, buffers=(), nodes=())
        always = tuple(
            replace(pool, closed=(), headroom=tuple(replace(room, schedule=None) for room in pool.headroom))
            for pool in world.pools
        )
        self.pods = {
            pod.key: replace(pod, placeholder_for=None, owner_kind="ReplicaSet")
            for pod in headroom(ClusterState.of(replace(self._world, pools=always)))
        }
        """The placeholders of all windows."""
        self.wanted = list[Pod]()
        """Those whose window is open, largest first."""

    def follow_schedules(self, now: datetime) -> datetime | None:
        """Update ``wanted``, and return when it may change next."""
        cluster = ClusterState.of(replace(self._world, now=now))
        self.wanted = sorted((self.pods[pod.key] for pod in headroom(cluster)), key=lambda pod: -pod.requests.cpu_milli)
        return next_change(cluster)

    def place(self, cluster: PlayedCluster, now: datetime) -> tuple[dict[NodeName, list[Pod]], list[PodKey]]:
        """Return the placeholders that each node has room for, and those that fit nowhere.

        Nodes are tried in the daemon's order: those that have joined first, and then by name.
        """
        kept, missing = dict[NodeName, list[Pod]](), list[PodKey]()
        nodes = sorted(cluster.nodes.values(), key=lambda n: (n.joined_at > now, n.name)) if self.wanted else []
        free = {info.name: info.free for info in nodes}
        for pod in self.wanted:
            name = next((n.name for n in nodes if pod.requests.fits_in(free[n.name]) and cluster.accepts(n, pod)), None)
            if name is None:
                missing.append(pod.key)
            else:
                free[name] -= pod.requests
                kept.setdefault(name, []).append(pod)
        return kept, missing
