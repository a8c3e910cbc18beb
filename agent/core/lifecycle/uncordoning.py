"""Keeps a new node cordoned until its pods can be bound to it, and then nominates those pods to it.

Joinery packs pods tightly onto new nodes. Left alone, kube-scheduler would spread them differently, and some would not
fit. So Joinery *nominates* each pod to its planned node (``status.nominatedNodeName``). But kube-scheduler drops a
nomination whenever it fails to schedule the pod, and a new node is not ready at first. So the node stays cordoned
until it is ready; then its pods are nominated, and then it is uncordoned. A cordon is used rather than a taint because
every DaemonSet tolerates it, including the CNI plugin's.

Each uncordoned node makes kube-scheduler retry all pending pods that could run there, including those planned for other
nodes. So nodes that are ready together are uncordoned in one *wave*: the pods of all of them are nominated before any
of them is uncordoned.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.lifecycle.volume_drivers import awaited_driver
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.scheduling.pod_classification import is_pending, pods_launched_for
from agent.core.scheduling.taints import UNSCHEDULABLE, lasting_taints, tolerates, without_starting_cordon
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Action, OpenNode, object_ref
from agent.model.kubernetes import Node, NodeClaim, Pod, Taint
from agent.model.plan import Placement

MAX_STARTUP_CORDON: Final = timedelta(minutes=5)
"""How long a node stays cordoned while it is not ready or lacks a CSI driver.

There is a limit because the node may need a pod that the cordon keeps away. ``network_test`` uses it too.
"""
_PODS_PER_WAVE: Final = 250
"""A wave takes no further node once it has this many pods, because all its nodes wait for all its nominations."""
_NOT_READY_TAINT: Final = Taint("node.kubernetes.io/not-ready", "NoSchedule")


class _PodGroup(NamedTuple):
    """Pods that have the same requirements for a node's labels and taints."""

    sample_pod: Pod
    nominated_nodes: set[str]
    """The names of the nodes to which these pods are nominated."""


def awaited_pods(cluster: ClusterState, claim: NodeClaim) -> list[Pod]:
    """Return the pods that the NodeClaim was launched for and that are still pending, in the snapshot's order."""
    index_by_key = cluster.once(_pending_pod_indexes)
    indexes = {index_by_key[key] for key in pods_launched_for(claim) if key in index_by_key}
    return [cluster.unbound_pods[index] for index in sorted(indexes)]


def _pending_pod_indexes(cluster: ClusterState) -> dict[str, int]:
    """Return the index of each pending pod in ``cluster.unbound_pods``, by the pod's key."""
    return {pod.key: index for index, pod in enumerate(cluster.unbound_pods) if is_pending(pod)}


def cordoned_until(cluster: ClusterState, claim: NodeClaim, node: Node, taints: tuple[Taint, ...]) -> datetime | None:
    """Return the deadline of a starting node's cordon, or None if the node should not be cordoned now.

    Until that deadline, the node stays cordoned in two cases:

    * Pods wait for it, and it is not ready or has a startup taint.
    * It lacks a CSI driver that a pending pod needs.

    Neither applies if the cordon is all that keeps one of its waiting pods away.

    ``taints`` replaces the node's own, so that callers can ask about a node that has yet to get its NodeClaim's taints.
    """
    if names.STARTUP_CORDON in node.meta.annotations and not node.unschedulable:
        return None  # Joinery cordoned it, and a user has uncordoned it

    permanent_taints = lasting_taints(taints, claim)
    temporary_taints = [
        taint for taint in taints if taint not in permanent_taints and taint.key != names.UNREGISTERED_TAINT
    ]
    if node.ready != "True":
        temporary_taints.append(_NOT_READY_TAINT)
    waiting_pods = awaited_pods(cluster, claim) if temporary_taints else []
    if not waiting_pods and not missing_driver(cluster, claim, node):
        return None
    for pod in waiting_pods:
        if tolerates(pod.tolerations, temporary_taints) and not tolerates(pod.tolerations, [UNSCHEDULABLE]):
            return None  # only the cordon would keep this pod away, and the node may need it to become ready

    now = cluster.snapshot.now
    registered_at = claim.changed_at("Registered") if claim.is_true("Registered") else None
    deadline = (registered_at or now) + MAX_STARTUP_CORDON
    return deadline if now < deadline else None


