"""Keeps a new node cordoned until its pods can be bound to it, so that their nominations hold.

kube-scheduler drops a pod's nomination whenever it fails to place the pod, and a real node is not ready at first. So
the pods are nominated only when the node is ready, and then the node is opened. A cordon is used because every
DaemonSet tolerates it, the pod network's too.

Each opened node makes the scheduler retry the pending pods that could run there. So nodes that are ready together are
opened in one wave: the pods of all are nominated before any is uncordoned.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.volume_drivers import awaited_driver
from agent.core.scheduling.node_fit import suits
from agent.core.scheduling.pod_classification import is_pending, promised_pods
from agent.core.scheduling.taints import UNSCHEDULABLE, lasting_taints, tolerates, without_starting_cordon
from agent.core.state.cluster import ClusterState, target
from agent.model import names
from agent.model.actions import Action, OpenNode
from agent.model.kubernetes import Node, NodeClaim, Pod, Taint
from agent.model.plan import Placement

LONGEST: Final = timedelta(minutes=5)
"""How long a node stays cordoned while it is not ready or lacks a driver. It may need a pod that is kept away."""
WAVE_PODS: Final = 250
"""A wave takes no further node once it has this many pods, because all its nodes wait for all its nominations."""
_NOT_READY: Final = Taint("node.kubernetes.io/not-ready", "NoSchedule")


def awaited_pods(cluster: ClusterState, claim: NodeClaim) -> list[Pod]:
    """Return the pods for which the claim's node was bought, and which are still pending."""
    positions = cluster.once(_pending_positions)
    awaited = {positions[key] for key in promised_pods(claim) if key in positions}
    return [cluster.unbound[position] for position in sorted(awaited)]


def _pending_positions(cluster: ClusterState) -> dict[str, int]:
    """Return the position of each pending pod in ``cluster.unbound``, by its key."""
    return {pod.key: position for position, pod in enumerate(cluster.unbound) if is_pending(pod)}


def cordoned_until(cluster: ClusterState, claim: NodeClaim, node: Node, taints: tuple[Taint, ...]) -> datetime | None:
    """Return until when the starting node, which has these taints, stays cordoned at most. None: it is to be open.

    It is cordoned while pods wait for it, and it is not ready, has a startup taint or lacks a driver of their volumes.
    """
    if names.STARTING in node.meta.annotations and not node.unschedulable:
        return None  # somebody has uncordoned it
    lasting = lasting_taints(taints, claim)
    passing = [taint for taint in taints if taint not in lasting and taint.key != names.UNREGISTERED_TAINT]
    if node.ready != "True":
        passing.append(_NOT_READY)
    pods = awaited_pods(cluster, claim) if passing else []
    if not pods and not missing_driver(cluster, claim, node):
        return None
    for pod in pods:
        if tolerates(pod.tolerations, passing) and not tolerates(pod.tolerations, [UNSCHEDULABLE]):
            return None  # only the cordon would keep this pod away, and the node may need it to become ready
    now = cluster.snapshot.now
    registered = claim.changed_at("Registered") if claim.is_true("Registered") else None
    until = (registered or now) + LONGEST
    return until if now < until else None


def missing_driver(cluster: ClusterState, claim: NodeClaim, node: Node) -> str:
    """Return a CSI driver that the starting node lacks, and a pending pod that it could get needs; or ""."""
    labelled = replace(node, meta=replace(node.meta, labels=node.meta.labels | claim.meta.labels))
    return awaited_driver(cluster, labelled, claim.taints)


def with_nominations(
    cluster: ClusterState, actions: Sequence[Action], placements: Iterable[Placement]
) -> tuple[Action, ...]:
    """Return the actions, with the wave and the pods filled in for each node that is opened.

    These are the pending pods that the plan places there, whether or not the node was bought for them.
    """
    opened = {action.node.name: list[Pod]() for action in actions if isinstance(action, OpenNode)}
    if not opened:
        return tuple(actions)
    waiting = {pod.key: pod for pod in cluster.unbound if is_pending(pod)}
    for place in placements:
        if place.node is not None and place.node in opened and place.pod in waiting:
            opened[place.node].append(waiting[place.pod])
    waves = _waves(cluster, opened)
    completed = list(actions)
    for number, action in enumerate(actions):
        if isinstance(action, OpenNode):
            pods = tuple(target(pod.meta) for pod in opened[action.node.name])
            completed[number] = replace(action, pods=pods, wave=waves[action.node.name])
    return tuple(completed)


def _waves(cluster: ClusterState, opened: Mapping[str, Sequence[Pod]]) -> dict[str, int]:
    """Return the number of each node's wave, given the pods that are nominated to each.

    A node on which the pods of no other node could run comes first, and alone. The others follow by priority.
    """
    nodes = [node for node in cluster.snapshot.nodes if node.name in opened]
    kinds = _pod_kinds(opened)
    alone = [node.name for node in nodes if not _suits_other_pods(cluster, node, kinds)]
    waves: dict[str, int] = {name: number for number, name in enumerate(alone)}
    priorities = {name: max((pod.priority for pod in pods), default=0) for name, pods in opened.items()}
    pods_ahead = 0
    for name in sorted(opened.keys() - waves.keys(), key=lambda name: (-priorities[name], name)):
        waves[name] = len(alone) + pods_ahead // WAVE_PODS
        pods_ahead += len(opened[name])
    return waves


def _pod_kinds(opened: Mapping[str, Sequence[Pod]]) -> list[tuple[Pod, set[str]]]:
    """Return one of all pods that ask the same of a node's labels and taints, with the nodes that such pods get."""
    kinds = dict[object, tuple[Pod, set[str]]]()
    for name, pods in opened.items():
        for pod in pods:
            key = (pod.tolerations, tuple(pod.node_selector.items()), pod.affinity_terms, pod.volume_terms)
            # Each pod has its own volumes. Leaving them out keeps the kinds few, and errs towards a common wave.
            kinds.setdefault(key, (replace(pod, claims=()), set()))[1].add(name)
    return list(kinds.values())


def _suits_other_pods(cluster: ClusterState, node: Node, kinds: Iterable[tuple[Pod, set[str]]]) -> bool:
    """Return whether the node's labels and taints allow a pod that is nominated to another node."""
    opened = without_starting_cordon(node)
    return any(suits(cluster, pod, opened) for pod, nodes in kinds if nodes != {node.name})
