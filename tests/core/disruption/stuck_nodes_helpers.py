"""Helpers that test_stuck_nodes.py shares with other tests."""

from typing import Any

from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.scheduling_constraints import Requirement
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim, StorageClass
from tests.build import meta
from tests.core.disruption.rules_disruption_helpers import own, running

HOUR = 3600


def full(name: str, **fields: Any) -> Pod:
    """A pod that takes a whole node."""
    return running(name, cpu="1900m", memory="6Gi", **fields)


def with_local_volume(number: int, is_disposable: bool = False, **fields: Any) -> dict[str, Any]:
    """A node with a pod whose volume is a disk of it, and all that belongs to the volume."""
    there = own(number, full("es-0", claims=("data",)), **fields)
    place = ((Requirement(names.HOSTNAME, "In", (there.node.name,)),),)
    return {
        "node": there,
        "volumes": (PersistentVolume(meta("disk"), terms=place, storage_class="local", claim="default/data"),),
        "volume_claims": (
            PersistentVolumeClaim(
                meta("data", namespace="default"), "disk", "local", phase="Bound", is_disposable=is_disposable
            ),
        ),
        "storage_classes": (StorageClass(meta("local"), "kubernetes.io/no-provisioner", late=True),),
    }
