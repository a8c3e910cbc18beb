"""Keeps a plan from gathering a Service's replicas on one node, whose failure would then take the Service down.

While Joinery plans where evicted pods will run, a protected replica is barred from its *sibling node*: the one node
that runs all the other replicas of its workload. Afterwards, ``consolidation.colocation_risk`` predicts whether
kube-scheduler follows the plan.

* A replica is *protected* if it is ready and behind a Service, unless its NodePool allows downtime.
* A *worker* is a node outside the control plane.
* A *tainted* node has Joinery's PreferNoSchedule taint, because its memory is full. Some full workers are *exempt* from
  the taint, so that replicas still have two nodes to choose from.
"""

from collections.abc import Iterable

from agent.core.consolidation.serving_replicas import (
    may_return_to_only_worker,
    nodes_with_ready_replicas,
    protected_replicas_by_workload,
)
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.untainted_full_workers import workers_exempt_from_taint
from agent.core.memory_usage.full_nodes import find_full_nodes
from agent.core.scheduling.full_node_avoidance import TopologyDomain, outranked_domain
from agent.core.scheduling.node_affinity import with_node_requirement
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.model import names
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName, PodKey
from agent.model.scheduling_constraints import Requirement


def with_replicas_kept_apart(
    cluster: ClusterState, to_remove: Iterable[Candidate], pods: Iterable[Pod]
) -> tuple[Pod, ...]:
    """Return the ``pods``, with the replicas from the nodes to remove barred from their sibling nodes."""
    sibling_nodes = find_sibling_nodes(cluster, to_remove)
    return tuple(
        bar_from_sibling_node(cluster, pod, sibling_nodes[pod.key]) if pod.key in sibling_nodes else pod for pod in pods
    )


def find_sibling_nodes(cluster: ClusterState, candidates: Iterable[Candidate]) -> dict[PodKey, Node]:
    """Return the sibling node of each of the candidates' pods that must be kept off it.

    The one exception is a replica that Joinery moved off the cluster's only worker during a burst. It may go back, or
    the second node would never be removed.
    """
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
    workload_nodes = nodes_with_ready_replicas(cluster, pod)
    if len(workload_nodes) != 2 or own_node.name not in workload_nodes:  # noqa: PLR2004
        return None
    return next(node for name, node in workload_nodes.items() if name != own_node.name)


def bar_from_sibling_node(cluster: ClusterState, pod: Pod, sibling_node: Node) -> Pod:
    """Return a copy of the pod that is barred from its sibling node, and from nodes whose taint sends it there."""
    hostnames = (_hostname_of(sibling_node), *_hosts_outranked_by_sibling(cluster, pod, sibling_node))
    return with_node_requirement(pod, Requirement(names.HOSTNAME, "NotIn", hostnames))


def _hosts_outranked_by_sibling(cluster: ClusterState, pod: Pod, sibling_node: Node) -> tuple[str, ...]:
    """Return the hostnames of the tainted nodes to which kube-scheduler would prefer the sibling node.

    For example, a replica is evicted from node A, its sibling node B has free capacity, and node C is tainted. A plan
    to use C would not come true, because the taint sends the replica to B.
    """
    full_names = cluster.once(find_full_nodes)
    if not full_names or not pod_fits_node(cluster, pod, sibling_node):
        return ()
    # The taint decides only among nodes that the pod's required spread rules treat alike, such as those of one zone.
    domain = outranked_domain(pod, sibling_node)
    if domain is None:
        return ()  # the taint does not repel the pod, or a required rule tells all nodes apart
    exempt_names = frozenset(workers_exempt_from_taint(cluster, full_names, draining_nodes={pod.node_name or ""}))
    tainted_names = cluster.once(_tainted_names, exempt_names)  # ``once`` caches by arguments, which many pods share
    return () if sibling_node.name in tainted_names else cluster.once(_hostnames_in_domain, tainted_names, domain)


def _tainted_names(cluster: ClusterState, exempt_names: frozenset[NodeName]) -> frozenset[NodeName]:
    return frozenset(cluster.once(find_full_nodes) - exempt_names)


def _hostnames_in_domain(
    cluster: ClusterState, node_names: frozenset[NodeName], domain: TopologyDomain
) -> tuple[str, ...]:
    all_nodes = cluster.once(nodes_by_name)
    nodes = (all_nodes[name] for name in sorted(node_names))
    return tuple(_hostname_of(node) for node in nodes if domain.contains(node))


def _hostname_of(node: Node) -> str:
    return node.meta.labels.get(names.HOSTNAME, node.name)
