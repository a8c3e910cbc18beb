"""Simulates ``kubectl apply`` and ``kubectl delete`` on a cluster's objects.

An edited object keeps what the cluster wrote: its status, UID and age. Everything else comes from the file.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from agent import wire
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.manifests import YamlDocument, parse_node_class, parse_node_pool
from agent.manifests.validation.error_messages import ManifestNote
from agent.model import names
from agent.snapshot.from_files.operator_workloads import OPERATED, split_workload
from agent.snapshot.pod_templates import DEFAULT_NAMESPACE, WORKLOADS, WorkloadManifest, has_pods, read_workload
from agent.snapshot.server_defaults import encoded
from agent.wire import WireDecodeError

Key = tuple[str, str, str, str]
"""API group, kind, namespace, name."""

_OF_THE_CLUSTER: Final = (
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "finalizers",
)
_DELETED: Final = "1970-01-01T00:00:00Z"
"""The deletion time given to the claims of a deleted pool. It is early, so that it is never the newest timestamp."""
_HASHED: Final[Mapping[str, tuple[str, str, Callable[[dict[str, Any]], str]]]] = {
    "NodePool": (names.NODEPOOL_HASH, names.NODEPOOL_HASH_VERSION, lambda obj: parse_node_pool(obj).hash),
    "EC2NodeClass": (names.NODECLASS_HASH, names.NODECLASS_HASH_VERSION, lambda obj: parse_node_class(obj).hash),
}
"""Kinds whose annotations hold a hash for detecting drift: the hash's key, its version's key, the hash function."""
_RESOLVED: Final = {
    "subnetSelectorTerms": "subnets",
    "securityGroupSelectorTerms": "security groups",
    "capacityReservationSelectorTerms": "capacity reservations",
    "placementGroupSelector": "placement groups",
}
"""Selector fields that only EC2 can resolve after a change, each with what it selects."""


def simulate_edits(
    documents: Iterable[YamlDocument], edits: Iterable[YamlDocument], removed: Iterable[tuple[str, str]] = ()
) -> tuple[list[YamlDocument], list[ManifestNote]]:
    """Simulate applying and deleting objects. Return the resulting objects, and notes on the assumptions made.

    Deleting a pool also marks its NodeClaims as deleted. Deleting a node makes its pods pending, if their controllers
    would create them anew. Applying a workload removes its existing pods, since it will create new ones.

    Args:
        documents: The existing objects.
        edits: The objects to apply.
        removed: Kind and name of the objects to delete.
    """
    given = {_key(edit): edit for edit in edits}
    deleted = {(kind.lower(), name) for kind, name in removed}
    pools = {name for kind, name in deleted if kind == "nodepool"}
    documents = list(documents)
    nodes = {
        one
        for node in documents
        if ("node", node.name) in deleted and node.kind == "Node"
        for one in _node_references(node)
    }
    heads = {(key[1], key[3]) for key in given}
    kept, notes = list[YamlDocument](), list[ManifestNote]()
    rolled = {workload.selection() for workload in _readable_workloads(given.values())}
    for document in documents:
        if (document.kind.lower(), document.name) in deleted:
            continue
        if pools and document.kind == "NodeClaim" and _pool_name(document) in pools:
            # Its owner is gone, so the cluster deletes it too.
            about = _mapping_field(document.obj, "metadata") | {"deletionTimestamp": _DELETED}
            kept.append(msgspec.structs.replace(document, content={**document.obj, "metadata": about}))
            continue
        if (
            rolled
            and document.kind == "Pod"
            and any(has_pods(made_anew, _pod_labels(document)) for made_anew in rolled)
        ):
            # The workload in the file makes its pods anew, wherever they find room.
            continue
        if nodes and nodes & _node_references(document):
            kept += _without_node(document, notes)
            continue
        if (document.kind, document.name) not in heads or (edit := given.pop(_key(document), None)) is None:
            kept.append(document)
            continue
        applied = _apply_edit(document.obj, edit)
        notes += _assumption_notes(document.obj, edit)
        kept.append(msgspec.structs.replace(edit, content=applied))
    return [*kept, *given.values()], notes


def not_looked_up(documents: Iterable[YamlDocument], edits: Iterable[YamlDocument]) -> tuple[str, ...]:
    """Return what the edits select anew in EC2 for existing classes, such as ``subnets``."""
    classes = {document.name: document for document in documents if document.kind == "EC2NodeClass"}
    pairs = [(classes[edit.name], edit) for edit in edits if edit.kind == "EC2NodeClass" and edit.name in classes]
    changed = list[str]()
    for field, what in _RESOLVED.items():
        if any(_spec_changed(old.obj, new.obj, field) for old, new in pairs):
            changed.append(what)
    return tuple(changed)


def _pool_name(document: YamlDocument) -> str | None:
    return _mapping_field(_mapping_field(document.obj, "metadata"), "labels").get(names.NODEPOOL)


def _node_references(document: YamlDocument) -> set[str]:
    """Return the name and provider ID of a Node, or of the node of a pod or NodeClaim; empty for other objects."""
    if (part := {"Node": "spec", "Pod": "spec", "NodeClaim": "status"}.get(document.kind)) is None:
        return set()
    fields = _mapping_field(document.obj, part)
    name = document.name if document.kind == "Node" else fields.get("nodeName")
    return {str(one) for one in (name, fields.get("providerID")) if one}


def _without_node(document: YamlDocument, notes: list[ManifestNote]) -> list[YamlDocument]:
    """Return the pending pod that takes the place of a pod whose node is deleted, or nothing if none does.

    Nothing is left of the node's claim. Appends a note for a pod that is lost.
    """
    if document.kind != "Pod":
        return []
    try:
        pod = wire.pod(encoded(document.obj))
    except WireDecodeError:
        return [document]  # a later step reports its faults
    if not is_reschedulable(pod):
        return []
    if not pod.owner_kind:
        notes.append(
            ManifestNote(document.source, "Pod", document.name, "", "is lost: no controller would create it anew")
        )
        return []
    metadata = {k: v for k, v in document.obj["metadata"].items() if k != "deletionTimestamp"}
    spec = {k: v for k, v in document.obj["spec"].items() if k != "nodeName"}
    return [
        msgspec.structs.replace(document, content={**document.obj, "metadata": metadata, "spec": spec, "status": {}})
    ]


def _readable_workloads(edits: Iterable[YamlDocument]) -> Iterator[WorkloadManifest]:
    """Yield the workloads among the edits. Invalid ones are skipped here; a later step reports their faults."""
    for edit in edits:
        with contextlib.suppress(WireDecodeError):
            if (edit.group, edit.kind) in WORKLOADS:
                yield read_workload(encoded(edit.obj))
            elif (edit.group, edit.kind) in OPERATED:
                yield from (read_workload(encoded(part.obj)) for part, _ in split_workload(edit))


def _key(document: YamlDocument) -> Key:
    return (document.group, document.kind, _namespace(document.obj), document.name)


def _namespace(obj: Mapping[str, Any]) -> str:
    return _mapping_field(obj, "metadata").get("namespace") or DEFAULT_NAMESPACE


def _pod_labels(document: YamlDocument) -> dict[str, list[dict[str, str]]]:
    """Return ``{namespace: [labels]}`` for one pod, which is the form that ``has_pods`` takes."""
    return {_namespace(document.obj): [_mapping_field(_mapping_field(document.obj, "metadata"), "labels")]}


def _mapping_field(obj: Mapping[str, Any], field: str) -> dict[str, Any]:
    """Return a field's value if it is a mapping, else {}. The object's reader reports a wrong type."""
    found = obj.get(field)
    return found if isinstance(found, dict) else {}


def _apply_edit(old: dict[str, Any], edit: YamlDocument) -> dict[str, Any]:
    """Return the object that results from applying ``edit`` to ``old``.

    It keeps the old status, and the metadata that the cluster wrote, such as the UID. The hash annotation and an
    EC2NodeClass's pinned images are updated if the edit affects them.
    """
    new, before = dict(edit.obj), _mapping_field(old, "metadata")
    metadata = {key: value for key, value in _mapping_field(new, "metadata").items() if key not in _OF_THE_CLUSTER}
    metadata |= {key: before[key] for key in _OF_THE_CLUSTER if key in before}
    if edit.kind in _HASHED:
        metadata["annotations"] = _annotations_after_edit(old, {**new, "metadata": metadata}, edit.kind)
    status = _mapping_field(old, "status")
    if edit.kind == "EC2NodeClass" and _spec_changed(old, new, "amiSelectorTerms", "amiFamily"):
        status = status | {"amis": list(_assumed_images(new))}
    return {**new, "metadata": metadata, "status": status}


def _annotations_after_edit(old: dict[str, Any], new: dict[str, Any], kind: str) -> dict[str, Any]:
    """Return the new object's annotations, plus those that Joinery had written on the old object.

    The hash annotation is recomputed only if the edit changes a hashed field.
    """
    hash_key, version_key, hash_of = _HASHED[kind]
    ours = (hash_key, version_key, names.PROTECTED_MODE)
    there = _mapping_field(_mapping_field(old, "metadata"), "annotations")
    written = {key: value for key, value in _mapping_field(new["metadata"], "annotations").items() if key not in ours}
    kept = {key: there[key] for key in ours if key in there}
    try:
        if hash_key in kept and (changed := hash_of(new)) != hash_of(old):
            kept[hash_key] = changed
    except WireDecodeError:
        pass
    return written | kept


def _spec_changed(old: Mapping[str, Any], new: Mapping[str, Any], *fields: str) -> bool:
    return any(_mapping_field(old, "spec").get(field) != _mapping_field(new, "spec").get(field) for field in fields)


def _assumed_images(new: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield assumed ``status.amis`` entries for an edited EC2NodeClass: one for each selector term and architecture.

    A term without an image ID gets a placeholder ID, which differs from all current images.
    """
    terms = _mapping_field(new, "spec").get("amiSelectorTerms")
    for term in terms if isinstance(terms, list) and terms else [{}]:
        named = term.get("id") if isinstance(term, dict) else None
        for architecture in ("amd64", "arm64"):
            requirement = {"key": names.ARCH, "operator": "In", "values": [architecture]}
            yield {"id": named or f"ami-unknown-{architecture}", "requirements": [requirement]}


def _assumption_notes(old: Mapping[str, Any], edit: YamlDocument) -> Iterator[ManifestNote]:
    """Yield a note for each selector that the edit changes in an EC2NodeClass.

    The note says what is assumed about the selector's result, because EC2 is not asked.
    """
    if edit.kind != "EC2NodeClass":
        return
    where = (edit.source, edit.kind, edit.name)
    for field, what in _RESOLVED.items():
        if _spec_changed(old, edit.obj, field):
            yield ManifestNote(*where, f"spec.{field}", f"only EC2 knows which {what} these are, so today's count")
    if _spec_changed(old, edit.obj, "amiSelectorTerms", "amiFamily"):
        yield ManifestNote(*where, "spec.amiSelectorTerms", "its images count as other ones than today's")
