"""Finds the full workers that get no taint, because kube-scheduler would then put all replicas on the only other one.

The taint outweighs its spreading of replicas. Fixed machines alone would have kept those apart. Beside a node that
Joinery has bought, the taint stays: that node was sized for pods that would otherwise overfill the worker.
"""

from collections.abc import Collection, Iterable, Sequence
from itertools import islice
from typing import Final

from msgspec.structs import replace

from agent.core.draining.single_replica_blockers import is_serving
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.memory_usage.full_nodes import free_bytes
from agent.core.scheduling.node_fit import suits
from agent.core.scheduling.taints import tolerates, untolerated
from agent.core.state.cluster import ClusterState
from agent.core.state.kubelet_evictions import usable_bytes
from agent.model import names
from agent.model.kubernetes import Meta, Node, Pod, Taint
from agent.model.names import NodeName

FULL: Final = Taint(names.MEMORY_TAINT, "PreferNoSchedule")
CLEARLY_ROOMIER: Final = 0.1
"""The share of its memory by which a tainted worker must be roomier than a spared one to take its place."""


def spared_workers(
    cluster: ClusterState, full: Collection[NodeName], going: Collection[str] = (), moving: Sequence[Pod] = ()
) -> set[NodeName]:
    """Return those of the ``full`` nodes without which some pods would have only one fixed node to choose from.

    The ``going`` nodes are no choice. The roomiest worker is spared, but none that the ``moving`` pods could overfill.
    """
    fixed, _ = cluster.once(open_nodes)
    tainted = [node for node in fixed if node.name in full and node.name not in going]
    choices = list[list[Node]]()
    for kind, pod in enumerate(cluster.once(_kinds_of_replicas) if tainted else ()):
        if any(name not in going for name in cluster.once(_bought_choices, kind, len(going) + 1)):
            continue
        others = (node for node in fixed if node.name not in full and node.name not in going)
        # With two untainted nodes the replicas are apart, so further ones need no look.
        untainted = list(islice((node for node in others if may_choose(cluster, pod, node)), 2))
        if len(untainted) <= 1:
            choices.append(untainted + [node for node in tainted if may_choose(cluster, pod, node)])
    spared = set[NodeName]()

    def spare_one(nodes: Sequence[Node]) -> bool:
        avoided = [node for node in nodes if node.name in full and node.name not in spared]
        if len(nodes) - len(avoided) != 1:
            return False
        roomy = [node for node in avoided if _has_room(cluster, node, moving)]
        if roomy:
            spared.add(max(roomy, key=lambda node: (_room_with_lead(cluster, node), node.name)).name)
        return bool(roomy)

    while any(map(spare_one, choices)):
        pass  # a worker that is spared for some pods may be the only untainted one for others
    return spared


def open_nodes(cluster: ClusterState) -> tuple[list[Node], list[Node]]:
    """Return the fixed nodes and Joinery's nodes that take new pods and stay. For ``ClusterState.once``.

    A node of the control plane counts if it is open to all pods. A new node of Joinery's counts before it is ready.
    """
    fixed, bought = list[Node](), list[Node]()
    for node in cluster.snapshot.nodes:
        if (claim := cluster.claim_of(node.name)) is not None:
            if not claim.is_true("Initialized") and not claim.is_leaving:
                bought.append(replace(node, taints=claim.taints))
            elif _is_open(node) and not claim.is_leaving:
                bought.append(node)
        elif _is_open(node) and (not cluster.is_control_plane(node) or tolerates((), node.taints)):
            fixed.append(node)
    return fixed, bought


def may_choose(cluster: ClusterState, pod: Pod, node: Node) -> bool:
    """Return whether the node suits the pod, and no soft taint of somebody else's steers the pod away."""
    return untolerated(pod.tolerations, node.taints, soft=True) is None and suits(cluster, pod, node)


def prefers_untainted(pod: Pod, tainted: Node, untainted: Node) -> bool:
    """Return whether the pod would pass the tainted node for the other, even if its replicas are there.

    The taint outweighs every preference. Only a toleration helps, or a required rule that tells the two nodes apart.
    """
    keys = keys_that_part(pod)
    differing = (key for key in keys if tainted.meta.labels.get(key) != untainted.meta.labels.get(key))
    return _avoids_full_nodes(pod) and names.HOSTNAME not in keys and not any(differing)


def keys_that_part(pod: Pod) -> frozenset[str]:
    """Return the topology keys of the pod's required anti-affinity and required spread."""
    spread = (one.topology_key for one in pod.spread if one.hard)
    return frozenset((*(term.topology_key for term in pod.anti_affinity), *spread))


def _avoids_full_nodes(pod: Pod) -> bool:
    return untolerated(pod.tolerations, (FULL,), soft=True) is not None


def _is_open(node: Node) -> bool:
    is_leaving = node.is_disrupted or node.meta.deleted_at is not None or names.REPLACE in node.meta.labels
    return node.ready == "True" and not node.unschedulable and not is_leaving


def _kinds_of_replicas(cluster: ClusterState) -> list[Pod]:
    """Return a pod for each set of rules by which Services' replicas choose nodes, and a pod without any rule."""
    kinds = dict[object, Pod]()
    for pod in {pod.owner_uid: pod for pod in cluster.bound if pod.ready}.values():
        if is_serving(cluster, pod) and replicas_of(cluster, pod.owner_uid).size > 1 and _avoids_full_nodes(pod):
            rules = pod.tolerations, frozenset(pod.node_selector.items()), pod.affinity_terms
            kinds.setdefault(rules, replace(pod, claims=(), volume_terms=()))  # each replica has volumes of its own
    return [Pod(Meta("")), *kinds.values()]


def _bought_choices(cluster: ClusterState, kind: int, most: int) -> list[NodeName]:
    """Return the first of Joinery's nodes that one of the ``_kinds_of_replicas`` may choose."""
    pod, (_, bought) = cluster.once(_kinds_of_replicas)[kind], cluster.once(open_nodes)
    return list(islice((node.name for node in bought if may_choose(cluster, pod, node)), most))


def _has_room(cluster: ClusterState, node: Node, moving: Iterable[Pod]) -> bool:
    """Return whether the node has memory for all these pods that could land on it. None may have to leave it."""
    coming = [pod for pod in moving if suits(cluster, pod, node)]
    if any(pod.node_name == node.name for pod in coming):
        return False
    return sum(pod.requests.memory_bytes for pod in coming) <= max(free_bytes(cluster, node), 0)


def _room_with_lead(cluster: ClusterState, node: Node) -> float:
    """Return the node's free bytes, with a lead if it has no taint, so that equal workers do not take turns."""
    return free_bytes(cluster, node) + (0 if node.is_full else CLEARLY_ROOMIER * usable_bytes(node))
