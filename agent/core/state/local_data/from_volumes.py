"""Finds the PersistentVolumes whose data is on a node's own disks, and on which node if the volume says so.

A *record* is a string on a NodeClaim that remembers data after its pods are gone, such as ``claim:shop/db`` for a PVC
or ``volume:pv-1`` for a retained volume. A *fixed worker* is a node that Joinery did not launch. *Data* is a
``LocalVolume``: what would be lost with the node.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from agent.core.state.data_records import (
    pvc_record,
    recorded_data,
    retained_volume_record,
)
from agent.core.state.local_volumes import (
    NODE_STORAGE,
    LocalVolume,
    describe_pvc,
    describe_retained_volume,
)
from agent.core.state.volume_nodes import NodeLabelIndex, fixed_workers_by_host, normalize_host
from agent.model.kubernetes import Node, NodeClaim
from agent.model.names import NodeName
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim, StorageClass


class UnlocatedVolumes(NamedTuple):
    """The PersistentVolumes that do not say on which node their data is. Only a pod or a record shows that."""

    host_paths_by_record: dict[str, LocalVolume]
    """The hostPath volumes that are not disposable, under each of their ``_possible_records``."""
    examples_by_driver: dict[str, LocalVolume]
    """For each driver of ``NODE_STORAGE`` that is in use, one of its volumes, to name in messages.

    One is enough, because any node that runs the driver's storage pods may hold any of its volumes.
    """


def volumes_with_data(
    volumes: Iterable[PersistentVolume],
    pvcs: Iterable[PersistentVolumeClaim],
    storage_classes: Iterable[StorageClass],
    node_claims: Sequence[NodeClaim],
) -> Iterator[tuple[PersistentVolume, LocalVolume]]:
    """Yield each PersistentVolume that is bound, or retained after its PVC was deleted, with its data."""
    volumes_by_name = {volume.meta.name: volume for volume in volumes}
    disposable_classes = {class_.meta.name for class_ in storage_classes if class_.is_disposable}

    bound_names: set[str] = set()
    for pvc in pvcs:
        volume = volumes_by_name.get(pvc.volume)
        if volume is not None and pvc.phase != "Lost":
            bound_names.add(pvc.volume)
            is_disposable = pvc.is_disposable or volume.storage_class in disposable_classes
            yield volume, describe_pvc(pvc, is_disposable=is_disposable)

    unbound = [volume for name, volume in volumes_by_name.items() if name not in bound_names]
    yield from _retained_with_data(unbound, disposable_classes, node_claims)


def _retained_with_data(
    unbound: Iterable[PersistentVolume], disposable_classes: set[str], node_claims: Sequence[NodeClaim]
) -> Iterator[tuple[PersistentVolume, LocalVolume]]:
    records = {record for node_claim in node_claims for record in recorded_data(node_claim)}
    for volume in unbound:
        if not volume.is_retained or volume.storage_class in disposable_classes:
            continue
        # To bind a retained volume again, users remove its claimRef. Only the record then tells it from an empty one.
        if volume.claim or retained_volume_record(volume.meta.name) in records:
            yield volume, describe_retained_volume(volume.meta.name)


def locate_volumes(
    nodes: Sequence[Node], volumes: Iterable[tuple[PersistentVolume, LocalVolume]]
) -> tuple[defaultdict[NodeName, list[LocalVolume]], UnlocatedVolumes]:
    """Return the data of the volumes that name their node, by node, and the volumes that may be on any node.

    The first case that applies decides. Network volumes, such as those of EBS, meet none.

    1. Its node affinity singles out nodes: it is on those.
    2. Its NFS server is a fixed worker: it is on that worker.
    3. It is a hostPath volume: unlocated.
    4. Its driver keeps replicas on nodes (``NODE_STORAGE``): unlocated.

    A disposable volume never blocks a removal. It is listed only in case 1, where it still ties its pods to the node.
    """
    label_index = NodeLabelIndex(nodes)
    workers_by_host = fixed_workers_by_host(nodes)
    data_by_node: defaultdict[NodeName, list[LocalVolume]] = defaultdict(list)
    unlocated = UnlocatedVolumes(host_paths_by_record={}, examples_by_driver={})

    for volume, data in volumes:
        node_names = label_index.nodes_singled_out_by(volume)
        for node_name in node_names:
            data_by_node[node_name].append(data)
        if node_names or data.is_disposable:
            continue

        nfs_server = workers_by_host.get(normalize_host(volume.nfs_server))
        if nfs_server is not None:
            data_by_node[nfs_server].append(_as_nfs_data(data))
        elif volume.host_folder:
            host_path_data = _as_host_path_data(volume, data)
            for record in _possible_records(volume, data):
                unlocated.host_paths_by_record.setdefault(record, host_path_data)
        elif volume.driver in NODE_STORAGE:
            unlocated.examples_by_driver.setdefault(volume.driver, data)
    return data_by_node, unlocated


def _as_nfs_data(data: LocalVolume) -> LocalVolume:
    """Return the data without its ``pvc_key``, which would mean that its pods can run only on the NFS server."""
    return replace(data.without_tie_to_node(), description=f"{data.description}, and is served by NFS")


def _as_host_path_data(volume: PersistentVolume, data: LocalVolume) -> LocalVolume:
    """Return the data with the record that is right for the volume now: its PVC's, or its own if it has no PVC.

    Its ``pvc_key`` is cleared too, because without a node affinity its pods can run on any node.
    """
    record = pvc_record(data.pvc_key) if data.pvc_key else retained_volume_record(volume.meta.name)
    return replace(data.without_tie_to_node(), record=record)


def _possible_records(volume: PersistentVolume, data: LocalVolume) -> tuple[str, ...]:
    """Return the records that a NodeClaim may have for the volume, which may have lost or gained its PVC since."""
    current_or_last_pvc = data.pvc_key or volume.claim
    return pvc_record(current_or_last_pvc), retained_volume_record(volume.meta.name)
