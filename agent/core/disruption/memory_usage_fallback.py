"""Prevents measured memory use from leaving a pod pending, or from blocking a replacement or a repair.

Joinery sizes nodes for the memory that pods use, if that is more than they request. The difference is a pod's *excess*.
But a pod may use more than the largest allowed node has, or than a limit leaves, and would then get no node at all.
In that case the whole decision is repeated with a smaller share of the excess, down to the plain requests. The largest
share that schedules as many pods as the plain requests do is used.

Consolidation and `joinery replace` get no such fallback, because their pods can stay where they are.
"""

from collections.abc import Callable
from typing import Final

from agent.core.disruption.disrupt import DisruptionPlan
from agent.core.disruption.simulation.stuck_nodes import CAPACITY_SHORTAGE_CODES
from agent.core.memory_usage.effective_requests import with_less_used_memory
from agent.core.provisioning.provisioner import ProvisioningResult
from agent.core.state.cluster import ClusterState
from agent.core.state.removals import all_disruptions
from agent.model.names import PodKey
from agent.model.reasons import SchedulingFailure

Decision = tuple[ProvisioningResult, DisruptionPlan]
_EXCESS_SHARES: Final = (0.75, 0.5, 0.25)
"""The shares of a pod's excess that are tried, largest first. Its plain request could launch a far too small node.

A pod that requests 1 GiB and uses 9 GiB is tried with 7, 5 and 3 GiB.
"""
_SIZE_DEPENDENT_CODES: Final = CAPACITY_SHORTAGE_CODES - {"LaunchRate"}
"""The scheduling failures that a smaller pod might avoid. The launch rate only delays a pod."""


def decide_with_memory_fallback(cluster: ClusterState, decide: Callable[[ClusterState], Decision]) -> Decision:
    """Return ``decide(cluster)``, or its result with less excess counted if that gets more pods a node.

    ``decide`` runs up to five times, and only one result is used, so it must not change ``cluster``.
    """
    with_full_excess = decide(cluster)
    unschedulable = _unschedulable_pods(cluster, with_full_excess)
    if not unschedulable:
        return with_full_excess

    # The unschedulable pod may have no excess itself, while that of its neighbors fills the replacement node.
    affected_nodes = {pod.node_name for pod in cluster.bound_pods if pod.key in unschedulable}
    pods_to_shrink = unschedulable | {pod.key for pod in cluster.bound_pods if pod.node_name in affected_nodes}
    # DaemonSet pods run on every new node, so they are always shrunk too.
    can_shrink = any(
        pod.unrequested_memory_bytes and (pod.is_daemonset_pod or pod.key in pods_to_shrink)
        for pod in cluster.snapshot.pods
    )
    if not can_shrink:
        return with_full_excess

    def decide_with_share(share: float) -> Decision:
        return decide(cluster.reindexed(with_less_used_memory(cluster.snapshot, pods_to_shrink, share)))

    without_excess = decide_with_share(0)
    fewest_unschedulable = len(_unschedulable_pods(cluster, without_excess))
    if fewest_unschedulable >= len(unschedulable):
        return with_full_excess  # the excess is not the cause
    for share in _EXCESS_SHARES:
        decision = decide_with_share(share)
        if len(_unschedulable_pods(cluster, decision)) <= fewest_unschedulable:
            return decision
    return without_excess


def _unschedulable_pods(cluster: ClusterState, decision: Decision) -> set[PodKey]:
    """Return the pods that must have a new node and get none, perhaps because of their size."""
    provisioning, disruption = decision
    pod_keys = set(disruption.unschedulable_pods)
    if not provisioning.scheduled.failures:
        return pod_keys

    node_by_pod = {pod.key: pod.node_name for pod in provisioning.pods}
    # Left out are consolidated nodes, and those without a NodeClaim, which `joinery replace` drains: both can stay.
    nodes_to_vacate = {
        node.name for removal, node in all_disruptions(cluster) if removal.claim and not removal.policy.is_consolidation
    }
    for failure in provisioning.scheduled.failures:
        node_name = node_by_pod.get(failure.pod)
        is_pending = node_name is None
        if node_name in nodes_to_vacate or (is_pending and _may_be_caused_by_size(failure)):
            pod_keys.add(failure.pod)
    return pod_keys


def _may_be_caused_by_size(failure: SchedulingFailure) -> bool:
    """Return whether a pool whose labels and taints suit the pod has no fitting instance type, or lacks capacity."""
    for _, reason in failure.reasons:
        if reason.mismatch in {"labels", "taints"}:
            continue
        if reason.mismatch == "types" or reason.code in _SIZE_DEPENDENT_CODES:
            return True
    return False
