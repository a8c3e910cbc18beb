"""Makes sure that the nodes of an imported EC2NodeClass have enough disk space for container images.

An import copies the disk sizes of the existing workers. But one new node may take the pods of several workers, and then
needs the images of all of them. So a small disk is enlarged.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from agent.manifests.userdata_checks.ami_families import BY_NAME
from agent.model.quantity import QuantityError, parse_amount

MIN_IMAGE_DISK_GIB: Final = 40
"""containerd stores each image both packed and unpacked, so a few dozen typical ones fill 20 GiB."""
_BYTES_PER_GIB: Final = 1024**3


def with_min_image_disk(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a class's spec in which the disk for container images has at least ``MIN_IMAGE_DISK_GIB``."""
    disks = spec.get("blockDeviceMappings") or ()
    if not disks:
        return dict(spec)
    # This relies on ``worker_import.own_disks``, which lists the root disk first.
    image_device = _data_device(spec) or disks[0].get("deviceName")
    new_disks = [_enlarge(disk) if disk.get("deviceName") == image_device else disk for disk in disks]
    return {**spec, "blockDeviceMappings": new_disks}


def _data_device(spec: Mapping[str, Any]) -> str:
    """Return the device on which the class's operating system stores images, or "" if that is the root disk."""
    terms = spec.get("amiSelectorTerms") or ()
    aliases = {term.get("alias", "").partition("@")[0] for term in terms} - {""}  # as in bottlerocket@latest
    for family in BY_NAME.values():
        if family.name == spec.get("amiFamily") or family.alias in aliases:
            return family.data_device
    return ""


def _enlarge(disk: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the block device mapping with the minimum size, or unchanged if it is large enough."""
    ebs = disk.get("ebs") or {}
    with suppress(QuantityError):  # a class from the cluster may have no size, or an invalid one
        if parse_amount(str(ebs.get("volumeSize"))) < MIN_IMAGE_DISK_GIB * _BYTES_PER_GIB:
            return {**disk, "ebs": {**ebs, "volumeSize": f"{MIN_IMAGE_DISK_GIB}Gi"}}
    return disk