def missing_driver(cluster: ClusterState, claim: NodeClaim, node: Node) -> str:
    """Return a CSI driver that the starting node lacks, and that a pending pod which fits on it needs; or ""."""
    # Before its registration, the node does not have its NodeClaim's labels yet.
    labeled_node = replace(node, meta=replace(node.meta, labels=node.meta.labels | claim.meta.labels))
    return awaited_driver(cluster, labeled_node, claim.taints)


def with_nominations(
    cluster: ClusterState, actions: Sequence[Action], placements: Iterable[Placement]
) -> tuple[Action, ...]:
    """Return the actions, with the pods to nominate and the wave filled in for each ``OpenNode`` (an uncordon).

    The nominated pods are all pending pods that the plan places on the node, whether or not it was launched for them.
    """
    pods_by_node: dict[str, list[Pod]] = {action.node.name: [] for action in actions if isinstance(action, OpenNode)}
    if not pods_by_node:
        return tuple(actions)
    pending_pods = {pod.key: pod for pod in cluster.unbound_pods if is_pending(pod)}
    for placement in placements:
        if placement.node is not None and placement.node in pods_by_node and placement.pod in pending_pods:
            pods_by_node[placement.node].append(pending_pods[placement.pod])

    wave_by_node = _assign_waves(cluster, pods_by_node)
    completed_actions: list[Action] = []
    for action in actions:
        if isinstance(action, OpenNode):
            pods = tuple(object_ref(pod.meta) for pod in pods_by_node[action.node.name])
            completed_actions.append(replace(action, pods=pods, wave=wave_by_node[action.node.name]))
        else:
            completed_actions.append(action)
    return tuple(completed_actions)


def _assign_waves(cluster: ClusterState, pods_by_node: Mapping[str, Sequence[Pod]]) -> dict[str, int]:
    """Return the number of each node's wave, given the pods that are nominated to each. Lower numbers come first."""
    # A node on which no other node's pods could run need not wait for their nominations. It gets an early wave alone.
    nodes = [node for node in cluster.snapshot.nodes if node.name in pods_by_node]
    pod_groups = _group_by_node_requirements(pods_by_node)
    independent_nodes = [node.name for node in nodes if not _suits_pods_of_other_nodes(cluster, node, pod_groups)]
    wave_by_node: dict[str, int] = {name: wave for wave, name in enumerate(independent_nodes)}

    # The other nodes share waves. Those with the highest-priority pods come first.
    top_priority = {}
    for name, pods in pods_by_node.items():
        top_priority[name] = max((pod.priority for pod in pods), default=0)
    other_nodes = pods_by_node.keys() - wave_by_node.keys()
    # For example, nodes with 200, 100 and 50 pods have 0, 200 and 300 pods ahead, so the third begins a new wave.
    pods_ahead = 0
    for name in sorted(other_nodes, key=lambda name: (-top_priority[name], name)):
        wave_by_node[name] = len(independent_nodes) + pods_ahead // _PODS_PER_WAVE
        pods_ahead += len(pods_by_node[name])
    return wave_by_node


def _group_by_node_requirements(pods_by_node: Mapping[str, Sequence[Pod]]) -> list[_PodGroup]:
    groups: dict[object, _PodGroup] = {}
    for node_name, pods in pods_by_node.items():
        for pod in pods:
            # One pod stands for its group in ``node_allows_pod``, so the key needs the fields that this reads.
            key = (pod.tolerations, tuple(pod.node_selector.items()), pod.affinity_terms, pod.extra_node_terms)
            if key not in groups:
                # Each pod has its own PVCs. Ignoring them keeps the groups few, and errs toward a shared wave.
                groups[key] = _PodGroup(replace(pod, claims=()), set())
            groups[key].nominated_nodes.add(node_name)
    return list(groups.values())


def _suits_pods_of_other_nodes(cluster: ClusterState, node: Node, pod_groups: Iterable[_PodGroup]) -> bool:
    """Return whether the node's labels and taints allow a pod that is nominated to another node."""
    uncordoned_node = without_starting_cordon(node)
    other_groups = (group for group in pod_groups if group.nominated_nodes != {node.name})
    return any(node_allows_pod(cluster, group.sample_pod, uncordoned_node) for group in other_groups)
