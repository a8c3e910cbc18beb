"""Evicts a crowded-out pod that the kernel keeps killing in place, once the node that is planned for it is ready.

A crowded-out pod keeps running out of its node's memory. The taints that keep pods off full nodes
(``full_node_taints``) must be up to date first, or the replacement pod may land on a full node again. That goes for
the pod's node and its target, and for every fixed worker (a node that Joinery did not launch), since any may get it.
"""

from agent.core.draining.crowded_out.planning import EVICTION_DUE_FOR, crowded_out_pods_to_plan
from agent.core.draining.full_node_taints import nodes_with_outdated_taint, schedulable_fixed_workers
from agent.core.draining.pod_destinations import PodPlacements
from agent.core.scheduling.eviction_rules import pdbs_blocking_eviction
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.model.actions import EvictPod, object_ref
from agent.model.kubernetes import Node, Pod
from agent.model.names import ClaimName, NodeName
from agent.model.reasons import Reason


def evict_killed_pods(cluster: ClusterState, scheduled: SchedulingResult) -> list[EvictPod]:
    """Return the evictions that may happen in this cycle."""
    killed_pods = [pod for pod in crowded_out_pods_to_plan(cluster) if _was_just_killed_again(cluster, pod)]
    may_begin_disruptions = cluster.snapshot.disrupt and not cluster.snapshot.configmap.paused
    if not killed_pods or not may_begin_disruptions:
        return []
    outdated_names = {node.name for node in nodes_with_outdated_taint(cluster, scheduled.placements)}
    if any(node.name in outdated_names for node in schedulable_fixed_workers(cluster)):
        return []

    target_nodes = PodPlacements.of(cluster, scheduled).ready_targets
    evictions: list[EvictPod] = []
    for pod in killed_pods:
        target = target_nodes.get(pod.key)
        if target is None or pod.node_name is None:
            continue
        # kube-scheduler avoids a node that still has the taint joinery.sh/idle.
        are_taints_ready = not target.is_idle and outdated_names.isdisjoint((pod.node_name, target.name))
        if are_taints_ready and _is_evictable(cluster, pod, pod.node_name):
            evictions.append(_eviction(cluster, pod, pod.node_name, target))
    return evictions


def _was_just_killed_again(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod has just been killed in place again. One that has recovered is not interrupted."""
    last_kill = cluster.snapshot.in_process_state.kubelet_evictions.get(pod.meta.uid)
    if last_kill is None or not last_kill.is_repeated or pod.meta.deleted_at is not None:
        return False
    return cluster.snapshot.now - last_kill.at < EVICTION_DUE_FOR


def _is_evictable(cluster: ClusterState, pod: Pod, node_name: NodeName) -> bool:
    # A crowded-out pod is remembered for a while after it has gone.
    still_exists = any(other.meta.uid == pod.meta.uid for other in cluster.pods_by_node.get(node_name, ()))
    return still_exists and not pdbs_blocking_eviction(cluster, pod)


def _eviction(cluster: ClusterState, pod: Pod, node_name: NodeName, target: Node) -> EvictPod:
    message = (
        f"pod {pod.key} is repeatedly OOMKilled because node {node_name} is short of memory; Joinery evicts the pod "
        f"so that it can move to node {target.name}, which has room for it"
    )
    claim = cluster.claim_of(node_name)
    claim_name = claim.name if claim else ClaimName("")
    return EvictPod(Reason("OutOfMemory", message), object_ref(pod.meta), node_name, claim_name)
