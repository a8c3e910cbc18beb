"""Assumes the storage that pods need and the files lack."""

from collections.abc import Iterable
from typing import Final

import msgspec

from agent.manifests.validation.error_messages import ManifestNote
from agent.model.kubernetes import Meta, Pod
from agent.model.volumes import PersistentVolumeClaim, StorageClass

_EBS: Final = "ebs.csi.aws.com"
_PLACE: Final = "new EBS volumes in the zones of their pods are assumed"


class AssumedStorage(msgspec.Struct, frozen=True):
    """The claims and StorageClasses that a plan assumes in addition to those in the files, with notes on them."""

    claims: tuple[PersistentVolumeClaim, ...] = ()
    classes: tuple[StorageClass, ...] = ()
    notes: tuple[ManifestNote, ...] = ()


def assumed_storage(
    pods: Iterable[Pod], claims: Iterable[PersistentVolumeClaim], classes: Iterable[StorageClass]
) -> AssumedStorage:
    """Return stand-ins for the volume claims and StorageClasses that are needed by pods but missing from the files.

    The stand-ins describe new EBS volumes. Pods that already have a node are skipped, because the location of their
    volumes cannot be guessed.
    """
    given, used = tuple(classes), {(p.meta.namespace, name) for p in pods if p.node_name is None for name in p.claims}
    known = {(c.meta.namespace, c.meta.name): c for c in claims}
    made = tuple(PersistentVolumeClaim(Meta(name, namespace)) for namespace, name in sorted(used - known.keys()))
    there = {"", *(c.meta.name for c in given), *(None for c in given if c.is_default)}
    asked = {claim.storage_class for key, claim in known.items() if key in used and not claim.volume} - there
    unmade = asked | ({None} - there if made else set())
    return AssumedStorage(
        made,
        # The default class becomes "None", which is not a valid name in a cluster.
        tuple(
            StorageClass(Meta(str(name)), _EBS, late=True, is_default=name is None) for name in sorted(unmade, key=str)
        ),
        (
            *(ManifestNote("", "PersistentVolumeClaim", c.meta.name, "", f"not in the files; {_PLACE}") for c in made),
            *(
                ManifestNote("", "StorageClass", name, "", f"not in the files; {_PLACE}")
                for name in sorted(filter(None, asked))
            ),
            *(
                ManifestNote("", "StorageClass", "", "", f"none in the files is the default; {_PLACE}")
                for _ in asked & {None}
            ),
        ),
    )
