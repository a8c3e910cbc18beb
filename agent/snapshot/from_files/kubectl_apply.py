"""Simulates `kubectl apply` and `kubectl delete` on a cluster's objects, so that a plan can preview an edit.

An edited object keeps what the cluster wrote: its status, UID and age. Everything else comes from the user's file.

The direct consequences are simulated too, such as the rollout of an applied workload or the drift of an edited
NodePool. EC2 is not asked. So where an edit changes what an EC2NodeClass selects, a note says what is assumed.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from agent import wire
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.manifests import YamlDocument, parse_node_class, parse_node_pool
from agent.manifests.validation.error_messages import ManifestNote
from agent.model import names
from agent.snapshot.from_files.operator_workloads import OPERATOR_DECODERS, split_workload
from agent.snapshot.pod_templates import (
    DEFAULT_NAMESPACE,
    WORKLOAD_KINDS,
    Selection,
    WorkloadManifest,
    read_workload,
    selects_any_pod,
)
from agent.snapshot.server_defaults import encode_json
from agent.wire import WireDecodeError

_CLUSTER_OWNED_METADATA: Final = (
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "finalizers",
)
"""The fields of ``metadata`` that an edit cannot set or change."""
_SIMULATED_DELETION_TIME: Final = "1970-01-01T00:00:00Z"
"""The deletion time of a deleted pool's NodeClaims. It is early, because the latest timestamp becomes a plan's time."""
_EC2_SELECTORS: Final = {
    "subnetSelectorTerms": "subnets",
    "securityGroupSelectorTerms": "security groups",
    "capacityReservationSelectorTerms": "capacity reservations",
    "placementGroupSelector": "placement groups",
}
"""The fields of an EC2NodeClass that only EC2 can resolve after a change, each with what it selects."""
_AMI_FIELDS: Final = ("amiSelectorTerms", "amiFamily")
_NODE_REFERENCE_SECTIONS: Final = {"Node": "spec", "Pod": "spec", "NodeClaim": "status"}
"""For each kind that belongs to a node, the part of the object that has ``nodeName`` or ``providerID``."""


class _ObjectKey(NamedTuple):
    group: str
    kind: str
    namespace: str
    name: str


class _DriftHash(NamedTuple):
    """The annotations with the hash of a spec, by which drift is detected, and the function that computes it."""

    annotation: str
    version_annotation: str
    compute: Callable[[dict[str, Any]], str]


_DRIFT_HASHES: Final = {
    "NodePool": _DriftHash(names.NODEPOOL_HASH, names.NODEPOOL_HASH_VERSION, lambda obj: parse_node_pool(obj).hash),
    "EC2NodeClass": _DriftHash(
        names.NODECLASS_HASH, names.NODECLASS_HASH_VERSION, lambda obj: parse_node_class(obj).hash
    ),
}


def simulate_edits(
    documents: Iterable[YamlDocument], edits: Iterable[YamlDocument], removed: Iterable[tuple[str, str]] = ()
) -> tuple[list[YamlDocument], list[ManifestNote]]:
    """Simulate applying and deleting objects. Return the resulting objects, and notes on the assumptions made.

    Deleting a pool also marks its NodeClaims as deleted. Deleting a node makes its pods pending, if their controllers
    would recreate them. Applying a workload removes its existing pods, since it will create new ones. A CronJob's pods
    stay, as in a cluster, where the edit affects only later runs.

    Args:
        documents: The existing objects.
        edits: The objects to apply.
        removed: Kind and name of the objects to delete.
    """
    existing = list(documents)
    unapplied_edits = {_key(edit): edit for edit in edits}
    edited_kinds_and_names = {(key.kind, key.name) for key in unapplied_edits}
    deleted = {(kind.lower(), name) for kind, name in removed}
    deleted_pools = {name for kind, name in deleted if kind == "nodepool"}
    deleted_node_ids = _deleted_node_ids(existing, deleted)
    rollout_selections = {workload.selection() for workload in _valid_workloads(unapplied_edits.values())}

    results: list[YamlDocument] = []
    notes: list[ManifestNote] = []
    # Reading ``document.obj`` may decode the whole object, so each branch tests something cheap first.
    # The deletions come first, so an object that is both deleted and edited is created anew from the edit.
    for document in existing:
        if (document.kind.lower(), document.name) in deleted:
            continue
        if deleted_pools and document.kind == "NodeClaim" and _pool_name(document) in deleted_pools:
            # Its owner is gone, so the cluster deletes it too.
            results.append(_marked_as_deleted(document))
            continue
        if rollout_selections and document.kind == "Pod" and _is_replaced_by_rollout(document, rollout_selections):
            continue
        if deleted_node_ids and deleted_node_ids & _node_ids(document):
            outcome = _after_node_deletion(document)
            results += outcome.remaining
            notes += outcome.notes
            continue

        may_be_edited = (document.kind, document.name) in edited_kinds_and_names
        edit = unapplied_edits.pop(_key(document), None) if may_be_edited else None
        if edit is None:
            results.append(document)
            continue
        edited_obj = _apply_edit(document.obj, edit)
        notes += _assumption_notes(document.obj, edit)
        results.append(replace(edit, content=edited_obj))

    # The edits that matched no existing object create new ones.
    return [*results, *unapplied_edits.values()], notes


def find_changed_ec2_selectors(documents: Iterable[YamlDocument], edits: Iterable[YamlDocument]) -> tuple[str, ...]:
    """Return the EC2 resources, such as ``subnets``, whose selectors the edits change in existing EC2NodeClasses."""
    old_classes = {document.name: document for document in documents if document.kind == "EC2NodeClass"}
    class_edits = [edit for edit in edits if edit.kind == "EC2NodeClass" and edit.name in old_classes]
    changed_resources: list[str] = []
    for field, resources in _EC2_SELECTORS.items():
        if any(_spec_changed(old_classes[edit.name].obj, edit.obj, field) for edit in class_edits):
            changed_resources.append(resources)
    return tuple(changed_resources)


# Deleted pools and nodes


def _pool_name(document: YamlDocument) -> str | None:
    return _labels(document.obj).get(names.NODEPOOL)


def _marked_as_deleted(document: YamlDocument) -> YamlDocument:
    metadata = _dict_field(document.obj, "metadata") | {"deletionTimestamp": _SIMULATED_DELETION_TIME}
    return replace(document, content={**document.obj, "metadata": metadata})


def _deleted_node_ids(documents: Iterable[YamlDocument], deleted: set[tuple[str, str]]) -> set[str]:
    """Return the names and provider IDs of the deleted Nodes. ``deleted`` has lower-case kinds, with names."""
    node_ids: set[str] = set()
    for document in documents:
        if document.kind == "Node" and ("node", document.name) in deleted:
            node_ids |= _node_ids(document)
    return node_ids


def _node_ids(document: YamlDocument) -> set[str]:
    """Return the name and provider ID of a Node, or of the node of a pod or NodeClaim; empty for other objects."""
    section = _NODE_REFERENCE_SECTIONS.get(document.kind)
    if section is None:
        return set()
    fields = _dict_field(document.obj, section)
    node_name = document.name if document.kind == "Node" else fields.get("nodeName")
    return {str(node_id) for node_id in (node_name, fields.get("providerID")) if node_id}


class _NodeDeletionOutcome(NamedTuple):
    """What becomes of an object whose node is deleted. With the defaults, it simply disappears."""

    remaining: tuple[YamlDocument, ...] = ()
    notes: tuple[ManifestNote, ...] = ()


def _after_node_deletion(document: YamlDocument) -> _NodeDeletionOutcome:
    """Return what is left of a pod or NodeClaim whose node is deleted: a pending replacement pod, or nothing.

    A pod that is lost because it has no controller gets a note.
    """
    if document.kind != "Pod":
        return _NodeDeletionOutcome()
    try:
        pod = wire.pod(encode_json(document.obj))
    except WireDecodeError:
        return _NodeDeletionOutcome(remaining=(document,))  # ``conversion`` reports its errors
    if not is_reschedulable(pod):
        return _NodeDeletionOutcome()
    if not pod.owner_kind:
        message = "is lost: no controller would recreate it"
        return _NodeDeletionOutcome(notes=(ManifestNote(document.source, "Pod", document.name, "", message),))

    metadata = {key: value for key, value in document.obj["metadata"].items() if key != "deletionTimestamp"}
    spec = {key: value for key, value in document.obj["spec"].items() if key != "nodeName"}
    pending_pod = replace(document, content={**document.obj, "metadata": metadata, "spec": spec, "status": {}})
    return _NodeDeletionOutcome(remaining=(pending_pod,))


# Applied workloads


def _valid_workloads(edits: Iterable[YamlDocument]) -> Iterator[WorkloadManifest]:
    """Yield the workloads among the edits. Invalid ones are skipped here; ``conversion`` reports their errors."""
    for edit in edits:
        with contextlib.suppress(WireDecodeError):
            if (edit.group, edit.kind) in WORKLOAD_KINDS:
                yield read_workload(encode_json(edit.obj))
            elif (edit.group, edit.kind) in OPERATOR_DECODERS:
                for part, _ in split_workload(edit):
                    yield read_workload(encode_json(part.obj))


def _is_replaced_by_rollout(pod: YamlDocument, rollout_selections: Iterable[Selection]) -> bool:
    """Return whether the pod belongs to an applied workload. ``conversion`` then generates new pods in its place."""
    obj = pod.obj
    pod_labels = {_namespace(obj): [_labels(obj)]}
    return any(selects_any_pod(selection, pod_labels) for selection in rollout_selections)


# Edited objects


def _apply_edit(old: dict[str, Any], edit: YamlDocument) -> dict[str, Any]:
    """Return the object that results from applying ``edit`` to ``old``.

    It keeps the old status, and the metadata that the cluster wrote, such as the UID. The hash annotation and an
    EC2NodeClass's ``status.amis`` are updated if the edit affects them.
    """
    new = dict(edit.obj)
    old_metadata = _dict_field(old, "metadata")
    new_metadata = _dict_field(new, "metadata")
    metadata = {key: value for key, value in new_metadata.items() if key not in _CLUSTER_OWNED_METADATA}
    metadata |= {key: old_metadata[key] for key in _CLUSTER_OWNED_METADATA if key in old_metadata}
    if edit.kind in _DRIFT_HASHES:
        metadata["annotations"] = _annotations_after_edit(old, {**new, "metadata": metadata}, _DRIFT_HASHES[edit.kind])

    status = _dict_field(old, "status")
    if edit.kind == "EC2NodeClass" and _spec_changed(old, new, *_AMI_FIELDS):
        status = status | {"amis": list(_assumed_images(new))}
    return {**new, "metadata": metadata, "status": status}


def _annotations_after_edit(old: dict[str, Any], new: dict[str, Any], drift_hash: _DriftHash) -> dict[str, Any]:
    """Return the new object's annotations, plus those that Joinery had written on the old object.

    An edit can neither set nor remove Joinery's annotations.
    """
    joinery_keys = (drift_hash.annotation, drift_hash.version_annotation, names.PROTECTED_MODE)
    old_annotations = _dict_field(_dict_field(old, "metadata"), "annotations")
    new_annotations = _dict_field(new["metadata"], "annotations")
    from_user = {key: value for key, value in new_annotations.items() if key not in joinery_keys}
    from_joinery = {key: old_annotations[key] for key in joinery_keys if key in old_annotations}

    # The stored hash is replaced only if the edit changes a hashed field, so that no other edit looks like drift.
    if drift_hash.annotation in from_joinery:
        with contextlib.suppress(WireDecodeError):  # ``conversion`` reports the errors of an invalid object
            new_hash = drift_hash.compute(new)
            if new_hash != drift_hash.compute(old):
                from_joinery[drift_hash.annotation] = new_hash
    return from_user | from_joinery


def _spec_changed(old: Mapping[str, Any], new: Mapping[str, Any], *fields: str) -> bool:
    """Return whether any of these fields of the spec differs between two versions of an object."""
    old_spec = _dict_field(old, "spec")
    new_spec = _dict_field(new, "spec")
    return any(old_spec.get(field) != new_spec.get(field) for field in fields)


def _assumed_images(node_class: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield assumed ``status.amis`` entries for an edited EC2NodeClass: one for each selector term and architecture.

    A term without an image ID gets a placeholder ID, which differs from all current images.
    """
    terms = _dict_field(node_class, "spec").get("amiSelectorTerms")
    if not isinstance(terms, list) or not terms:
        terms = [{}]  # like one term without an ID
    for term in terms:
        image_id = term.get("id") if isinstance(term, dict) else None
        for architecture in ("amd64", "arm64"):
            requirement = {"key": names.ARCH, "operator": "In", "values": [architecture]}
            yield {"id": image_id or f"ami-unknown-{architecture}", "requirements": [requirement]}


