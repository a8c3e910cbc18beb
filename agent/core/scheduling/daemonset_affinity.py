"""Plans pods that must run beside a DaemonSet's pod, as Hubble's relay does beside Cilium's agent.

A node that is yet to be bought has no pods, so it would never meet such an affinity. The pod is therefore planned for
the nodes on which that DaemonSet runs or will run.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from agent.core.scheduling.daemonsets import daemon_tolerates
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.requirements import Requirements, matches, normalized
from agent.core.scheduling.selectors import Selectors, known_namespaces
from agent.core.scheduling.taints import is_new
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import DaemonSet, Pod
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement


def with_daemon_affinity(cluster: ClusterState, pods: Iterable[Pod]) -> tuple[Pod, ...]:
    """Return the pods, with each required affinity to a DaemonSet's pod turned into an affinity to its nodes."""
    return tuple(_with_node_affinity(cluster, pod) if pod.affinity else pod for pod in pods)


def _with_node_affinity(cluster: ClusterState, pod: Pod) -> Pod:
    terms = list[tuple[Requirement, ...]]()
    for of_daemon in cluster.once(_nodes_that_meet, pod.affinity, pod.meta.namespace):
        for of_pod in node_affinity(pod):
            both = of_pod & of_daemon
            if both.conflict is None:
                terms.append(both.written())
    if not terms:
        return pod
    # An empty term matches no node in Kubernetes, but here it means that any node will do.
    return replace(pod, affinity=(), affinity_terms=tuple(terms) if all(terms) else ())


def _nodes_that_meet(cluster: ClusterState, terms: tuple[PodAffinityTerm, ...], namespace: str) -> list[Requirements]:
    """Return alternative requirements for the nodes on which a DaemonSet's pod meets all terms. There may be none."""
    if any(normalized(term.topology_key) != names.HOSTNAME for term in terms):
        return []  # a pod on another node of the zone would do too
    selected = [cluster.once(_selectors).pods_of(term, namespace) for term in terms]
    found = list[Requirements]()
    for daemonset in cluster.snapshot.daemonsets:
        labels = daemonset.template.meta.labels
        is_in_namespace = all(daemonset.meta.namespace in pods.namespaces for pods in selected)
        if is_in_namespace and all(pods.selector is not None and matches(pods.selector, labels) for pods in selected):
            exclusions = _exclusions(cluster, daemonset)
            found += [wanted & exclusions for wanted in node_affinity(daemonset.template)]
    return found


def _selectors(cluster: ClusterState) -> Selectors:
    inhabited = (daemonset.meta.namespace for daemonset in cluster.snapshot.daemonsets)
    return Selectors(known_namespaces(cluster.snapshot.namespaces, inhabited))


def _exclusions(cluster: ClusterState, daemonset: DaemonSet) -> Requirements:
    """Return requirements that rule out the pools whose taints repel the DaemonSet, and older nodes without its pod."""
    pools = [pool.name for pool in cluster.snapshot.pools if not daemon_tolerates(daemonset.template, pool.taints)]
    hosts = list[str]()
    for node in cluster.snapshot.nodes:
        has_pod = any(pod.owner_uid == daemonset.meta.uid for pod in cluster.pods_on.get(node.name, ()))
        if not has_pod and not is_new(node, cluster.snapshot.now):
            hosts.append(node.meta.labels.get(names.HOSTNAME, node.name))
    excluded = {names.NODEPOOL: tuple(pools), names.HOSTNAME: tuple(hosts)}
    return Requirements.of(tuple(Requirement(key, "NotIn", values) for key, values in excluded.items() if values))
