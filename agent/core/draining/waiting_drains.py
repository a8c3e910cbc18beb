"""Tells whether a drain only waits, so that it need not hold up the rest of the cluster.

A drain can wait for hours, as for a Job to finish. If it counted against its NodePool's disruption budgets all that
time, no other node of the pool could be disrupted.
"""

from agent.core.draining.drain_steps import drain_of, only_replica_blocker
from agent.core.draining.eviction_order import Drain
from agent.core.draining.failing_replacement_pods import rollback_blocker
from agent.core.draining.load_balancers import late_requests
from agent.core.draining.next_evictions import (
    is_pod_protected,
)
from agent.core.draining.workloads import (
    awaited_replacements,
    longhorn_replicas,
)
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import NodeClaim


def waits_only_for_work(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the NodeClaim's drain has no pod left to move, and waits for pods to finish their work."""
    drain = drain_of(cluster, claim)
    return drain is not None and bool(drain.finishing_pods) and not drain.pods_to_move


def is_exempt_from_budgets(cluster: ClusterState, claim: NodeClaim, *, for_repairs: bool = False) -> bool:
    """Return whether the NodeClaim's drain only waits, and so need not count against its NodePool's budgets.

    The drain may wait for work, load balancers, protected pods, data, or a possible rollback. With ``for_repairs``, the
    question is about the budget for repairs.
    """
    drain = drain_of(cluster, claim)
    if drain is None:
        # A retained node is not drained although its NodeClaim is deleted: it has data, or its NodePool is back.
        return claim.node_name in cluster.retained_nodes
    if drain.node.name in cluster.partly_retained_nodes:
        return True  # its Node is deleted, but is retained for its data
    if not drain.pods_to_move:
        return _is_emptied_and_only_waits(cluster, drain, for_repairs)

    for pod in drain.pods_to_move:
        if not is_pod_protected(cluster, pod) and not only_replica_blocker(cluster, drain, pod):
            return False  # this pod will be evicted, so the drain does more than wait
    if drain.disruption.deadline is None:
        return True
    # The deadline will delete protected pods, which must not happen on many nodes at once, so this drain counts. But
    # repairs cannot wait that long, so it counts against their budget only if it is a repair itself.
    return for_repairs and not node_health.is_under_repair(claim)


def _is_emptied_and_only_waits(cluster: ClusterState, drain: Drain, for_repairs: bool) -> bool:
    """Answer ``is_exempt_from_budgets`` for a drain that has no pod left to move."""
    if not for_repairs and drain.node.name in cluster.once(awaited_replacements.unplanned_replacement_deadlines):
        # kube-scheduler has not yet tried the replacement of a single replica from this node. The capacity that it
        # will take still looks free, so the next node might be removed without a replacement.
        return False
    is_rebuild_overdue = cluster.snapshot.now >= drain.began_at + longhorn_replicas.REBUILD_TIMEOUT
    if is_rebuild_overdue and longhorn_replicas.may_have_last_replica(cluster, drain.node.name):
        return True  # only the user can move that Longhorn replica
    return bool(
        drain.finishing_pods or late_requests.termination_blocker(cluster, drain) or rollback_blocker(cluster, drain)
    )
