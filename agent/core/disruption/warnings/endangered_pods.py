"""Warns before a disruption harms pods: a protection is set where it has no effect, or a bare pod's node expires."""

from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Final

from agent.core.disruption_blockers.candidates import Candidate, expires_at
from agent.core.disruption_blockers.unmovable_pods import find_stranded_pod, first_bare_pod
from agent.core.scheduling.do_not_disrupt import NODE_PROTECTIONS, POD_PROTECTIONS, ineffective_protection_warnings
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod
from agent.model.plan import Notice
from agent.model.reasons import Reason, pluralize

_EXPIRY_WARNING_LEAD: Final = timedelta(days=1)
"""A node with a pod that would be lost is reported this long before it expires."""


def ineffective_annotation_warnings(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each protection, such as do-not-disrupt, that is set as a label or on the wrong object.

    Pods of the same controller share one warning.
    """
    for claim in cluster.snapshot.claims:
        meta = (cluster.node_of(claim) or claim).meta
        for message in ineffective_protection_warnings(meta, NODE_PROTECTIONS):
            yield Notice("Node", meta.name, Reason("MarkIgnored", message), uid=meta.uid)

    pods_by_owner_and_message: dict[tuple[str, str], list[Pod]] = {}
    for pod in cluster.snapshot.pods:
        for message in ineffective_protection_warnings(pod.meta, POD_PROTECTIONS):
            is_on_unmanaged_node = pod.node_name is not None and cluster.claim_of(pod.node_name) is None
            if is_active(pod) and not is_on_unmanaged_node:
                pods_by_owner_and_message.setdefault((pod.owner_uid or pod.key, message), []).append(pod)
    for (_, message), pods in pods_by_owner_and_message.items():
        meta = min(pods, key=lambda pod: pod.key).meta
        others = ""
        if len(pods) > 1:
            others = f" (this also applies to {pluralize(len(pods) - 1, 'other pod')} of its controller)"
        yield Notice("Pod", meta.name, Reason("MarkIgnored", message + others), meta.namespace, meta.uid)


def expiry_warnings(cluster: ClusterState, candidates: Iterable[Candidate]) -> Iterator[Notice]:
    """Yield a warning for each node that expires soon and has a pod that no controller would recreate."""
    now = cluster.snapshot.now
    for candidate in candidates:
        expiry = expires_at(candidate)
        if expiry is None or not now < expiry <= now + _EXPIRY_WARNING_LEAD:
            continue
        bare_pod = first_bare_pod(candidate.pods)
        if bare_pod is None:
            continue
        node = candidate.node
        stranded = find_stranded_pod(cluster, [bare_pod], node.name)
        if stranded is not None:
            when = f"node {node.name} expires at {expiry:%Y-%m-%d %H:%M} UTC"
            message = f"{when}, and its pod {stranded.pod} {stranded.explanation}; {stranded.advice}"
            yield Notice("Node", node.name, Reason("ExpiresSoon", message), uid=node.meta.uid)
