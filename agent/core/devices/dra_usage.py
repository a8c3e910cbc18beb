"""Finds out whether anything in a snapshot uses DRA, so that other clusters skip the work on devices.

A pod uses DRA through a ResourceClaim, or through an extended resource, such as ``nvidia.com/gpu``, that a DeviceClass
serves. The second way needs a recent kube-scheduler.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.kubelet_upgrades import parse_major_minor
from agent.model.devices import DEVICE_CLASS_RESOURCE_PREFIX
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import PodKey

_DRA_EXTENDED_RESOURCES_SINCE: Final = (1, 36)
"""The Kubernetes release from which kube-scheduler serves extended resources from DeviceClasses by default.

The message in ``_with_unsupported_pods`` repeats it.
"""


def may_use_devices(snapshot: Snapshot) -> bool:
    """Return whether DRA may matter for this snapshot.

    It may if a pod or pod template has a ResourceClaim. It also may if anything requests an extended resource, because
    a DRA driver could provide that resource.
    """
    # This runs for every snapshot, so the many ordinary pods are dropped in a single pass.
    relevant_pods = [pod for pod in snapshot.pods if pod.device_claims or pod.requests.extended]
    reduced = replace(snapshot, pods=tuple(relevant_pods))
    return has_resource_claims(reduced) or bool(_requested_extended_resources(reduced))


def check_extended_resources(snapshot: Snapshot) -> tuple[Snapshot, set[str]]:
    """Return the snapshot, and the requested extended resources that kube-scheduler could serve from DeviceClasses.

    If it is too old to serve any, the pods that request a DeviceClass by name are marked as unschedulable.
    """
    extended_resources = _requested_extended_resources(snapshot)
    device_class_pods = _pods_requesting_device_classes(snapshot, extended_resources)
    if _scheduler_serves_extended_resources(snapshot, device_class_pods.values()):
        return snapshot, extended_resources
    return _with_unsupported_pods(snapshot, device_class_pods), set()


def _pods_and_templates(snapshot: Snapshot) -> Iterator[Pod]:
    """Yield all pods, and the pod templates of DaemonSets, CapacityBuffers and ProvisioningRequests."""
    yield from snapshot.pods
    yield from (daemonset.template for daemonset in snapshot.daemonsets)
    yield from (buffer.pod for buffer in snapshot.buffers if buffer.pod is not None)
    for request in snapshot.provisioning_requests:
        yield from (pod_set.pod for pod_set in request.pod_sets if pod_set.pod is not None)


def has_resource_claims(snapshot: Snapshot) -> bool:
    """Return whether a pod or pod template has a ResourceClaim."""
    return any(pod.device_claims for pod in _pods_and_templates(snapshot))


def _requested_extended_resources(snapshot: Snapshot) -> set[str]:
    """Return the extended resources that pods, pod templates and NodeClaims request."""
    all_requests = [pod.requests for pod in _pods_and_templates(snapshot)]
    all_requests += [claim.requests for claim in snapshot.claims]
    resources: set[str] = set()
    for requests in all_requests:
        for name, _ in requests.extended:
            if "/" in name:  # a name without a domain, such as hugepages-2Mi, is one of Kubernetes' own
                resources.add(name)
    return resources


def _pods_requesting_device_classes(snapshot: Snapshot, extended_resources: Iterable[str]) -> dict[PodKey, Pod]:
    """Return the pods that request ``deviceclass.resource.kubernetes.io/NAME``, by key."""
    class_resources = {name for name in extended_resources if name.startswith(DEVICE_CLASS_RESOURCE_PREFIX)}
    return {pod.key: pod for pod in snapshot.pods if any(map(pod.requests.amount, class_resources))}


def _scheduler_serves_extended_resources(snapshot: Snapshot, device_class_pods: Iterable[Pod]) -> bool:
    """Return whether this cluster's kube-scheduler serves extended resources from DeviceClasses."""
    # On an older release, a pod that requests a DeviceClass can only have been bound if the feature gate is on.
    is_gate_seen_on = any(pod.node_name is not None for pod in device_class_pods)
    return _estimate_scheduler_version(snapshot) >= _DRA_EXTENDED_RESOURCES_SINCE or is_gate_seen_on


def _estimate_scheduler_version(snapshot: Snapshot) -> tuple[int, int]:
    """Return the version for new nodes, else the newest kubelet's: no kubelet may be newer than the control plane."""
    if join_version := parse_major_minor(snapshot.join_version):
        return join_version
    kubelet_versions = filter(None, (parse_major_minor(node.kubelet_version) for node in snapshot.nodes))
    return max(kubelet_versions, default=_DRA_EXTENDED_RESOURCES_SINCE)  # without any, assume a recent release


def _with_unsupported_pods(snapshot: Snapshot, pod_keys: Collection[PodKey]) -> Snapshot:
    """Return the snapshot with these pods marked as unschedulable, because kube-scheduler is too old for them."""
    if not pod_keys:
        return snapshot
    reason = (
        f"the pod requests a {DEVICE_CLASS_RESOURCE_PREFIX}… resource, which needs Kubernetes 1.36 or later, "
        "and this cluster appears to be older; request the device with a ResourceClaim instead"
    )
    pods = (replace(pod, device_failure=reason) if pod.key in pod_keys else pod for pod in snapshot.pods)
    return replace(snapshot, pods=tuple(pods))
