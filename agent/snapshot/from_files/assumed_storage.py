"""Makes up the PersistentVolumeClaims and StorageClasses that pods need but a user's files do not contain.

An application's manifests often rely on storage objects that exist only in the cluster, such as the default
StorageClass. Without them, a plan could not schedule its pods. So each is assumed to provide a new EBS volume in the
zone of its pod, and a note tells the user of that assumption.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Final

import msgspec

from agent.manifests.validation.error_messages import ManifestNote
from agent.model.kubernetes import Meta, Pod
from agent.model.volumes import PersistentVolumeClaim, StorageClass

_EBS_DRIVER: Final = "ebs.csi.aws.com"
_ASSUMPTION: Final = "the plan assumes that each pod gets a new EBS volume in its own zone"

# The two special values of ``PersistentVolumeClaim.storage_class``: storageClassName is omitted, or it is "".
_DEFAULT_CLASS: Final = None
_NO_CLASS: Final = ""


class AssumedStorage(msgspec.Struct, frozen=True):
    """The PVCs and StorageClasses that a plan assumes in addition to those in the files, with notes on them."""

    claims: tuple[PersistentVolumeClaim, ...] = ()
    classes: tuple[StorageClass, ...] = ()
    notes: tuple[ManifestNote, ...] = ()


def assumed_storage(
    pods: Iterable[Pod], claims: Iterable[PersistentVolumeClaim], storage_classes: Iterable[StorageClass]
) -> AssumedStorage:
    """Return stand-ins for the PVCs and StorageClasses that the pods need and the files lack."""
    available_classes = _available_class_names(storage_classes)
    needed_keys = _needed_claim_keys(pods)
    claims_by_key = {(claim.meta.namespace, claim.meta.name): claim for claim in claims}

    missing_keys = sorted(needed_keys - claims_by_key.keys())
    assumed_claims = tuple(PersistentVolumeClaim(Meta(name, namespace)) for namespace, name in missing_keys)

    unbound_claims = (claim for key, claim in claims_by_key.items() if key in needed_keys and not claim.volume)
    missing_classes = {claim.storage_class for claim in unbound_claims} - available_classes
    classes_to_assume = set(missing_classes)
    # An assumed PVC uses the default class. That needs no note of its own, because the PVC has one.
    if assumed_claims and _DEFAULT_CLASS not in available_classes:
        classes_to_assume.add(_DEFAULT_CLASS)

    assumed_classes = tuple(_ebs_class(name) for name in sorted(classes_to_assume, key=str))
    return AssumedStorage(assumed_claims, assumed_classes, tuple(_notes(assumed_claims, missing_classes)))


def _needed_claim_keys(pods: Iterable[Pod]) -> set[tuple[str, str]]:
    """Return the namespace and name of each PVC that a pod without a node uses."""
    keys: set[tuple[str, str]] = set()
    for pod in pods:
        # A pod that has a node has its volumes already, and their location cannot be guessed.
        if pod.node_name is None:
            keys.update((pod.meta.namespace, name) for name in pod.claims)
    return keys


def _available_class_names(storage_classes: Iterable[StorageClass]) -> set[str | None]:
    """Return the values of a PVC's ``storage_class`` for which no StorageClass has to be assumed."""
    class_names: set[str | None] = {_NO_CLASS}
    for storage_class in storage_classes:
        class_names.add(storage_class.meta.name)
        if storage_class.is_default:
            class_names.add(_DEFAULT_CLASS)
    return class_names


def _ebs_class(name: str | None) -> StorageClass:
    """Return a StorageClass for EBS with the binding mode WaitForFirstConsumer."""
    # The default class gets the name "None". That is not a valid name in a cluster, so it collides with no other.
    return StorageClass(Meta(str(name)), _EBS_DRIVER, late=True, is_default=name is _DEFAULT_CLASS)


def _notes(
    assumed_claims: Iterable[PersistentVolumeClaim], missing_classes: Collection[str | None]
) -> Iterator[ManifestNote]:
    def note(kind: str, name: str, problem: str) -> ManifestNote:
        return ManifestNote(source="", kind=kind, name=name, path="", message=f"{problem}; {_ASSUMPTION}")

    for claim in assumed_claims:
        yield note("PersistentVolumeClaim", claim.meta.name, "not in the files")
    for class_name in sorted(name for name in missing_classes if name):
        yield note("StorageClass", class_name, "not in the files")
    if _DEFAULT_CLASS in missing_classes:
        yield note("StorageClass", "", "none in the files is the default")
