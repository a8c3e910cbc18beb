"""A class's disks: how many there are, which one holds the kubelet's directory, and how large that one is."""

from collections.abc import Sequence
from typing import Final

from agent.manifests.kinds.ec2nodeclass import EC2NodeClassSpec
from agent.manifests.kinds.ec2nodeclass_hardware import USUAL_ROOT_DEVICES, BlockDeviceMapping
from agent.manifests.userdata_checks.ami_families import BY_NAME
from agent.model.ec2 import FILE_SYSTEM_PERCENT, Image
from agent.model.quantity import QuantityError, parse_amount

_GIB: Final = 1 << 30
DEFAULT_DISK_GIB: Final = 20
"""The size of Karpenter's default disks (karpenter.sh/docs/concepts/nodeclasses, "spec.blockDeviceMappings")."""


def least_root_gib(spec: EC2NodeClassSpec) -> int:
    """Return the size to which a smaller root disk of the class's images is enlarged, or 0 if it stays as it is.

    It stays if the class maps disks, or if the kubelet's directory is on another disk.
    """
    return 0 if spec.block_device_mappings or BY_NAME[spec.family].data_device else DEFAULT_DISK_GIB


def volumes(spec: EC2NodeClassSpec) -> int:
    """Return the number of EBS volumes that an instance starts with: the image's own and those that the class adds."""
    mapped = {m.device_name for m in spec.block_device_mappings if m.ebs is not None}
    devices = kubelet_devices(spec)
    if len(devices) > 1:  # an unknown image has one of the usual devices
        return len(mapped) + mapped.isdisjoint(devices)
    return len(mapped | {*devices, BY_NAME[spec.family].root_device})


def kubelet_devices(spec: EC2NodeClassSpec) -> tuple[str, ...]:
    """Return the possible device names of the disk that holds the kubelet's directory.

    That is one name if the AMI family determines it. Otherwise it is the usual names of a root disk.
    """
    family = BY_NAME[spec.family]
    return (family.data_device or family.root_device,) if family.root_device else USUAL_ROOT_DEVICES


def snapshot_gib(image: Image, device: str) -> int:
    """Return the size of the image's snapshot for this device, or 0 if it has none or the size is unknown."""
    if device == image.root_device:
        return image.root_gib
    data_gib_by_device = dict(zip(image.data_devices, image.data_gib, strict=True))
    return data_gib_by_device.get(device, 0)


def root_volume_bytes(spec: EC2NodeClassSpec, images: Sequence[Image] = ()) -> int:
    """Return the size of the file system that holds the kubelet's directory, or 0 if it depends on the image.

    That file system is on the disk marked ``rootVolume``, else on the AMI family's default disk. Other disks do not
    count, because pods do not write to them. As in the launch template, the disk is at least as large as the snapshots
    of the class's ``images``.
    """
    mapped = [m for m in spec.block_device_mappings if m.ebs is not None and m.ebs.volume_size]
    devices = kubelet_devices(spec)
    marked = next((m for m in mapped if m.root_volume), None)
    chosen = marked or next((m for m in mapped if m.device_name in devices), None)
    family = BY_NAME[spec.family]
    size = _volume_bytes(chosen) or max(family.disk_gib, least_root_gib(spec)) * _GIB
    if chosen is not None:
        devices = (chosen.device_name or "",)
    for device in devices:
        snapshot_sizes = [snapshot_gib(image, device) for image in images]
        # Planning has one size for the whole class, so it relies only on a snapshot that every image has.
        if snapshot_sizes and all(snapshot_sizes) and not _has_own_snapshot(spec, device):
            size = max(size, max(snapshot_sizes) * _GIB)
    return max(0, size - family.system_gib * _GIB) * (100 - FILE_SYSTEM_PERCENT) // 100


def _has_own_snapshot(spec: EC2NodeClassSpec, device: str) -> bool:
    """Return whether the class maps this device to a snapshot, which then replaces the image's."""
    for mapping in spec.block_device_mappings:
        if mapping.device_name == device and mapping.ebs is not None and mapping.ebs.snapshot_id:
            return True
    return False


def _volume_bytes(mapping: BlockDeviceMapping | None) -> int:
    """Return the size of a mapped volume in bytes, or 0 if it is not given or not readable."""
    if mapping is None or mapping.ebs is None or mapping.ebs.volume_size is None:
        return 0
    try:
        return parse_amount(mapping.ebs.volume_size)
    except QuantityError:
        return 0
