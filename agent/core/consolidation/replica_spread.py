"""Keeps a plan from gathering a Service's replicas on one node, whose failure would then take the Service down.

While Joinery plans where evicted pods will run, a replica is barred from its *sibling node*: the one node that runs all
the other replicas of its workload. Afterwards, ``colocation_risk`` predicts whether kube-scheduler follows the plan.

A node whose memory is full gets a PreferNoSchedule taint from Joinery, unless it is *exempt*. Some workers are exempt,
so that replicas still have two nodes to choose from. Here, a *tainted* node is one that is full now and not exempt.
"""

from collections.abc import Iterable
from typing import NamedTuple

from agent.core.consolidation.serving_replicas import (
    may_return_to_only_worker,
    nodes_of_workload,
    protected_replicas_by_workload,
)
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.untainted_full_workers import workers_exempt_from_taint
from agent.core.memory_usage.full_nodes import find_full_nodes
from agent.core.scheduling.full_node_avoidance import prefers_untainted, required_spreading_keys
from agent.core.scheduling.node_affinity import with_node_requirement
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.model import names
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName, PodKey
from agent.model.scheduling_constraints import Requirement


class _Domain(NamedTuple):
    """Nodes that have the same values for some topology keys, such as the nodes of one zone."""

    first_node: Node
    hostnames: list[str]


def with_replicas_kept_apart(
    cluster: ClusterState, to_remove: Iterable[Candidate], pods: Iterable[Pod]
) -> tuple[Pod, ...]:
    """Return the ``pods``, with the replicas from the nodes to remove barred from their sibling nodes."""
    sibling_nodes = find_sibling_nodes(cluster, to_remove)
    return tuple(
        bar_from_sibling_node(cluster, pod, sibling_nodes[pod.key]) if pod.key in sibling_nodes else pod for pod in pods
    )


def find_sibling_nodes(cluster: ClusterState, candidates: Iterable[Candidate]) -> dict[PodKey, Node]:
    """Return the sibling node of each of the candidates' pods that must be kept off it."""
    sibling_nodes: dict[PodKey, Node] = {}
    for candidate in candidates:
        for replicas in protected_replicas_by_workload(cluster, [candidate]).values():
            pod = replicas[0]  # Barring one replica is enough to keep the workload on a second node.
            sibling_node = _sibling_node_of(cluster, pod, candidate.node)
            if sibling_node is not None and not may_return_to_only_worker(cluster, pod, sibling_node, [candidate]):
                sibling_nodes[pod.key] = sibling_node
    return sibling_nodes


def _sibling_node_of(cluster: ClusterState, pod: Pod, own_node: Node) -> Node | None:
    """Return the other node, if the pod's workload runs on its own node and exactly one other. Otherwise None."""
    workload_nodes = nodes_of_workload(cluster, pod)
    if len(workload_nodes) != 2 or own_node.name not in workload_nodes:  # noqa: PLR2004
        return None
    return next(node for name, node in workload_nodes.items() if name != own_node.name)


def bar_from_sibling_node(cluster: ClusterState, pod: Pod, sibling_node: Node) -> Pod:
    """Return a copy of the pod that can be planned neither onto its sibling node, nor onto a node that loses to it."""
    hostnames = (_hostname_of(sibling_node), *_hosts_outranked_by_sibling(cluster, pod, sibling_node))
    return with_node_requirement(pod, Requirement(names.HOSTNAME, "NotIn", hostnames))


def _hosts_outranked_by_sibling(cluster: ClusterState, pod: Pod, sibling_node: Node) -> list[str]:
    """Return the hostnames of the tainted nodes to which kube-scheduler would prefer the sibling node.

    For example, a replica is evicted from node A, its sibling node B has free capacity, and node C is tainted. A plan
    to use C would not come true, because the taint sends the replica to B.
    """
    full_names = cluster.once(find_full_nodes)
    if not full_names or not pod_fits_node(cluster, pod, sibling_node):
        return []
    exempt_names = frozenset(workers_exempt_from_taint(cluster, full_names, draining_nodes={pod.node_name or ""}))
    is_sibling_tainted = sibling_node.name in full_names and sibling_node.name not in exempt_names
    topology_keys = required_spreading_keys(pod)
    is_spread_by_host = names.HOSTNAME in topology_keys  # such a rule is required, so no taint can override it
    if is_sibling_tainted or is_spread_by_host:
        return []

    # Of a node, ``prefers_untainted`` reads only the labels for these keys. So one node answers for its whole domain.
    hostnames: list[str] = []
    for domain in cluster.once(_domains_of_tainted_nodes, exempt_names, topology_keys):
        if prefers_untainted(pod, domain.first_node, sibling_node):
            hostnames += domain.hostnames
    return hostnames


def _domains_of_tainted_nodes(
    cluster: ClusterState, exempt_names: frozenset[NodeName], topology_keys: frozenset[str]
) -> list[_Domain]:
    """Group the tainted nodes by their values for the topology keys."""
    domains: dict[tuple[str | None, ...], _Domain] = {}
    for name in sorted(cluster.once(find_full_nodes) - exempt_names):
        node = cluster.once(nodes_by_name)[name]
        values = tuple(map(node.meta.labels.get, topology_keys))
        domain = domains.setdefault(values, _Domain(node, []))
        domain.hostnames.append(_hostname_of(node))
    return list(domains.values())


def _hostname_of(node: Node) -> str:
    return node.meta.labels.get(names.HOSTNAME, node.name)
