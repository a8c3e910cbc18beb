"""Finds the PersistentVolumeClaims (PVCs) that outlive a pod, and those whose files it serves as an NFS server."""

from collections import defaultdict

from agent.core.draining.workloads.service_endpoints import services_of
from agent.core.scheduling.volumes import storage_of
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod


def has_persistent_pvc(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod has a PersistentVolumeClaim (PVC) that outlives it."""
    return any(not _seems_ephemeral(cluster, pod, pvc_name) for pvc_name in pod.claims)


def _seems_ephemeral(cluster: ClusterState, pod: Pod, pvc_name: str) -> bool:
    """Return whether the PVC looks like that of a generic ephemeral volume, which is deleted with its pod.

    Such a PVC is named POD-VOLUME, and is always disposable. An ordinary PVC with both traits passes for one.
    """
    if not pvc_name.startswith(f"{pod.meta.name}-"):
        return False
    pvc = storage_of(cluster).claims.get(f"{pod.meta.namespace}/{pvc_name}")
    return pvc is None or pvc.is_disposable


def pvc_served_by(cluster: ClusterState, pod: Pod) -> str:
    """Return ``namespace/name`` of a PVC whose data this pod serves by NFS from its own files, or "" if there is none.

    Joinery knows for certain that this data exists. So only a disposable annotation on the pod or its workload
    counts, and not one on its Namespace, Node or NodePool. A server with a lasting volume is assumed to export that.
    """
    pvcs_by_server = cluster.once(_pvcs_by_nfs_server)
    if not pvcs_by_server:
        return ""
    if (
        pod.writes_to_network_volume
        or has_persistent_pvc(cluster, pod)
        or cluster.disposable.marks_pod_or_workload(pod)
    ):
        return ""
    for service in services_of(cluster, pod):
        for address in (service.cluster_ip, f"{service.meta.name}.{service.meta.namespace}"):
            if address in pvcs_by_server:
                return min(pvcs_by_server[address])
    return ""


def _pvcs_by_nfs_server(cluster: ClusterState) -> dict[str, list[str]]:
    """Return the bound PVCs of NFS volumes that are not disposable, by the server's IP or ``service.namespace``."""
    snapshot = cluster.snapshot
    disposable_classes = {class_.meta.name for class_ in snapshot.storage_classes if class_.is_disposable}
    server_by_volume = {
        volume.meta.name: volume.nfs_server
        for volume in snapshot.volumes
        if volume.storage_class not in disposable_classes
    }
    pvcs_by_server: dict[str, list[str]] = defaultdict(list)
    for pvc in snapshot.volume_claims:
        server = server_by_volume.get(pvc.volume)
        if server and not pvc.is_disposable:
            address = server.partition(".svc")[0]  # drops ".svc.cluster.local"
            pvcs_by_server[address].append(f"{pvc.meta.namespace}/{pvc.meta.name}")
    return dict(pvcs_by_server)
