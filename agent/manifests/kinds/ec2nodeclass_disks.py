"""Predicts the disks of an EC2NodeClass's instances, before any is launched.

Planning needs two numbers. The size of the *kubelet's disk*, which has the kubelet's directory, determines a node's
ephemeral-storage. The number of EBS volumes counts against the instance's limit of attachments.

The kubelet's disk is usually the root disk, but Bottlerocket has a separate data disk. Its size comes from the class's
``blockDeviceMappings``, or else from the defaults of the AMI family. A mapping adds a disk, unless the image has one
with the same device name, which it then overrides.
"""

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


def min_root_disk_gib(spec: EC2NodeClassSpec) -> int:
    """Return the minimum size of the root disk, or 0 if there is none.

    Only a class without ``blockDeviceMappings`` has a minimum, and only if its root disk is the kubelet's disk.
    """
    has_separate_kubelet_disk = bool(BY_NAME[spec.family].data_device)
    if spec.block_device_mappings or has_separate_kubelet_disk:
        return 0
    return DEFAULT_DISK_GIB


def count_ebs_volumes(spec: EC2NodeClassSpec) -> int:
    """Return the number of EBS volumes that an instance starts with: the image's own and those that the class adds."""
    mapped_devices = {mapping.device_name for mapping in spec.block_device_mappings if mapping.ebs is not None}
    devices = kubelet_devices(spec)
    is_root_device_unknown = len(devices) > 1
    if is_root_device_unknown:
        # The image has one root disk, under one of the usual names. A mapping with such a name is taken to be that one.
        unmapped_root_disks = 1 if mapped_devices.isdisjoint(devices) else 0
        return len(mapped_devices) + unmapped_root_disks
    image_devices = {*devices, BY_NAME[spec.family].root_device}
    return len(mapped_devices | image_devices)


def kubelet_devices(spec: EC2NodeClassSpec) -> tuple[str, ...]:
    """Return the possible device names of the kubelet's disk.

    That is one name if the AMI family determines it. Otherwise, as for Custom, it is the usual names of a root disk.
    """
    family = BY_NAME[spec.family]
    if not family.root_device:
        return USUAL_ROOT_DEVICES
    return (family.data_device or family.root_device,)


def snapshot_gib(image: Image, device: str) -> int:
    """Return the size of the image's snapshot for this device, or 0 if it has none or the size is unknown."""
    if device == image.root_device:
        return image.root_gib
    data_gib_by_device = dict(zip(image.data_devices, image.data_gib, strict=True))
    return data_gib_by_device.get(device, 0)


def root_volume_bytes(spec: EC2NodeClassSpec, images: Sequence[Image] = ()) -> int:
    """Return the size of the file system on the kubelet's disk, even if that is not the root disk; 0 if unknown.

    Other disks do not count, because pods do not write to them. ``images`` are the class's AMIs, if they are known.
    """
    family = BY_NAME[spec.family]
    mapping = _kubelet_disk_mapping(spec)
    disk_bytes = _volume_bytes(mapping)
    if not disk_bytes:
        disk_bytes = max(family.disk_gib, min_root_disk_gib(spec)) * _GIB

    # EC2 rejects a disk that is smaller than its snapshot. ``aws.launch_templates`` therefore enlarges the disk to the
    # largest snapshot among the images, and this must agree.
    devices = kubelet_devices(spec) if mapping is None else (mapping.device_name or "",)
    for device in devices:
        snapshot_sizes = [snapshot_gib(image, device) for image in images]
        # Planning has one size for the whole class, so it relies only on a snapshot that every image has.
        if snapshot_sizes and all(snapshot_sizes) and not _has_own_snapshot(spec, device):
            disk_bytes = max(disk_bytes, max(snapshot_sizes) * _GIB)

    # Other partitions take some of the disk, and the file system's metadata takes a share of the rest.
    partition_bytes = max(0, disk_bytes - family.system_gib * _GIB)
    return partition_bytes * (100 - FILE_SYSTEM_PERCENT) // 100


def _kubelet_disk_mapping(spec: EC2NodeClassSpec) -> BlockDeviceMapping | None:
    """Return the mapping that sets the size of the kubelet's disk, or None. ``rootVolume`` wins over a device name."""
    sized_mappings = [
        mapping for mapping in spec.block_device_mappings if mapping.ebs is not None and mapping.ebs.volume_size
    ]
    for mapping in sized_mappings:
        if mapping.root_volume:
            return mapping
    devices = kubelet_devices(spec)
    for mapping in sized_mappings:
        if mapping.device_name in devices:
            return mapping
    return None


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
