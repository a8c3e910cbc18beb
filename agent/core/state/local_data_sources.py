"""Finds the data that is, or may be, on each node's own disks, and would be lost with the node.

Joinery does not remove such a node unless the user has marked the data as disposable, with the annotation
joinery.sh/disposable. The same list serves for Joinery's nodes and for fixed workers, which it did not launch.

Each entry is a ``LocalVolume``, from ``local_volumes``. There are three sources:

1. A PersistentVolume that names its node: by node affinity, or because a fixed worker is its NFS server.
2. A pod that shows data to be on its node. It writes to a hostPath directory, uses a hostPath PersistentVolume without
   node affinity, or runs a storage system of ``NODE_STORAGE``.
3. A *record* on the node's NodeClaim, in the annotation joinery.sh/data. Kubernetes deletes the pods of a node that is
   unreachable for five minutes, and the second source disappears with them. So ``local_data_tracking`` records what
   pods have shown. A record counts until the user removes it or marks the data as disposable. ``data_records``
   defines their format.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.state.data_records import (
    ADOPTED_INSTANCE_RECORD,
    Record,
    RecordKind,
    directory_record,
    parse_record,
    recorded_data,
)
from agent.core.state.disposable_annotations import DataOwner, DisposableAnnotations, is_annotated_disposable
from agent.core.state.host_path_directories import (
    has_host_path_data,
    is_directory_disposable,
    needs_directory_of,
    should_record_directory,
)
from agent.core.state.local_volumes import (
    NODE_STORAGE,
    LocalVolume,
    describe_pvc,
    describe_read_directory,
    describe_retained_volume,
    describe_storage_replicas,
    describe_written_directory,
)
from agent.core.state.volume_nodes import NodeLabelIndex, fixed_workers_by_host, normalize_host
from agent.model import names
from agent.model.commands import annotate
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import NodeName
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim, StorageClass

_MAX_NAMED_WRITERS: Final = 10
"""How many workloads of one kind are recorded by name for one directory. One-off Jobs have a new name each time."""


class _UnlocatedVolumes(NamedTuple):
    """The PersistentVolumes that do not say on which node their data is."""

    host_paths_by_record: dict[str, LocalVolume]
    """The hostPath volumes that are not disposable, each under both its ``claim:`` and its ``volume:`` record."""
    examples_by_driver: dict[str, LocalVolume]
    """For each driver of ``NODE_STORAGE`` that is in use, one of its volumes."""


class _DirectoryUsage(NamedTuple):
    """What the existing pods show about hostPath directories. Old records are checked against this."""

    superseded: set[tuple[NodeName | None, DataOwner, str]]
    """Node, workload and path of each directory whose old record is replaced or ended by an existing pod."""
    mounted: set[tuple[NodeName | None, str, str]]
    """Node, namespace and path of each directory that an unfinished pod writes to."""
    locations_by_owner: defaultdict[DataOwner, set[str]]
    """The hostPath directories and emptyDirs in which each workload keeps data now."""


def find_local_data(
    nodes: Sequence[Node],
    volumes: Iterable[PersistentVolume],
    pvcs: Iterable[PersistentVolumeClaim],
    storage_classes: Iterable[StorageClass],
    pods: Sequence[Pod] = (),
    *,
    marks: DisposableAnnotations,
    node_claims: Sequence[NodeClaim] = (),
) -> dict[NodeName, list[LocalVolume]]:
    """Return the data of each node that has any, from the three sources in the module's docstring, in that order.

    The order matters. Messages name only a node's first entry, and a record is skipped if a pod shows the same data.
    """
    volumes_with_data = _volumes_with_data(volumes, pvcs, storage_classes, node_claims)
    data_by_node, unlocated = _locate_volumes(nodes, volumes_with_data)
    nodes_by_name = {node.name: node for node in nodes}

    for pod in pods:
        # This check is only for speed: most pods show no data.
        may_use_unlocated_volume = (unlocated.host_paths_by_record and pod.claims) or unlocated.examples_by_driver
        if not (pod.host_folder or pod.read_only_host_path or may_use_unlocated_volume):
            continue
        if pod.node_name is None or pod.node_name not in nodes_by_name:
            continue
        for data in _data_shown_by_pod(pod, nodes_by_name[pod.node_name], unlocated, marks):
            if data not in data_by_node[pod.node_name]:
                data_by_node[pod.node_name].append(data)

    usage = _directory_usage(pods, marks)
    for node_claim in node_claims:
        node = nodes_by_name.get(node_claim.node_name or NodeName(""))
        if node is None or is_annotated_disposable(node.meta):
            continue
        for data in _data_in_records(node_claim, node, unlocated, usage, marks):
            is_listed = any(listed.record == data.record for listed in data_by_node[node.name])
            if not is_listed:
                data_by_node[node.name].append(data)

    return {node_name: node_data for node_name, node_data in data_by_node.items() if node_data}


# Source 1: PersistentVolumes


def _volumes_with_data(
    volumes: Iterable[PersistentVolume],
    pvcs: Iterable[PersistentVolumeClaim],
    storage_classes: Iterable[StorageClass],
    node_claims: Sequence[NodeClaim],
) -> Iterator[tuple[PersistentVolume, LocalVolume]]:
    """Yield each PersistentVolume that is bound, or retained after its PVC was deleted, with a description."""
    volumes_by_name = {volume.meta.name: volume for volume in volumes}
    disposable_classes = {class_.meta.name for class_ in storage_classes if class_.is_disposable}

    bound_names: set[str] = set()
    for pvc in pvcs:
        volume = volumes_by_name.get(pvc.volume)
        if volume is not None and pvc.phase != "Lost":
            bound_names.add(pvc.volume)
            is_disposable = pvc.is_disposable or volume.storage_class in disposable_classes
            yield volume, describe_pvc(pvc, is_disposable=is_disposable)

    records: set[str] = set()
    for node_claim in node_claims:
        records.update(recorded_data(node_claim))
    for name, volume in volumes_by_name.items():
        if name in bound_names or not volume.is_retained or volume.storage_class in disposable_classes:
            continue
        # To bind a retained volume again, users remove its claimRef. Only the record then tells it from an empty one.
        if volume.claim or f"{RecordKind.RETAINED_VOLUME}:{name}" in records:
            yield volume, describe_retained_volume(name)


def _locate_volumes(
    nodes: Sequence[Node], volumes: Iterable[tuple[PersistentVolume, LocalVolume]]
) -> tuple[defaultdict[NodeName, list[LocalVolume]], _UnlocatedVolumes]:
    """Return the data of the volumes that name their node, by node, and the volumes that may be on any node.

    Network volumes, such as those of EBS, are in neither.
    """
    label_index = NodeLabelIndex(nodes)
    workers_by_host = fixed_workers_by_host(nodes)
    data_by_node: defaultdict[NodeName, list[LocalVolume]] = defaultdict(list)
    unlocated = _UnlocatedVolumes(host_paths_by_record={}, examples_by_driver={})

    for volume, data in volumes:
        node_names = label_index.nodes_singled_out_by(volume)
        for node_name in node_names:
            data_by_node[node_name].append(data)
        if node_names or data.is_disposable:
            continue

        # In the next two cases, the volume does not tie its pods to the node, so ``pvc_key`` is cleared.
        nfs_server = workers_by_host.get(normalize_host(volume.nfs_server))
        if nfs_server is not None:
            data_by_node[nfs_server].append(
                replace(data, description=f"{data.description}, and is served by NFS", pvc_key="")
            )
        elif volume.host_folder:
            pvc_record = f"{RecordKind.PVC}:{data.pvc_key or volume.claim}"
            host_path_data = replace(data, pvc_key="", record=data.record or pvc_record)
            # Its record changes between these two forms when it loses its PVC or gets a new one.
            unlocated.host_paths_by_record.setdefault(pvc_record, host_path_data)
            unlocated.host_paths_by_record.setdefault(
                f"{RecordKind.RETAINED_VOLUME}:{volume.meta.name}", host_path_data
            )
        elif volume.driver in NODE_STORAGE:
            unlocated.examples_by_driver.setdefault(volume.driver, data)
    return data_by_node, unlocated


# Source 2: pods


def _data_shown_by_pod(
    pod: Pod, node: Node, unlocated: _UnlocatedVolumes, marks: DisposableAnnotations
) -> Iterator[LocalVolume]:
    """Yield the data that a pod shows to be on its node. A finished pod counts too, such as last night's backup."""
    if is_annotated_disposable(node.meta):
        return
    for driver, example in unlocated.examples_by_driver.items():
        if NODE_STORAGE[driver].runs_in(pod):
            yield describe_storage_replicas(driver, example, node)
    if pod.is_tied_to_node:
        return  # the directories of DaemonSets and the like serve only this node

    for pvc_name in pod.claims:
        data = unlocated.host_paths_by_record.get(f"{RecordKind.PVC}:{pod.meta.namespace}/{pvc_name}")
        if data is not None:
            yield data

    # On a fixed worker, the directories of CI runners and of pods that are safe to evict count as well.
    if pod.host_folder and (has_host_path_data(pod, marks) or (node.is_fixed and not marks.covers(pod))):
        yield describe_written_directory(pod, marks)
    elif needs_directory_of(pod, node, marks):
        yield describe_read_directory(pod, marks)


