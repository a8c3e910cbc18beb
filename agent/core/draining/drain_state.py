"""The state of a node's drain, what it can wait for, and for how long."""

from datetime import datetime, timedelta
from functools import cached_property

import msgspec

from agent.core.draining.pod_destinations import PodPlacements
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import launches_resume_at
from agent.core.state.node_disruptions import NodeDisruption
from agent.model.actions import Action
from agent.model.kubernetes import Node, Pod
from agent.model.names import ClaimName

_DEFAULT_TIMEOUT_SECONDS = 600


class DrainBlocker(msgspec.Struct, frozen=True):
    """Something that a drain waits for."""

    message: str
    """The rest of a message that begins with "node NAME cannot be removed yet:"."""
    next_at: datetime | None = None
    """When to check again, because time alone may end the wait. None: only a change in the cluster ends it."""
    action: Action | None = None
    """An action to run meanwhile."""
    overdue_at: datetime | None = None
    """When it becomes a warning, because the user has to act. None: never, or another module warns."""


class Drain(msgspec.Struct, frozen=True, dict=True):
    """The state of one node's drain in this cycle. ``current_drains`` builds it."""

    disruption: NodeDisruption
    """Why and how urgently the node is removed."""
    node: Node
    began_at: datetime
    """``disruption.drain_started_at``, which is never None for a node with a drain."""
    pods_to_wait_for: list[Pod]
    """The pods that must be gone before the instance may be terminated."""
    finishing_pods: list[Pod]
    """Those of them that are not evicted, but allowed to finish their work."""
    spared_pods: list[Pod]
    """Those of them that not even the deadline stops early, because their data might be harmed."""
    placements: PodPlacements
    """Where this cycle's plan puts the pods."""
    evicts_stranded_pods: bool = False
    """Whether pods that have no other node are evicted in this cycle. ``pods_without_destination`` decides."""

    @property
    def claim_name(self) -> ClaimName:
        """The name of the node's NodeClaim; empty for a node that Joinery did not launch."""
        return self.disruption.claim.name if self.disruption.claim is not None else ClaimName("")

    @cached_property
    def pods_to_move(self) -> list[Pod]:
        """Those of the ``pods_to_wait_for`` that are evicted in order to run on another node."""
        return [pod for pod in self.pods_to_wait_for if not pod.is_tied_to_node and pod not in self.finishing_pods]

    def will_leave_pending(self, pod: Pod) -> bool:
        """Return whether the pod will be evicted without a target node. It then serves for as long as it can."""
        return self.evicts_stranded_pods and pod.key in self.placements.stranded


def wait_timeout(cluster: ClusterState) -> timedelta:
    """Return how long a drain may wait before it warns. That is the setting handOverSeconds."""
    # With zero, no drain waits for replacement pods (``is_serving_replica``). Other waits still need a limit.
    return timedelta(seconds=cluster.snapshot.settings.hand_over_seconds or _DEFAULT_TIMEOUT_SECONDS)


def lasts_until_pool_opens(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the node's NodePool is in its closed hours, and no deadline ends the drain before it opens."""
    claim = drain.disruption.claim
    pool = cluster.pool_of(claim) if claim is not None else None
    if pool is None:
        return False
    opens_at = launches_resume_at(pool, cluster.snapshot.now)
    deadline = drain.disruption.deadline
    return opens_at is not None and (deadline is None or deadline > opens_at)
