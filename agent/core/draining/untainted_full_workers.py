"""Exempts full workers from the memory taint where the taint would put all replicas on one node.

``full_node_taints`` gives nodes that are short of memory a PreferNoSchedule taint. That taint outweighs
kube-scheduler's spreading of replicas. With two fixed workers (nodes that Joinery did not launch), of which one is
tainted, all new replicas would land on the other. Without Joinery they would have been kept apart.

So where some pods would have exactly one untainted node to choose from, one full worker gets no taint. There is no
exemption for pods that can use a node of Joinery's, which was sized for pods that would otherwise overfill the worker.

Here, a node is *tainted* if it is in ``full_nodes`` and not exempt, whether or not the Node has the taint yet.
"""

from collections.abc import Collection, Iterable, Sequence
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.draining.single_replica_blockers import is_serving
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.memory_usage.full_nodes import free_bytes
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.scheduling.taints import first_untolerated_taint, tolerates
from agent.core.state.cluster import ClusterState
from agent.core.state.kubelet_evictions import usable_memory_bytes
from agent.model import names
from agent.model.kubernetes import Meta, Node, Pod, Taint
from agent.model.names import NodeName

MEMORY_FULL_TAINT: Final = Taint(names.MEMORY_FULL_TAINT, "PreferNoSchedule")
EXEMPTION_HYSTERESIS: Final = 0.1
"""How much more free memory a tainted worker needs to take over an exemption, as a share of the exempt one's memory."""

type _NodeGroup = list[Node]
"""The fixed workers, full or not, that one of the ``_sample_replicas`` may use. A worker can be in several groups."""


class _SchedulableNodes(NamedTuple):
    fixed: list[Node]
    launched: list[Node]
    """The nodes that Joinery has launched."""


def workers_exempt_from_taint(
    cluster: ClusterState,
    full_nodes: Collection[NodeName],
    draining_nodes: Collection[str] = (),
    moving_pods: Sequence[Pod] = (),
) -> set[NodeName]:
    """Return those of the full nodes that get no taint, so that all replicas have two nodes to choose from.

    Args:
        cluster: The current state.
        full_nodes: The names of the nodes that would get the taint.
        draining_nodes: The names of nodes that are being drained, and so cannot be chosen.
        moving_pods: Pods that are about to be rescheduled. A worker that they could overfill is not exempted.
    """
    node_groups = _scarce_node_groups(cluster, full_nodes, draining_nodes)
    exempt_nodes: set[NodeName] = set()
    # Start again after each exemption. The exempted worker may be the only untainted one of another group.
    while (node := _next_exemption(cluster, node_groups, full_nodes, exempt_nodes, moving_pods)) is not None:
        exempt_nodes.add(node.name)
    return exempt_nodes


def _scarce_node_groups(
    cluster: ClusterState, full_nodes: Collection[NodeName], draining_nodes: Collection[str]
) -> list[_NodeGroup]:
    """Return a group for each sample replica that has at most one untainted worker, and no node of Joinery's."""
    fixed_nodes = cluster.once(_schedulable_nodes).fixed
    full_workers = [node for node in fixed_nodes if node.name in full_nodes and node.name not in draining_nodes]
    if not full_workers:
        return []

    node_groups: list[_NodeGroup] = []
    for sample_index, pod in enumerate(cluster.once(_sample_replicas)):
        # Only one node that is not draining is needed. If 2 nodes are draining, any 3 include such a node.
        launched_nodes = cluster.once(_launched_nodes_for, sample_index, len(draining_nodes) + 1)
        if any(name not in draining_nodes for name in launched_nodes):
            continue
        other_workers = (
            node for node in fixed_nodes if node.name not in full_nodes and node.name not in draining_nodes
        )
        # Two untainted nodes keep the replicas apart, so stop searching there.
        untainted = list(islice((node for node in other_workers if is_candidate_node(cluster, pod, node)), 2))
        if len(untainted) <= 1:
            node_groups.append(untainted + [node for node in full_workers if is_candidate_node(cluster, pod, node)])
    return node_groups


def _next_exemption(
    cluster: ClusterState,
    node_groups: Sequence[_NodeGroup],
    full_nodes: Collection[NodeName],
    exempt_nodes: Collection[NodeName],
    moving_pods: Sequence[Pod],
) -> Node | None:
    """Return the tainted worker with the most free memory in a group that has exactly one untainted node, or None."""
    for nodes in node_groups:
        tainted = [node for node in nodes if node.name in full_nodes and node.name not in exempt_nodes]
        # If all nodes are tainted, none is preferred, and kube-scheduler spreads replicas as usual.
        if len(nodes) - len(tainted) != 1:
            continue
        candidates = [node for node in tainted if _has_memory_for(cluster, node, moving_pods)]
        if candidates:
            return max(candidates, key=lambda node: (_free_bytes_with_hysteresis(cluster, node), node.name))
    return None