# Source 3: records


def _directory_usage(pods: Iterable[Pod], marks: DisposableAnnotations) -> _DirectoryUsage:
    usage = _DirectoryUsage(superseded=set(), mounted=set(), locations_by_owner=defaultdict(set))
    for pod in pods:
        if not (pod.host_folder or pod.empty_dir) or pod.is_tied_to_node:
            continue
        owner = marks.owner_of(pod)
        if pod.empty_dir:
            usage.locations_by_owner[owner].add(pod.empty_dir)
        if not pod.host_folder:
            continue

        usage.locations_by_owner[owner].add(pod.host_folder)
        if not pod.is_finished:
            usage.mounted.add((pod.node_name, pod.meta.namespace, pod.host_folder))
        if _supersedes_old_record(pod, marks):
            # A pod speaks only for its own workload, and for the records of earlier releases, which name no workload.
            unnamed_owner = DataOwner(pod.meta.namespace, kind="", name="")
            usage.superseded.add((pod.node_name, owner, pod.host_folder))
            usage.superseded.add((pod.node_name, unnamed_owner, pod.host_folder))
    return usage


def _supersedes_old_record(pod: Pod, marks: DisposableAnnotations) -> bool:
    """Return whether the pod declares its hostPath directory disposable, or provides an up-to-date record for it."""
    if is_directory_disposable(pod, marks):
        return True
    return has_host_path_data(pod, marks) and should_record_directory(pod, marks)


