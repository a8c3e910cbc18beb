"""Gives an imported class a disk with room for the images of several workers, whose pods one new node may take."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from agent.manifests.userdata_checks.ami_families import BY_NAME
from agent.model.quantity import QuantityError, parse_amount

LEAST_DISK_GIB: Final = 40
"""containerd keeps each image packed and unpacked, so a few dozen usual ones fill 20 GiB."""


def with_room_for_images(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return a class's spec in which the disk that holds the images has at least ``LEAST_DISK_GIB``.

    That is the first disk, which an import makes the root disk, unless the class's system keeps them on another.
    """
    disks = spec.get("blockDeviceMappings") or ()
    if not disks:
        return dict(spec)
    aliases = {term.get("alias", "").partition("@")[0] for term in spec.get("amiSelectorTerms") or ()}
    families = (one for one in BY_NAME.values() if one.name == spec.get("amiFamily") or one.alias in aliases - {""})
    device = next((one.data_device for one in families), "") or disks[0].get("deviceName")
    return {
        **spec,
        "blockDeviceMappings": [_enlarged(one) if one.get("deviceName") == device else one for one in disks],
    }


def _enlarged(disk: Mapping[str, Any]) -> Mapping[str, Any]:
    ebs = disk.get("ebs") or {}
    with suppress(QuantityError):  # a stored class may have no size, or a faulty one
        if parse_amount(str(ebs.get("volumeSize"))) < LEAST_DISK_GIB << 30:
            return {**disk, "ebs": {**ebs, "volumeSize": f"{LEAST_DISK_GIB}Gi"}}
    return disk
