"""Lists Longhorn's volumes, and says on which nodes their replicas are.

Longhorn stores a volume as replicas on the nodes' own disks, and describes each in a Replica object. A volume whose
Replica objects are not visible is *unlocated*: it might be on any node on which Longhorn runs. An *instance manager* is
the pod that serves a node's replicas.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final, NamedTuple

from agent.core.scheduling.volumes import storage_of
from agent.core.scheduling.well_known_pods import LONGHORN_NODE_LABEL
from agent.core.state.cluster import ClusterState
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod, PodDisruptionBudget
from agent.model.scheduling_constraints import single_required_value

DRIVER: Final = "driver.longhorn.io"


class LonghornVolume(NamedTuple):
    """A Longhorn volume. It need not have a PersistentVolume."""

    name: str
    replica_health: dict[str, bool] | None
    """For each node with a replica, whether that replica is healthy.

    None if the volume has no visible Replica object: Joinery may not read them, or the volume is erasure-coded.
    """
    initial_replica_count: int = 0
    """How many replicas the volume was created with; 0 if that is not known."""
    claim: str = ""
    """Its PersistentVolumeClaim as ``namespace/name``, or "" if it has none."""
    is_disposable: bool = False
    """Whether the user has annotated its PersistentVolumeClaim or StorageClass to say that the data may be lost."""

    def __str__(self) -> str:
        if self.claim:
            return f"Longhorn's volume {self.name} (PersistentVolumeClaim {self.claim})"
        return f"Longhorn's volume {self.name}"

    @property
    def is_unreplicated(self) -> bool:
        """Whether the volume has one replica, as far as is known. Longhorn never copies that to another node."""
        return self.initial_replica_count <= 1 and len(self.replica_health or {}) <= 1


class _VolumeLocations(NamedTuple):
    """Where the replicas of all Longhorn volumes are."""

    by_node: dict[str, list[LonghornVolume]]
    """The volumes that have a replica on each node."""
    unlocated: list[LonghornVolume]
    """The volumes whose Replica objects are not visible. They may be on any node on which Longhorn runs."""


def is_installed(snapshot: Snapshot) -> bool:
    """Return whether the cluster runs Longhorn, in which case its Replica objects must be read."""
    has_volume = any(volume.driver == DRIVER for volume in snapshot.volumes)
    return has_volume or any(is_instance_manager(pod) for pod in snapshot.pods)


def is_instance_manager(pod: Pod) -> bool:
    return pod.owner_kind == "InstanceManager"


def instance_manager_pdbs(cluster: ClusterState, node_name: str) -> list[PodDisruptionBudget]:
    """Return the PDBs of the node's instance managers."""
    return cluster.once(_pdbs_by_node).get(node_name, [])


def volumes_on(cluster: ClusterState, node_name: str) -> list[LonghornVolume]:
    """Return the volumes that have a replica on the node, followed by those that might have one."""
    locations = cluster.once(_locate_volumes)
    volumes = list(locations.by_node.get(node_name, []))
    if locations.unlocated and node_name in cluster.once(_longhorn_nodes):
        volumes += locations.unlocated
    return volumes


def non_disposable_volumes_on(cluster: ClusterState, node_name: str) -> list[LonghornVolume]:
    return [volume for volume in volumes_on(cluster, node_name) if not volume.is_disposable]


def unlocated_volumes(cluster: ClusterState) -> list[LonghornVolume]:
    return cluster.once(_locate_volumes).unlocated


def has_single_replica(cluster: ClusterState, node_name: str) -> bool:
    """Return whether the node has a volume with only one replica, which Longhorn will not rebuild elsewhere."""
    return any(volume.is_unreplicated for volume in volumes_on(cluster, node_name))


def are_volumes_replicated(cluster: ClusterState, node_name: str) -> bool:
    """Return whether all non-disposable volumes on the node are replicated, and Longhorn runs on several nodes."""
    if len(cluster.once(_longhorn_nodes)) <= 1:
        return False
    return not any(volume.is_unreplicated for volume in non_disposable_volumes_on(cluster, node_name))


