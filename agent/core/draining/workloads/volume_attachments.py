"""Finds the volumes that are still attached to a drained node.

A replacement pod cannot start until its volume is detached from the old node, so that node's removal waits for it.
"""

from collections.abc import Iterable, Sequence

from agent.core.lifecycle.volume_drivers import describe_ebs_controller_problem
from agent.core.scheduling.volume_limits import EBS_DRIVER
from agent.core.scheduling.volumes import storage_of
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Node, Pod, VolumeAttachment


def pending_detachments(
    cluster: ClusterState, node: Node, unfinished_pods: Iterable[Pod]
) -> tuple[VolumeAttachment, ...]:
    """Return the node's volume attachments that are still to be detached, sorted by name.

    The volumes of the ``unfinished_pods`` are left out, because a volume is not detached while a pod uses it.
    """
    volumes_in_use: set[str] = set()
    for pod in unfinished_pods:
        for pvc_name in pod.claims:
            volumes_in_use.update(cluster.once(_volumes_by_pvc).get(f"{pod.meta.namespace}/{pvc_name}", ()))
    attachments = cluster.once(_attachments_by_node).get(node.name, ())
    return tuple(attachment for attachment in attachments if attachment.volume not in volumes_in_use)


def why_detachment_is_stuck(cluster: ClusterState, attachments: Sequence[VolumeAttachment]) -> str:
    """Return a message if one of the volumes stays attached because the EBS driver's controller is down, else ""."""
    volumes = storage_of(cluster).volumes
    for attachment in attachments:
        if attachment.volume in volumes and volumes[attachment.volume].driver == EBS_DRIVER:
            return cluster.once(describe_ebs_controller_problem)
    return ""


def unfinished_pods_on(cluster: ClusterState, node: Node) -> list[Pod]:
    return [pod for pod in cluster.pods_by_node.get(node.name, ()) if not pod.is_finished]


def _attachments_by_node(cluster: ClusterState) -> dict[str, list[VolumeAttachment]]:
    """Return the attachments of PersistentVolumes by node name, each list sorted by name."""
    attachments_by_node: dict[str, list[VolumeAttachment]] = {}
    for attachment in sorted(cluster.snapshot.attachments, key=lambda attachment: attachment.meta.name):
        # An inline volume has no PersistentVolume, so there is no telling which pod uses it.
        if attachment.volume:
            attachments_by_node.setdefault(attachment.node_name, []).append(attachment)
    return attachments_by_node


def _volumes_by_pvc(cluster: ClusterState) -> dict[str, set[str]]:
    """Return the names of PersistentVolumes by ``namespace/name`` of their PVC, whichever side names the other."""
    volumes_by_pvc = {f"{pvc.meta.namespace}/{pvc.meta.name}": {pvc.volume} for pvc in cluster.snapshot.volume_claims}
    for volume in cluster.snapshot.volumes:
        volumes_by_pvc.setdefault(volume.claim, set()).add(volume.meta.name)
    return volumes_by_pvc
