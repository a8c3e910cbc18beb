"""Finds pods that would not survive their node: nothing creates them again, or they can run on no other node."""

from collections.abc import Iterable

import msgspec

from agent.core.provisioning.unschedulable_reasons import volume_advice
from agent.core.scheduling.do_not_disrupt import may_be_lost
from agent.core.scheduling.pod_classification import is_active, is_expendable
from agent.core.scheduling.volumes import storage_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.commands import allow_eviction
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.scheduling_constraints import Requirement


class Stranded(msgspec.Struct, frozen=True):
    """A pod that would not survive the removal of its node."""

    pod: PodKey
    why: str
    """The rest of a sentence that begins with "its pod NAME"."""
    advice: str
    """What the user can do about it."""


def stranded_pod(cluster: ClusterState, pods: Iterable[Pod], node: str) -> Stranded | None:
    """Return a pod that would not survive the node's removal, with the reason and advice, or None.

    Such a pod has no controller to create it again, or can run on no other node.
    """
    pods = tuple(pods)
    if (pod := first_lost_pod(pods)) is not None:
        why = "is lost with the node: it has no controller that would create it anew"
        fine = allow_eviction(pod.meta.namespace, pod.meta.name)
        return Stranded(pod.key, why, f"let a Deployment, StatefulSet or Job create it, or, if it may be lost: {fine}")
    if any(pod.claims for pod in pods):
        pods = storage_of(cluster).with_volume_needs(pods)[0]
    for pod in pods:
        if tied := why_tied_to_node(pod, node):
            return Stranded(pod.key, f"has no place afterwards: {tied}", _advice(pod, node))
    return None


def first_lost_pod(pods: Iterable[Pod]) -> Pod | None:
    """Return the first pod that would be lost with its node, or None.

    Such a pod has no controller, never ends by itself, and is not marked as safe to lose.
    """
    bare = (pod for pod in pods if not pod.owner_kind and pod.restart_policy == "Always")
    return next((pod for pod in bare if is_active(pod) and not may_be_lost(pod.meta)), None)


def pinned_pods(cluster: ClusterState) -> dict[str, Pod]:
    """Return, by host name, a pod that runs for ever and may run only on that host. It may be pending."""
    pinned = dict[str, Pod]()
    for pod in cluster.snapshot.pods:
        if host := pinned_host(cluster, pod):
            pinned.setdefault(host, pod)
    return pinned


def pinned_host(cluster: ClusterState, pod: Pod) -> str:
    """Return the only host on which a pod that runs for ever may run, or "" if it is not pinned."""
    if not (pod.node_selector or pod.affinity_terms) or pod.goes_with_node or pod.restart_policy != "Always":
        return ""
    named = (r.values for term in pod.affinity_terms[:1] for r in term if r.key == names.HOSTNAME and r.values)
    host = pod.node_selector.get(names.HOSTNAME) or next(named, ("",))[0]
    is_wanted = not pod.is_finished and not is_expendable(cluster.snapshot, pod)
    return host if host and is_wanted and why_tied_to_node(pod, host) else ""


def why_tied_to_node(pod: Pod, node: str) -> str:
    """Return why the pod can run only on this node, or the empty string if it can move.

    The pod's ``volume_terms`` must already be filled in.
    """
    if _has_volume_on(pod, node):
        return f"its volume is on node {node}"
    selected = pod.node_selector.get(names.HOSTNAME) == node
    if selected or (pod.affinity_terms and all(_allows_only_node(term, node) for term in pod.affinity_terms)):
        return f"it may run only on node {node}, by its label {names.HOSTNAME}"
    return ""


def _advice(pod: Pod, node: str) -> str:
    if not _has_volume_on(pod, node):
        return "remove that from the pod's nodeSelector or affinity"
    return volume_advice(pod)


def _has_volume_on(pod: Pod, node: str) -> bool:
    """Return whether a volume of the pod is a local disk of the node."""
    return bool(pod.volume_terms) and all(_allows_only_node(term, node) for term in pod.volume_terms)


def _allows_only_node(term: Iterable[Requirement], node: str) -> bool:
    """Return whether the term allows only this node's host name."""
    return any(r.key == names.HOSTNAME and r.operator == "In" and set(r.values) == {node} for r in term)
