"""Creates the placeholders of a ProvisioningRequest, and matches real pods to them.

With a ProvisioningRequest, Kueue asks for capacity for all pods of a job before it creates them. Each requested pod is
a *placeholder*, which exists only in the plan, until a real pod takes its place.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence

from msgspec.structs import replace

from agent.model.kubernetes import Placeholder, Pod
from agent.model.names import PodKey
from agent.model.provisioning_requests import ProvisioningRequest


def create_placeholders(request: ProvisioningRequest) -> list[Pod]:
    """Return one placeholder for each pod of the request."""
    templates: list[Pod] = []
    for pod_set in request.pod_sets:
        if pod_set.pod is not None:
            templates += [pod_set.pod] * pod_set.count
    return [
        replace(
            template,
            meta=replace(template.meta, name=request.placeholder_name(index), created_at=request.meta.created_at),
            unschedulable=True,
            gang=request.meta.name,
            placeholder_for=Placeholder("ProvisioningRequest", request.key),
        )
        for index, template in enumerate(templates)
    ]


def match_to_placeholders(real_pods: Sequence[Pod], placeholders: Sequence[Pod]) -> dict[PodKey, Pod]:
    """Pair each real pod with the first free placeholder that is most like it. Return the pods by placeholder key."""
    # Webhooks may have changed a real pod. So match by shape, then by requests alone, and then with any placeholder.
    match_keys: tuple[Callable[[Pod], Hashable], ...] = (pod_shape, lambda pod: pod.requests, lambda _: None)
    pod_by_placeholder: dict[PodKey, Pod] = {}
    unmatched_pods = real_pods
    for match_key in match_keys:
        if not unmatched_pods:
            break
        free_placeholders: dict[Hashable, deque[PodKey]] = defaultdict(deque)
        for placeholder in placeholders:
            if placeholder.key not in pod_by_placeholder:
                free_placeholders[match_key(placeholder)].append(placeholder.key)

        still_unmatched = []
        for pod in unmatched_pods:
            if matching_keys := free_placeholders[match_key(pod)]:
                pod_by_placeholder[matching_keys.popleft()] = pod
            else:
                still_unmatched.append(pod)
        unmatched_pods = still_unmatched
    return pod_by_placeholder


def pod_shape(pod: Pod) -> Hashable:
    """Return a key that is equal for pods with the same requests, node selector and node affinity."""
    return pod.requests, tuple(sorted(pod.node_selector.items())), pod.affinity_terms


def creation_order(pod: Pod) -> tuple[float, str]:
    """Return a sort key that puts the oldest pod first."""
    timestamp = pod.meta.created_at.timestamp() if pod.meta.created_at is not None else 0.0
    return timestamp, pod.key
