"""Makes pods schedulable that must run on the same node as a DaemonSet's pod.

For example, Hubble's relay has a required pod affinity to Cilium's agent. A node that is not launched yet has no pods,
so it would never meet that affinity, and Joinery would launch nothing for the relay.

So, in Joinery's copy of the pod, the pod affinity is replaced with a node affinity to the nodes on which the DaemonSet
runs or will run. Node requirements are handled as lists of *alternatives*, of which a node must meet at least one.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from agent.core.scheduling.daemonsets import daemonset_tolerates
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.requirements import Requirements, normalize_label_key, selector_matches
from agent.core.scheduling.selectors import PodSelector, SelectorRegistry, known_namespaces
from agent.core.scheduling.taints import has_just_joined
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import DaemonSet, Pod
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement


def with_daemonset_affinity_resolved(cluster: ClusterState, pods: Iterable[Pod]) -> tuple[Pod, ...]:
    """Return the pods, with each required affinity to a DaemonSet's pod turned into an affinity to its nodes."""
    return tuple(_with_node_affinity(cluster, pod) if pod.affinity else pod for pod in pods)


def _with_node_affinity(cluster: ClusterState, pod: Pod) -> Pod:
    """Return the pod with its pod affinity replaced, or unchanged if no DaemonSet can satisfy that affinity."""
    daemonset_alternatives = cluster.once(_daemonset_node_alternatives, pod.affinity, pod.meta.namespace)
    node_terms: list[tuple[Requirement, ...]] = []
    for daemonset_alternative in daemonset_alternatives:
        for pod_alternative in node_affinity(pod):
            combination = pod_alternative & daemonset_alternative
            if combination.conflicting_key is None:
                node_terms.append(combination.to_entries())
    if not node_terms:
        return pod

    # An empty term means here that any node will do. In a node affinity it would match no node, so set none at all.
    allows_any_node = () in node_terms
    return replace(pod, affinity=(), affinity_terms=() if allows_any_node else tuple(node_terms))


def _daemonset_node_alternatives(
    cluster: ClusterState, terms: tuple[PodAffinityTerm, ...], namespace: str
) -> list[Requirements]:
    """Return alternatives for the nodes on which a DaemonSet's pod satisfies all terms. The list may be empty."""
    # With a wider topology, such as the zone, a pod on another node would satisfy the term too.
    if any(normalize_label_key(term.topology_key) != names.HOSTNAME for term in terms):
        return []

    pod_selectors = [cluster.once(_selector_registry).resolve_term(term, namespace) for term in terms]
    node_alternatives: list[Requirements] = []
    for daemonset in cluster.snapshot.daemonsets:
        if all(_selects_pods_of(pod_selector, daemonset) for pod_selector in pod_selectors):
            exclusions = _exclude_nodes_without_pod(cluster, daemonset)
            node_alternatives += [alternative & exclusions for alternative in node_affinity(daemonset.template)]
    return node_alternatives


def _selector_registry(cluster: ClusterState) -> SelectorRegistry:
    """Return an empty registry, which serves only to resolve the namespaces of affinity terms."""
    daemonset_namespaces = (daemonset.meta.namespace for daemonset in cluster.snapshot.daemonsets)
    return SelectorRegistry(known_namespaces(cluster.snapshot.namespaces, daemonset_namespaces))


def _selects_pods_of(pod_selector: PodSelector, daemonset: DaemonSet) -> bool:
    if pod_selector.selector is None or daemonset.meta.namespace not in pod_selector.namespaces:
        return False
    return selector_matches(pod_selector.selector, daemonset.template.meta.labels)


def _exclude_nodes_without_pod(cluster: ClusterState, daemonset: DaemonSet) -> Requirements:
    """Return requirements that rule out nodes which will lack the DaemonSet's pod, whatever its node affinity says."""
    snapshot = cluster.snapshot
    untolerated_pools = [
        pool.name for pool in snapshot.pools if not daemonset_tolerates(daemonset.template, pool.taints)
    ]
    hostnames_without_pod = []
    for node in snapshot.nodes:
        has_pod = any(pod.owner_uid == daemonset.meta.uid for pod in cluster.pods_by_node.get(node.name, ()))
        # A node that has just joined may still get the pod.
        if not has_pod and not has_just_joined(node, snapshot.now):
            hostnames_without_pod.append(node.meta.labels.get(names.HOSTNAME, node.name))

    exclusions = []
    if untolerated_pools:
        exclusions.append(Requirement(names.NODEPOOL, "NotIn", tuple(untolerated_pools)))
    if hostnames_without_pod:
        exclusions.append(Requirement(names.HOSTNAME, "NotIn", tuple(hostnames_without_pod)))
    return Requirements.of(exclusions)
