"""Finds what blocks the replacement of a fixed worker (a node that Joinery did not launch), whatever capacity is free.

Messages have no capital letter or period, because reports embed them in sentences.
"""

from collections.abc import Collection, Iterable

import msgspec

from agent.core.disruption_blockers.candidates import as_candidate
from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.disruption_blockers.rules.target_node_rules import blocked_by_load_balancer_reach
from agent.core.draining.evictions.awaited_pods import must_stop_before_termination
from agent.core.draining.workloads.data_left_behind import describe_data_left_behind
from agent.core.draining.workloads.service_endpoints import is_reached_via_own_node
from agent.core.scheduling.do_not_disrupt import POD_PROTECTIONS, find_protecting_annotation, is_annotated_safe_to_evict
from agent.core.scheduling.eviction_rules import find_pdbs_of, may_be_evicted
from agent.core.scheduling.pod_classification import is_active, is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.core.state.local_volumes import describe_blocking_data
from agent.model import names
from agent.model.kubernetes import Meta, Node, NodeClaim, NodePool, Pod
from agent.model.names import ClassName


class UnmovablePod(msgspec.Struct, frozen=True):
    """A pod that blocks its node's replacement. It can never be evicted, or would not run again afterwards."""

    pod: Pod
    message: str
    """A message that continues after the pod's name, such as "has several PodDisruptionBudgets"."""


def data_blockers(cluster: ClusterState, node_names: Collection[str]) -> dict[str, str]:
    """Return a message for each of these nodes whose data blocks a removal that the user has asked for."""
    nodes = (node for node in cluster.snapshot.nodes if node.name in node_names)
    messages = {str(node.name): _describe_data(cluster, node) for node in nodes}
    return {name: message for name, message in sorted(messages.items()) if message}


def _describe_data(cluster: ClusterState, node: Node) -> str:
    blocker = find_data_blocker(cluster, node)
    if blocker is None:
        return describe_data_left_behind(cluster, node)
    # Unlike the blocker's message, this one can say how to delete the data.
    volume_message = describe_blocking_data(cluster.local_volumes.get(node.name, ()), removal_requested=True)
    return volume_message or blocker.message


def load_balancer_blockers(cluster: ClusterState, node_names: Collection[str]) -> dict[str, str]:
    """Return a message for each of these nodes whose pods a load balancer might not reach after they have moved.

    Nodes that are already labeled for replacement are not checked.
    """
    snapshot = cluster.snapshot
    if not any(is_reached_via_own_node(cluster, pod) for pod in cluster.bound_pods if pod.node_name in node_names):
        return {}
    # Cordon all of these nodes, so that none counts as a target for the pods of another.
    nodes = tuple(
        msgspec.structs.replace(node, unschedulable=True) if node.name in node_names else node
        for node in snapshot.nodes
    )
    cordoned_cluster = ClusterState.of(msgspec.structs.replace(snapshot, nodes=nodes))
    # The daemon's rule needs a NodeClaim and a NodePool, and a fixed node has neither.
    empty_claim = NodeClaim(Meta(""), ClassName(""))
    empty_pool = NodePool(Meta(""), ClassName(""))

    messages: dict[str, str] = {}
    for node in nodes:
        if node.name in node_names and names.REPLACE_LABEL not in node.meta.labels:
            candidate = as_candidate(cordoned_cluster, empty_claim, node, empty_pool)
            blocker = blocked_by_load_balancer_reach(cordoned_cluster, candidate)
            if blocker is not None:
                messages[node.name] = blocker.message
    return messages


def unmovable_pods(cluster: ClusterState, pods: Iterable[Pod]) -> tuple[UnmovablePod, ...]:
    """Return those of the pods that would block the replacement of their node."""
    unmovable: list[UnmovablePod] = []
    for pod in filter(is_reschedulable, pods):
        if message := _why_unmovable(cluster, pod):
            unmovable.append(UnmovablePod(pod, message))
    return tuple(unmovable)


def _why_unmovable(cluster: ClusterState, pod: Pod) -> str:
    """Return why the pod can never be evicted or would not run again afterwards, or "" if it can move."""
    if not is_active(pod) or not must_stop_before_termination(pod, cluster.snapshot.now):
        return ""  # the drain does not wait for it, for example because it has finished or is stuck terminating
    if pod.never_pulled_image and pod.owner_kind:
        return (
            f"has imagePullPolicy: Never, so another node may lack its image {pod.never_pulled_image}; push the image "
            "to a registry, and set imagePullPolicy: IfNotPresent"
        )
    if not may_be_evicted(cluster, pod):
        return _why_not_evictable(cluster, pod)
    # The drain waits for a pod that runs to completion, so only a long-running one would be lost.
    would_be_lost = not pod.owner_kind and not is_annotated_safe_to_evict(pod.meta) and pod.restart_policy == "Always"
    if would_be_lost:
        return (
            "has no controller that would recreate it; if losing the pod is acceptable, annotate it "
            f'{names.SAFE_TO_EVICT}: "true"'
        )
    return ""


def _why_not_evictable(cluster: ClusterState, pod: Pod) -> str:
    """Return a message that names the annotation or the PodDisruptionBudgets that forbid the pod's eviction."""
    if (annotation := find_protecting_annotation(pod.meta, POD_PROTECTIONS)) is not None:
        return f"is annotated {annotation}"
    pdb_names = sorted(pdb.meta.name for pdb in find_pdbs_of(cluster, pod))
    if len(pdb_names) == 1:
        return f"has a PodDisruptionBudget that never allows an eviction ({pdb_names[0]})"
    if pdb_names:
        # The Eviction API rejects a pod that several PDBs select, whatever they allow.
        return f"has several PodDisruptionBudgets ({', '.join(pdb_names)})"
    return f"is annotated {names.DO_NOT_DISRUPT}"
