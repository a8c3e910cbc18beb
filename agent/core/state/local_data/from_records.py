"""Finds the data that a NodeClaim's records refer to, which may have outlived the pods that used it.

A *record* is a string in the annotation joinery.sh/data, such as ``folder:shop/Job/import:/srv`` for a workload's
hostPath directory. ``data_records`` lists all kinds. ``marks`` looks up the annotation joinery.sh/disposable, by which
users allow the loss of data.

``local_data_tracking`` writes the ``record`` of each result back to the annotation. So a record that is not yielded
here is erased, and its data is no longer protected.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.state.data_records import Record, RecordKind, directory_record, parse_record, recorded_data
from agent.core.state.disposable_annotations import DataOwner, DisposableAnnotations
from agent.core.state.host_path_directories import has_host_path_data, is_directory_disposable, should_record_directory
from agent.core.state.local_data.from_volumes import UnlocatedVolumes
from agent.core.state.local_volumes import LocalVolume, describe_storage_replicas
from agent.model import names
from agent.model.commands import annotate
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import NodeName

_MAX_NAMED_WRITERS: Final = 10
"""How many workloads of one kind are recorded by name for one directory. One-off Jobs have a new name each time."""


class _Directory(NamedTuple):
    """A hostPath directory on one node, and who writes to it."""

    node: NodeName | None
    writer: DataOwner
    path: str


def _namespace_only(namespace: str) -> DataOwner:
    return DataOwner(namespace, kind="", name="")


class DirectoryUsage:
    """What the existing pods show about hostPath directories. Records are checked against this."""

    def __init__(self, pods: Iterable[Pod], marks: DisposableAnnotations) -> None:
        self._superseded: set[_Directory] = set()  # a pod has a newer record for these, or declares them disposable
        self._mounted: set[_Directory] = set()  # an unfinished pod writes to these; the writer is only its namespace
        self._paths_by_owner: defaultdict[DataOwner, set[str]] = defaultdict(set)  # hostPath and emptyDir, on all nodes
        for pod in pods:
            # The directories of DaemonSet pods and the like serve only their node, and are never recorded.
            if (pod.host_folder or pod.empty_dir) and not pod.is_tied_to_node:
                self._add(pod, marks)

    def _add(self, pod: Pod, marks: DisposableAnnotations) -> None:
        owner = marks.owner_of(pod)
        if pod.empty_dir:
            self._paths_by_owner[owner].add(pod.empty_dir)
        if not pod.host_folder:
            return

        self._paths_by_owner[owner].add(pod.host_folder)
        of_namespace = _Directory(pod.node_name, _namespace_only(pod.meta.namespace), pod.host_folder)
        if not pod.is_finished:
            self._mounted.add(of_namespace)
        if _supersedes_old_record(pod, marks):
            # A pod speaks only for its own workload, and for the records of earlier releases, which name a namespace.
            self._superseded.add(_Directory(pod.node_name, owner, pod.host_folder))
            self._superseded.add(of_namespace)

    def supersedes(self, record: Record, node: Node) -> bool:
        """Return whether an existing pod replaces or ends the record."""
        return _Directory(node.name, record.owner, record.directory) in self._superseded

    def is_mounted(self, record: Record, node: Node) -> bool:
        """Return whether an unfinished pod of the record's namespace writes to its directory."""
        return _Directory(node.name, _namespace_only(record.owner.namespace), record.directory) in self._mounted

    def owner_has_other_data(self, record: Record) -> bool:
        """Return whether the record's workload now keeps data in another hostPath directory or emptyDir."""
        return any(path != record.directory for path in self._paths_by_owner.get(record.owner, ()))


def _supersedes_old_record(pod: Pod, marks: DisposableAnnotations) -> bool:
    """Return whether the pod declares its hostPath directory disposable, or provides an up-to-date record for it."""
    if is_directory_disposable(pod, marks):
        return True
    return has_host_path_data(pod, marks) and should_record_directory(pod, marks)


