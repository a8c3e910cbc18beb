"""Tells whether a drain only waits, so that it need not hold up the rest of the cluster.

A drain can wait for hours, as for a Job to finish. If it counted against its NodePool's disruption budgets all that
time, no other node of the pool could be disrupted. Repairs of broken nodes have a budget of their own.

* A *retained* node keeps running although its NodeClaim is deleted, because it has data or its NodePool is back. It is
  not drained. If its Node is deleted too, it is *partly retained*: only the pods without data there are evicted.
* A pod is *protected* if an annotation forbids its eviction, or a PodDisruptionBudget that will not recover by itself.
  Here, so is a Service's only pod that the drain will not take down (``only_replica_blocker``).
* *Late requests* are those that load balancers still send to a node that is being taken out of them.
"""

from enum import Enum, auto

from agent.core.draining.current_drains import drain_of_deleted_claim
from agent.core.draining.drain_state import Drain
from agent.core.draining.evictions.lasting_protection import is_pod_protected
from agent.core.draining.evictions.pod_blockers import only_replica_blocker
from agent.core.draining.load_balancers import late_requests
from agent.core.draining.rollbacks.termination_delay import rollback_blocker
from agent.core.draining.workloads import awaited_replacements, longhorn_replicas
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import NodeClaim, Pod


class _Wait(Enum):
    PARTLY_RETAINED = auto()
    EMPTIED = auto()  # no pod is left to move, but something else keeps the node
    PROTECTED_PODS = auto()  # no remaining pod will be evicted, and there is no deadline
    DEADLINE = auto()  # a deadline will delete protected pods, which must not happen on many nodes at once


def waits_only_for_work(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the NodeClaim's drain has no pod left to move, and waits for pods to finish their work."""
    drain = drain_of_deleted_claim(cluster, claim)
    return drain is not None and bool(drain.finishing_pods) and not drain.pods_to_move


def is_exempt_from_budgets(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the NodeClaim's drain need not count against its NodePool's disruption budgets."""
    drain = drain_of_deleted_claim(cluster, claim)
    if drain is None:
        return claim.node_name in cluster.removals.retained_nodes
    wait = _wait_of(cluster, drain)
    if wait is _Wait.EMPTIED:
        # Until kube-scheduler has tried the replacement of a single replica from this node, the capacity that it
        # will take still looks free. The next node might then be removed without a replacement.
        return drain.node.name not in cluster.once(awaited_replacements.nodes_with_unplanned_replacement)
    return wait in {_Wait.PARTLY_RETAINED, _Wait.PROTECTED_PODS}


def is_exempt_from_repair_budget(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the NodeClaim's drain need not hold up the repair of other nodes."""
    drain = drain_of_deleted_claim(cluster, claim)
    if drain is None:
        return claim.node_name in cluster.removals.retained_nodes
    wait = _wait_of(cluster, drain)
    if wait is _Wait.DEADLINE:
        # A repair cannot wait as long as another drain's deadline, unless that drain is a repair too.
        return not node_health.is_under_repair(claim)
    return wait is not None


def _wait_of(cluster: ClusterState, drain: Drain) -> _Wait | None:
    """Return how the drain waits, or None if it is making progress."""
    if drain.node.name in cluster.removals.partly_retained_nodes:
        return _Wait.PARTLY_RETAINED
    if not drain.pods_to_move:
        return _Wait.EMPTIED if _must_emptied_node_wait(cluster, drain) else None
    if any(_will_be_evicted(cluster, drain, pod) for pod in drain.pods_to_move):
        return None
    return _Wait.PROTECTED_PODS if drain.disruption.deadline is None else _Wait.DEADLINE


def _will_be_evicted(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    return not is_pod_protected(cluster, pod) and not only_replica_blocker(cluster, drain, pod)


def _must_emptied_node_wait(cluster: ClusterState, drain: Drain) -> bool:
    return bool(
        _has_stuck_longhorn_replica(cluster, drain)
        or drain.finishing_pods
        or late_requests.termination_blocker(cluster, drain)
        or rollback_blocker(cluster, drain)
    )


def _has_stuck_longhorn_replica(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether Longhorn has had its time to rebuild a replica elsewhere, so that only the user can move it."""
    is_rebuild_overdue = cluster.snapshot.now >= drain.began_at + longhorn_replicas.REBUILD_TIMEOUT
    return is_rebuild_overdue and longhorn_replicas.is_protected_with_data(cluster, drain.node.name)
