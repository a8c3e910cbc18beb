"""Finds the pods that would not survive the removal of their node.

There are two kinds. A *bare* pod has no controller, so nothing would create it again. A *pinned* pod would be created
again, but can run on no other node, because it selects this node by hostname or has a volume there.
A pod of either kind is *stranded*. Only ``find_stranded_pod`` looks volumes up; ``pinned_pods`` goes by hostname alone.
"""

from collections.abc import Iterable

import msgspec

from agent.core.provisioning.unschedulable_reasons.pinned_pods import volume_advice
from agent.core.scheduling.do_not_disrupt import is_annotated_safe_to_evict
from agent.core.scheduling.pod_classification import is_active, is_expendable
from agent.core.scheduling.volumes import storage_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.commands import allow_eviction
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.scheduling_constraints import Requirement


class StrandedPod(msgspec.Struct, frozen=True):
    """A pod that would not survive the removal of its node."""

    pod: PodKey
    explanation: str
    """The rest of a message that begins with "its pod NAME"."""
    advice: str
    """What the user can do about it."""


def find_stranded_pod(cluster: ClusterState, pods: Iterable[Pod], node_name: str) -> StrandedPod | None:
    """Return the first of a node's pods that is bare, or else the first that is pinned to it, or None."""
    pods = tuple(pods)
    bare_pod = first_bare_pod(pods)
    if bare_pod is not None:
        command = allow_eviction(bare_pod.meta.namespace, bare_pod.meta.name)
        return StrandedPod(
            bare_pod.key,
            explanation="would be lost with the node, because it has no controller to recreate it",
            advice=f"let a Deployment, StatefulSet or Job create it, or, if it may be lost: {command}",
        )

    if any(pod.claims for pod in pods):  # PersistentVolumeClaims
        pods = storage_of(cluster).with_volume_needs(pods)[0]  # fills in the pods' ``extra_node_terms``
    for pod in pods:
        if cause := why_tied_to_node(pod, node_name):
            return StrandedPod(
                pod.key, f"would have no node to run on: {cause}", _advice_for_pinned_pod(pod, node_name)
            )
    return None


def first_bare_pod(pods: Iterable[Pod]) -> Pod | None:
    """Return the first bare pod that is meant to keep running and is not annotated as safe to evict, or None."""
    for pod in pods:
        is_bare_service = not pod.owner_kind and pod.restart_policy == "Always"
        if is_bare_service and is_active(pod) and not is_annotated_safe_to_evict(pod.meta):
            return pod
    return None


def pinned_pods(cluster: ClusterState) -> dict[str, Pod]:
    """Return, for each hostname that is some pod's ``pinned_host``, one such pod. It may be Pending."""
    pod_by_hostname: dict[str, Pod] = {}
    for pod in cluster.snapshot.pods:
        if hostname := pinned_host(cluster, pod):
            pod_by_hostname.setdefault(hostname, pod)
    return pod_by_hostname


def pinned_host(cluster: ClusterState, pod: Pod) -> str:
    """Return the only hostname that a long-running pod's nodeSelector or affinity allows, or "" if it is not pinned.

    Pods that Joinery need not keep running do not count: those that only serve their node, such as a DaemonSet's, and
    expendable ones, whose priority is too low to get a node.
    """
    if not (pod.node_selector or pod.affinity_terms):
        return ""
    if pod.is_tied_to_node or pod.restart_policy != "Always":
        return ""
    if pod.is_finished or is_expendable(cluster.snapshot, pod):
        return ""
    # If only one hostname is allowed, it must be the first that is mentioned. Then check that no other is allowed.
    hostname = pod.node_selector.get(names.HOSTNAME) or _first_hostname_in_affinity(pod)
    return hostname if hostname and why_tied_to_node(pod, hostname) else ""


def _first_hostname_in_affinity(pod: Pod) -> str:
    """Return the first hostname in the first term of the pod's required node affinity, or "" if there is none."""
    if not pod.affinity_terms:
        return ""
    for requirement in pod.affinity_terms[0]:
        if requirement.key == names.HOSTNAME and requirement.values:
            return requirement.values[0]
    return ""


def why_tied_to_node(pod: Pod, node_name: str) -> str:
    """Return why the pod is pinned to this node, or "" if it can run elsewhere.

    Its volumes are considered only if ``Pod.extra_node_terms`` has been filled in. This is unrelated to
    ``Pod.is_tied_to_node``, which marks pods that only serve their node, such as a DaemonSet's.
    """
    if _is_pinned_by_volume(pod, node_name):
        return f"its volume is on node {node_name}"
    is_pinned_by_selector = pod.node_selector.get(names.HOSTNAME) == node_name
    if is_pinned_by_selector or _terms_allow_only(pod.affinity_terms, node_name):
        return (
            f"it may run only on node {node_name}, which its nodeSelector or node affinity selects by the label "
            f"{names.HOSTNAME}"
        )
    return ""


def _advice_for_pinned_pod(pod: Pod, node_name: str) -> str:
    if _is_pinned_by_volume(pod, node_name):
        return volume_advice(pod)
    return "remove that label from the pod's nodeSelector or affinity"


def _is_pinned_by_volume(pod: Pod, node_name: str) -> bool:
    return _terms_allow_only(pod.extra_node_terms, node_name)


def _terms_allow_only(terms: tuple[tuple[Requirement, ...], ...], hostname: str) -> bool:
    """Return whether node selector terms allow only this hostname. They are alternatives, so each must require it."""
    if not terms:
        return False  # without terms, any node is allowed
    return all(_term_requires_hostname(term, hostname) for term in terms)


def _term_requires_hostname(term: Iterable[Requirement], hostname: str) -> bool:
    for requirement in term:
        if requirement.key == names.HOSTNAME and requirement.operator == "In" and set(requirement.values) == {hostname}:
            return True
    return False