def _data_in_records(
    node_claim: NodeClaim,
    node: Node,
    unlocated: _UnlocatedVolumes,
    usage: _DirectoryUsage,
    marks: DisposableAnnotations,
) -> Iterator[LocalVolume]:
    """Yield the data that the NodeClaim's records refer to, except what is superseded, disposable or gone."""
    for record in _records_in_force(node_claim, node, usage, marks):
        data = _describe_record(record, node, unlocated)
        if data is None:
            continue
        yield replace(
            data,
            advice=_advice_for_record(record, node_claim, usage, marks),
            record=data.record or record.text,  # a volume's record may have changed its form: see ``_locate_volumes``
            is_unused=(node.name, record.owner.namespace, record.directory) not in usage.mounted,
        )


def _records_in_force(
    node_claim: NodeClaim, node: Node, usage: _DirectoryUsage, marks: DisposableAnnotations
) -> Iterator[Record]:
    """Yield the NodeClaim's records, except those of superseded or disposable directories.

    Beyond ``_MAX_NAMED_WRITERS``, workloads share one record without a name, so that the annotation stays small.
    """
    named_writer_counts: Counter[str] = Counter()
    for text in recorded_data(node_claim):
        record = parse_record(text)
        owner = record.owner
        is_superseded = (node.name, owner, record.directory) in usage.superseded
        if record.directory and (is_superseded or marks.covers_owner(owner, node.name)):
            continue

        # For example, the 11th record "folder:shop/Job/NAME:/srv" and all later ones become "folder:shop/Job/:/srv".
        # Only directory records have an owner with a name, so no other kind is counted.
        unnamed_text = directory_record(owner._replace(name=""), record.directory)
        if owner.name:
            named_writer_counts[unnamed_text] += 1
        yield parse_record(unnamed_text) if named_writer_counts[unnamed_text] > _MAX_NAMED_WRITERS else record


def _describe_record(record: Record, node: Node, unlocated: _UnlocatedVolumes) -> LocalVolume | None:
    """Return the data that a record refers to, or None if its PersistentVolumes are gone or disposable.

    The caller fills in ``advice``. A record of an unknown kind counts as data, and so blocks the node's removal.
    """
    node_owner = f"Node {node.name}"
    match record.kind:
        case RecordKind.PVC | RecordKind.RETAINED_VOLUME:
            return unlocated.host_paths_by_record.get(record.text)
        case RecordKind.REPLICAS:
            driver = record.subject
            example = unlocated.examples_by_driver.get(driver)
            return describe_storage_replicas(driver, example, node) if example is not None else None
        case RecordKind.DIRECTORY:
            writer = str(record.owner) if record.owner.name else f"a pod in namespace {record.owner.namespace}"
            description = f"{writer} wrote to {record.directory} on its disk"
            return LocalVolume(node_owner, description, advice="", directory=f"{record.directory} of {writer}")
        case kind if kind == ADOPTED_INSTANCE_RECORD:
            return LocalVolume(
                node_owner,
                "its instance was adopted, and may hold local volumes that the cluster no longer lists, for example "
                "after an etcd restore",
                advice="",
            )
        case _:
            description = f"the annotation {names.OBSERVED_DATA} of its NodeClaim records data"
            return LocalVolume(node_owner, description, advice="")


def _advice_for_record(
    record: Record, node_claim: NodeClaim, usage: _DirectoryUsage, marks: DisposableAnnotations
) -> str:
    """Return how to allow the loss of recorded data: by removing the records, or by marking a directory's workload."""
    remove_records = annotate(
        "nodeclaim", node_claim.name, f"{names.OBSERVED_DATA}-", destroys="that data, once the node is removed"
    )
    # Marking a workload as disposable covers all its data. So that is not advised if it has data elsewhere now.
    has_no_other_data = usage.locations_by_owner[record.owner] <= {record.directory}
    if record.kind == RecordKind.DIRECTORY and marks.can_mark(record.owner) and has_no_other_data:
        mark_workload = marks.marking_command(record.owner, record.directory)
        return f"to allow the loss of this data on all nodes: {mark_workload}; or only on this node: {remove_records}"
    return f"to allow the permanent loss of this data: {remove_records}"