def _has_memory_for(cluster: ClusterState, node: Node, moving_pods: Iterable[Pod]) -> bool:
    """Return whether the node has memory for all those pods that could land on it, and none of them is leaving it."""
    arriving_pods = [pod for pod in moving_pods if node_allows_pod(cluster, pod, node)]
    if any(pod.node_name == node.name for pod in arriving_pods):
        return False
    return sum(pod.requests.memory_bytes for pod in arriving_pods) <= max(free_bytes(cluster, node), 0)


def _free_bytes_with_hysteresis(cluster: ClusterState, node: Node) -> float:
    """Return the node's free bytes, with a bonus if the Node has no taint, so that an exemption does not flap."""
    bonus = 0 if node.has_memory_full_taint else EXEMPTION_HYSTERESIS * usable_memory_bytes(node)
    return free_bytes(cluster, node) + bonus


def _schedulable_nodes(cluster: ClusterState) -> _SchedulableNodes:
    """Return the nodes that accept new pods, and are not being removed."""
    fixed_nodes: list[Node] = []
    launched_nodes: list[Node] = []
    for node in cluster.snapshot.nodes:
        claim = cluster.claim_of(node.name)
        if claim is None:
            # A control-plane node counts only if it accepts pods without any toleration.
            if _is_schedulable(node) and (not cluster.is_control_plane(node) or tolerates((), node.taints)):
                fixed_nodes.append(node)
        elif claim.is_being_removed:
            continue
        elif not claim.is_true("Initialized"):
            # A starting node counts already, with the taints that it will have once it is ready.
            launched_nodes.append(replace(node, taints=claim.taints))
        elif _is_schedulable(node):
            launched_nodes.append(node)
    return _SchedulableNodes(fixed_nodes, launched_nodes)


def _is_schedulable(node: Node) -> bool:
    is_being_removed = node.is_disrupted or node.meta.deleted_at is not None or names.REPLACE_LABEL in node.meta.labels
    return node.ready == "True" and not node.unschedulable and not is_being_removed


def _sample_replicas(cluster: ClusterState) -> list[Pod]:
    """Return a pod without any scheduling rules, and one pod for each set of rules that Services' replicas have."""
    ready_pod_by_owner = {pod.owner_uid: pod for pod in cluster.bound_pods if pod.ready}
    sample_by_rules: dict[object, Pod] = {}
    for pod in ready_pod_by_owner.values():
        if is_serving(cluster, pod) and replicas_of(cluster, pod.owner_uid).size > 1 and _avoids_full_nodes(pod):
            rules = (pod.tolerations, frozenset(pod.node_selector.items()), pod.affinity_terms)
            # Each replica has volumes of its own, so this pod's say nothing about the others.
            sample_by_rules.setdefault(rules, replace(pod, claims=(), extra_node_terms=()))
    pod_without_rules = Pod(Meta(""))
    return [pod_without_rules, *sample_by_rules.values()]


def _launched_nodes_for(cluster: ClusterState, sample_index: int, limit: int) -> list[NodeName]:
    """Return up to ``limit`` of Joinery's nodes that one of the ``_sample_replicas`` may use.

    The pod is given by its index, because the arguments are the key of ``ClusterState.once``.
    """
    pod = cluster.once(_sample_replicas)[sample_index]
    launched_nodes = cluster.once(_schedulable_nodes).launched
    return list(islice((node.name for node in launched_nodes if is_candidate_node(cluster, pod, node)), limit))


def is_candidate_node(cluster: ClusterState, pod: Pod, node: Node) -> bool:
    """Return whether the node suits the pod, and no PreferNoSchedule taint other than Joinery's steers the pod away."""
    # ``Node.taints`` never has Joinery's own PreferNoSchedule taints (``names.SOFT_TAINTS``).
    is_steered_away = first_untolerated_taint(pod.tolerations, node.taints, soft=True) is not None
    return not is_steered_away and node_allows_pod(cluster, pod, node)


def prefers_untainted(pod: Pod, tainted: Node, untainted: Node) -> bool:
    """Return whether kube-scheduler would put the pod on the untainted node, even if its other replicas are there.

    The taint outweighs every preference. Only a toleration helps, or a required rule that tells the two nodes apart.
    """
    topology_keys = required_spreading_keys(pod)
    if not _avoids_full_nodes(pod) or names.HOSTNAME in topology_keys:
        return False
    differing_keys = (key for key in topology_keys if tainted.meta.labels.get(key) != untainted.meta.labels.get(key))
    return not any(differing_keys)


def required_spreading_keys(pod: Pod) -> frozenset[str]:
    """Return the topology keys of the pod's required anti-affinity and required topology spread."""
    anti_affinity_keys = [term.topology_key for term in pod.anti_affinity]
    spread_keys = [constraint.topology_key for constraint in pod.spread if constraint.hard]
    return frozenset(anti_affinity_keys + spread_keys)


def _avoids_full_nodes(pod: Pod) -> bool:
    return first_untolerated_taint(pod.tolerations, (MEMORY_FULL_TAINT,), soft=True) is not None