def _assumption_notes(old: Mapping[str, Any], edit: YamlDocument) -> Iterator[ManifestNote]:
    """Yield a note for each selector that the edit changes in an EC2NodeClass, on what is assumed about its result."""
    if edit.kind != "EC2NodeClass":
        return
    for field, resources in _EC2_SELECTORS.items():
        if _spec_changed(old, edit.obj, field):
            message = (
                f"the plan does not ask EC2 which {resources} match the edited selector, so it assumes that they stay "
                "the same"
            )
            yield ManifestNote(edit.source, edit.kind, edit.name, f"spec.{field}", message)
    if _spec_changed(old, edit.obj, *_AMI_FIELDS):
        message = (
            "the plan does not look up AMIs in EC2, so it assumes that the edit selects different AMIs than the "
            "nodes use now"
        )
        yield ManifestNote(edit.source, edit.kind, edit.name, "spec.amiSelectorTerms", message)


# Reading fields


def _key(document: YamlDocument) -> _ObjectKey:
    return _ObjectKey(document.group, document.kind, _namespace(document.obj), document.name)


def _namespace(obj: Mapping[str, Any]) -> str:
    return _dict_field(obj, "metadata").get("namespace") or DEFAULT_NAMESPACE


def _labels(obj: Mapping[str, Any]) -> dict[str, str]:
    return _dict_field(_dict_field(obj, "metadata"), "labels")


def _dict_field(obj: Mapping[str, Any], field: str) -> dict[str, Any]:
    """Return a field's value if it is a dict, else {}. A wrong type is left for the object's decoder to report."""
    value = obj.get(field)
    return value if isinstance(value, dict) else {}
