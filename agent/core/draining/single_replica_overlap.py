"""Finds the pods that must not be evicted, because two copies would then write to one volume.

A Deployment with one replica and the strategy Recreate says that its pod must never run twice. But only a rollout
respects that: kubernetes.io/docs/concepts/workloads/controllers/deployment/#recreate-deployment. After an eviction,
the ReplicaSet creates the replacement as soon as the old pod begins to stop.

With an EBS volume that is harmless, because the replacement has to wait until the volume is detached. With a shared
volume, such as NFS or EFS, both pods would write at once. So Joinery asks the user to move such a pod by a rollout.
"""

from datetime import timedelta
from typing import Final

from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.scheduling.do_not_disrupt import is_annotated_safe_to_evict
from agent.core.scheduling.pod_classification import is_active
from agent.core.scheduling.volume_limits import EBS_DRIVER
from agent.core.scheduling.volumes import storage_of
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import NodeDisruption
from agent.model import names
from agent.model.commands import allow_eviction
from agent.model.kubernetes import Pod
from agent.model.messages.quoting import shell_quote
from agent.model.volumes import PersistentVolume

GRACE_AFTER_DEADLINE: Final = timedelta(minutes=2)
"""How long after its deadline an instance that EC2 reclaims may still run its pods."""


def why_eviction_is_unsafe(cluster: ClusterState, pod: Pod) -> str:
    """Return a message, with the safe way to move the pod, if an eviction would run it twice on a volume; else ""."""
    has_volume = pod.claims or pod.writes_to_network_volume
    if not has_volume or not is_active(pod) or pod.phase != "Running":
        return ""
    owner = topmost_owner(pod, cluster.snapshot.workloads)
    if owner is None or not owner.recreates or owner.replicas != 1:
        return ""
    if is_annotated_safe_to_evict(pod.meta):
        return ""  # the user has annotated it as safe to evict

    namespace = pod.meta.namespace
    shared_pvcs = [name for name in pod.claims if _allows_two_writers(cluster, f"{namespace}/{name}")]
    if not (shared_pvcs or pod.writes_to_network_volume):
        return ""
    volume = f"PersistentVolumeClaim {shared_pvcs[0]}" if shared_pvcs else "its network volume"
    return (
        f"an eviction could make two pods of Deployment {namespace}/{owner.meta.name} write to {volume} at once "
        "(evictions ignore its strategy Recreate). To move it safely, with an outage until the new pod runs: "
        f"`kubectl cordon {shell_quote(pod.node_name or 'NODE')}`, and then: `kubectl rollout restart deployment -n "
        f"{shell_quote(namespace, owner.meta.name)}`. Or, if two simultaneous copies are safe: "
        f"{allow_eviction(namespace, pod.meta.name)}"
    )


def pods_left_to_ec2(cluster: ClusterState, disruption: NodeDisruption, pods: list[Pod]) -> list[Pod]:
    """Return those of the pods that the drain leaves running until EC2 terminates their instance.

    A pod whose eviction is unsafe normally blocks its node's disruption. But nothing can block an EC2 interruption, so
    the drain skips the pod. If the instance outlives the ``GRACE_AFTER_DEADLINE``, the drain takes over again.
    """
    if disruption.claim is None or disruption.claim.interruption is None or disruption.skips_graceful_drain:
        return []
    if disruption.deadline is None or cluster.snapshot.now >= disruption.deadline + GRACE_AFTER_DEADLINE:
        return []
    return [pod for pod in pods if why_eviction_is_unsafe(cluster, pod)]


def _allows_two_writers(cluster: ClusterState, pvc_key: str) -> bool:
    """Return whether two nodes can write to the volume of the PVC ``namespace/name`` at once."""
    storage = storage_of(cluster)
    pvc = storage.claims.get(pvc_key)
    if pvc is None or pvc.single_pod or pvc.traits.access_modes == ("ReadOnlyMany",):
        return False
    volume = storage.volumes.get(pvc.volume)
    if volume is None:  # the PVC is not bound, or the snapshot lacks its volume
        return "ReadWriteMany" in pvc.traits.access_modes
    if _is_bound_to_one_host(volume):
        return False
    if "ReadWriteMany" in (*pvc.traits.access_modes, *volume.traits.access_modes) or volume.nfs_server:
        return True
    # ReadWriteOnce is enforced only when a volume is attached. A CSI driver such as that of EFS never attaches any.
    has_other_csi_driver = volume.driver not in {"", EBS_DRIVER}
    return has_other_csi_driver and volume.meta.name not in cluster.once(_attached_volumes)


def _is_bound_to_one_host(volume: PersistentVolume) -> bool:
    """Return whether the volume's node affinity names a single host, as that of a local volume does."""
    for term in volume.terms:
        if any(requirement.key == names.HOSTNAME and len(requirement.values) == 1 for requirement in term):
            return True
    return False


def _attached_volumes(cluster: ClusterState) -> set[str]:
    """Return the names of the PersistentVolumes that have a VolumeAttachment."""
    return {attachment.volume for attachment in cluster.snapshot.attachments}