def data_in_records(
    node_claim: NodeClaim, node: Node, unlocated: UnlocatedVolumes, usage: DirectoryUsage, marks: DisposableAnnotations
) -> Iterator[LocalVolume]:
    """Yield the data that the NodeClaim's records refer to, except what is superseded, disposable or gone."""
    records = map(parse_record, recorded_data(node_claim))
    in_force = (record for record in records if not _is_obsolete(record, node, usage, marks))
    for record in _with_writers_capped(in_force):
        advice = _advice_for_record(record, node_claim, usage, marks)
        data = _describe_record(record, node, unlocated, advice)
        if data is not None:
            # Only a directory can be mounted. For other data that a pod uses, ``finder`` prefers the pod's own entry.
            yield replace(data, is_unused=not usage.is_mounted(record, node))


def _is_obsolete(record: Record, node: Node, usage: DirectoryUsage, marks: DisposableAnnotations) -> bool:
    if not record.directory:
        return False
    return usage.supersedes(record, node) or marks.covers_owner(record.owner, node.name)


def _with_writers_capped(records: Iterable[Record]) -> Iterator[Record]:
    """Drop the workload's name from records beyond ``_MAX_NAMED_WRITERS``, so that the annotation stays small.

    For example, the 11th record "folder:shop/Job/NAME:/srv" and all later ones become "folder:shop/Job/:/srv".
    ``finder`` removes the resulting duplicates.
    """
    named_writer_counts: Counter[str] = Counter()
    for record in records:
        unnamed_text = directory_record(record.owner._replace(name=""), record.directory)
        if record.owner.name:  # of the known kinds, only directory records have one, so the others stay at 0
            named_writer_counts[unnamed_text] += 1
        is_over_cap = named_writer_counts[unnamed_text] > _MAX_NAMED_WRITERS
        yield parse_record(unnamed_text) if is_over_cap else record


def _describe_record(record: Record, node: Node, unlocated: UnlocatedVolumes, advice: str) -> LocalVolume | None:
    """Return the data that a record refers to, or None if its PersistentVolumes are gone or disposable."""

    def node_data(description: str, directory: str = "") -> LocalVolume:
        return LocalVolume(f"Node {node.name}", description, advice, record=record.text, directory=directory)

    match record.kind:
        case RecordKind.PVC | RecordKind.RETAINED_VOLUME:
            volume = unlocated.host_paths_by_record.get(record.text)
            return None if volume is None else replace(volume, advice=advice)
        case RecordKind.REPLICAS:
            driver = record.subject
            example = unlocated.examples_by_driver.get(driver)
            return None if example is None else replace(describe_storage_replicas(driver, example, node), advice=advice)
        case RecordKind.DIRECTORY:
            writer = str(record.owner) if record.owner.name else f"a pod in namespace {record.owner.namespace}"
            return node_data(f"{writer} wrote to {record.directory} on its disk", f"{record.directory} of {writer}")
        case RecordKind.ADOPTED_INSTANCE:
            return node_data(
                "its instance was adopted, and may hold local volumes that the cluster no longer lists, for example "
                "after an etcd restore"
            )
        case _:  # a record of an unknown kind counts as data, and so blocks the node's removal
            return node_data(f"the annotation {names.OBSERVED_DATA} of its NodeClaim records data")


def _advice_for_record(
    record: Record, node_claim: NodeClaim, usage: DirectoryUsage, marks: DisposableAnnotations
) -> str:
    """Return how to allow the loss of recorded data: by removing the records, or by marking a directory's workload."""
    remove_records = annotate(
        "nodeclaim", node_claim.name, f"{names.OBSERVED_DATA}-", destroys="that data, once the node is removed"
    )
    # Marking a workload as disposable covers all its data. So that is not advised if it has data elsewhere now.
    if record.kind == RecordKind.DIRECTORY and marks.can_mark(record.owner) and not usage.owner_has_other_data(record):
        mark_workload = marks.marking_command(record.owner, record.directory)
        return f"to allow the loss of this data on all nodes: {mark_workload}; or only on this node: {remove_records}"
    return f"to allow the permanent loss of this data: {remove_records}"