def would_rebuild_all_replicas(cluster: ClusterState, node_name: str) -> bool:
    """Return whether Longhorn would by itself rebuild each of the node's replicas on another node.

    It does so for a volume that is replicated and attached. False if the cluster has no Longhorn volume.
    """
    if not cluster.once(_all_volumes):
        return False
    attached = cluster.once(_attached_volumes)
    return all(
        not volume.is_unreplicated and (DRIVER, volume.name) in attached for volume in volumes_on(cluster, node_name)
    )


def has_attached_volume(cluster: ClusterState, pods: Iterable[Pod]) -> bool:
    """Return whether any of the pods has a Longhorn volume attached."""
    for pod in pods:
        # A share manager attaches a volume on behalf of the pods that it serves.
        if pod.owner_kind == "ShareManager":
            return True
        if any(driver == DRIVER for driver, _handle in storage_of(cluster).attachments_of([pod])):
            return True
    return False


def _locate_volumes(cluster: ClusterState) -> _VolumeLocations:
    by_node: dict[str, list[LonghornVolume]] = defaultdict(list)
    unlocated = []
    for volume in cluster.once(_all_volumes):
        if volume.replica_health is None:
            unlocated.append(volume)
        else:
            for node_name in volume.replica_health:
                by_node[node_name].append(volume)
    return _VolumeLocations(by_node, unlocated)


def _all_volumes(cluster: ClusterState) -> list[LonghornVolume]:
    """Return every Longhorn volume that has a Replica object or a PersistentVolume, sorted by name."""
    snapshot = cluster.snapshot
    health_by_volume: dict[str, dict[str, bool]] = {}  # by volume name, then by node name
    for replica in snapshot.longhorn_replicas:
        health_by_node = health_by_volume.setdefault(replica.volume, {})
        # A replica that has failed still counts, because it may be salvaged. One that was never used does not.
        if replica.has_data:
            health_by_node[replica.node] = health_by_node.get(replica.node, False) or replica.is_healthy
    volumes = {name: LonghornVolume(name, health_by_node) for name, health_by_node in health_by_volume.items()}

    disposable_classes = {class_.meta.name for class_ in snapshot.storage_classes if class_.is_disposable}
    disposable_pvs = {pvc.volume for pvc in snapshot.volume_claims if pvc.is_disposable}
    for pv in snapshot.volumes:
        if pv.driver == DRIVER:
            # The handle is Longhorn's name for the volume, so this replaces the entry that its replicas have made.
            volumes[pv.handle] = LonghornVolume(
                name=pv.handle,
                replica_health=health_by_volume.get(pv.handle),
                initial_replica_count=pv.replicas,
                claim=pv.claim,
                is_disposable=pv.storage_class in disposable_classes or pv.meta.name in disposable_pvs,
            )
    return [volumes[name] for name in sorted(volumes)]


def _longhorn_nodes(cluster: ClusterState) -> set[str | None]:
    """Return the names of the nodes on which Longhorn runs."""
    with_pdb = cluster.once(_pdbs_by_node)
    with_manager = {pod.node_name for pod in cluster.bound_pods if is_instance_manager(pod)}
    # A cordoned node may have lost both its PDB and its instance manager, so its CSINode is checked too.
    with_driver = {
        csi_node.node_name
        for csi_node in cluster.snapshot.attach_limits
        if DRIVER in csi_node.unlimited or DRIVER in csi_node.limits
    }
    return {*with_pdb, *with_manager, *with_driver}


def _attached_volumes(cluster: ClusterState) -> set[tuple[str, str]]:
    """Return the driver and handle of every volume that a pod uses."""
    # A pod that is being moved counts too, because it attaches its volume again in a moment.
    pods = (pod for pod in cluster.snapshot.pods if not pod.is_finished)
    return set(storage_of(cluster).attachments_of(pods))


def _pdbs_by_node(cluster: ClusterState) -> dict[str, list[PodDisruptionBudget]]:
    """Return Longhorn's PDBs by the node that their selector names."""
    pdbs_by_node: dict[str, list[PodDisruptionBudget]] = {}
    for pdb in cluster.snapshot.pdbs:
        node_name = single_required_value(pdb.selector or (), LONGHORN_NODE_LABEL)
        if node_name is not None:
            pdbs_by_node.setdefault(node_name, []).append(pdb)
    return pdbs_by_node
