"""Delays launches for pods that cannot use the nodes that were launched for them.

A node is *useless* if it has joined, but the pod that it was launched for still needs another one. Without a delay,
such a pod would launch instances in an endless loop. Each useless node in a row doubles the delay (the *back-off*) of
the pod's workload. ``recoveries`` removes the back-off once a later node runs that workload.

In a ``Backoff``, ``failed_at`` is the time of the last failure, and ``until`` the end of the delay.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.launch_backoff.workloads import reschedulable_pods, revision_of, workload_id_of
from agent.core.scheduling.pod_classification import pods_launched_for
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs, after_failure, by_stored_key, find_last, pod_subject
from agent.core.state.cluster import ClusterState
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import PodKey
from agent.model.plan import Placement
from agent.model.reasons import Reason

NOT_SERVED: Final = "NotServed"
"""The reason code for a useless node. It is stored with the back-off, and ``recoveries`` recognizes it."""


def backoffs_for_useless_nodes(cluster: ClusterState, pods: Iterable[Pod], placements: Iterable[Placement]) -> Backoffs:
    """Return the back-offs that start or grow because ``pods`` cannot use the nodes that were launched for them.

    That shows when the plan's ``placements`` would launch yet another node for such a pod, or when the pod's node is
    being deleted and the pod has no placement at all.
    """
    placement_by_pod = {placement.pod: placement for placement in placements}
    pods_without_node = _pods_without_node(pods, placement_by_pod)
    if not pods_without_node:
        return {}

    backoff_by_workload: dict[str, Backoff] = {}
    for claim in cluster.snapshot.claims:
        for pod_key in pods_launched_for(claim):
            if pod_key not in pods_without_node:
                continue
            pod = pods_without_node[pod_key]
            if workload_id_of(pod) in backoff_by_workload:
                continue
            if pod_key not in placement_by_pod and claim.meta.deleted_at is None:
                continue  # no further node is launched for the pod, and this one may still take it
            backoff = _backoff_after_useless_node(cluster, claim, pod)
            if backoff is not None:
                backoff_by_workload[workload_id_of(pod)] = replace(backoff, revision=revision_of(pod))
    return by_stored_key(BackoffKind.LAUNCH, backoff_by_workload)


def _pods_without_node(pods: Iterable[Pod], placement_by_pod: Mapping[PodKey, Placement]) -> dict[PodKey, Pod]:
    """Return the unbound pods that the plan places on no existing node or NodeClaim."""
    pods_without_node: dict[PodKey, Pod] = {}
    for pod in pods:
        fits_existing_node = pod.key in placement_by_pod and placement_by_pod[pod.key].launch is None
        # Gangs (pods that are scheduled all or nothing) have their own kind of back-off.
        if pod.node_name is None and not fits_existing_node and not pod.gang:
            pods_without_node[pod.key] = pod
    return pods_without_node


def _backoff_after_useless_node(cluster: ClusterState, claim: NodeClaim, pod: Pod) -> Backoff | None:
    """Return the pod's next back-off, or None if the NodeClaim's node was not useless or is counted already."""
    node = cluster.node_of(claim)
    pool = cluster.pool_of(claim)
    if node is None or pool is None or claim.is_test_node or not _is_useless(cluster, claim, node, pod):
        return None
    previous = find_last(cluster.snapshot, BackoffKind.LAUNCH, workload_id_of(pod))
    if previous is not None:
        assert claim.meta.created_at is not None, "an object of the API server"
        # Nodes that were launched together count as one failure. For a useless node, ``failed_at`` is when it joined.
        if previous.claim == claim.name or claim.meta.created_at < previous.failed_at:
            return None

    backoff = after_failure(
        cluster,
        BackoffKind.LAUNCH,
        previous,
        _useless_node_reason(cluster, node),
        pool=pool,
        pod=pod.key,
        claim=claim.name,
        failed_at=node.meta.created_at,
    )
    if previous is None:
        # The first failure delays nothing, because Joinery may have learned from that node, such as its real size.
        return replace(backoff, until=cluster.snapshot.now)
    return backoff


def _is_useless(cluster: ClusterState, claim: NodeClaim, node: Node, pod: Pod) -> bool:
    """Return whether launching the node for the pod, which is still pending, achieved nothing.

    That is so if the node runs no pod of the same workload, and no pod that was already pending when it joined.
    """
    pods_on_node = reschedulable_pods(cluster, claim)
    if pod.placeholder_for is not None:
        # The pod is not real: it stands for headroom (spare capacity), which has served its purpose if any pod uses it.
        return not pods_on_node and not claim.is_being_removed

    joined_at = node.meta.created_at or cluster.snapshot.now
    if (pod.meta.created_at or joined_at) > joined_at:
        return False  # the node was launched for an earlier pod with the same name, as in a StatefulSet
    if find_last(cluster.snapshot, BackoffKind.SCHEDULER_REFUSES, pod_subject(pod)) is not None:
        return False  # ``scheduler_disagreements`` already has a back-off for this pod
    for other_pod in pods_on_node:
        was_pending_at_join = (other_pod.meta.created_at or joined_at) < joined_at
        if was_pending_at_join or workload_id_of(other_pod) == workload_id_of(pod):
            return False
    return True


def _useless_node_reason(cluster: ClusterState, node: Node) -> Reason:
    """Return the reason for a node that cannot run its pod. It names the node's largest pod as the likely cause."""
    pods = (pod for pod in cluster.pods_by_node.get(node.name, ()) if not pod.is_finished)
    largest = max(pods, key=lambda pod: (pod.requests.cpu_milli, pod.requests.memory_bytes), default=None)
    hint = f", where the largest other pod is {largest.key}" if largest is not None else ""
    return Reason(NOT_SERVED, f"the pod cannot run on node {node.name}{hint}")
