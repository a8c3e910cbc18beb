"""Rejects the EBS volumes that EC2 would not create for a launch. Moto accepts any size, IOPS and throughput.

A *mapping* is one item of RunInstances' ``BlockDeviceMapping``, with keys such as ``DeviceName`` and ``Ebs.Iops``.
The limits are from the EC2 API reference (EbsBlockDevice) and the EBS user guide ("Amazon EBS volume types").
"""

from typing import Final, NamedTuple

from agent.sim.aws.moto_backends import MotoObject
from agent.sim.aws.query_protocol import Form, Rejection, list_items


class _IopsLimits(NamedTuple):
    minimum: int
    maximum: int
    maximum_per_gib: int


_DEFAULT_VOLUME_TYPE: Final = "gp2"
"""The volume type that EC2 uses if a mapping names none."""
_ASSUMED_SNAPSHOT_GIB: Final = 8
"""The size of a volume whose mapping has a snapshot ID instead of a size. The snapshot is not looked up."""
_SIZE_RANGE_GIB: Final = {
    "gp2": (1, 16_384),
    "gp3": (1, 65_536),
    "gp3a": (1, 65_536),
    "io1": (4, 16_384),
    "io2": (4, 65_536),
    "io2a": (4, 65_536),
    "sc1": (125, 16_384),
    "st1": (125, 16_384),
    "standard": (1, 1024),
}
"""The minimum and maximum. This must have every volume type that ``request_validation`` accepts."""
_IOPS_LIMITS: Final = {
    "gp3": _IopsLimits(3000, 80_000, 500),
    "gp3a": _IopsLimits(1000, 80_000, 500),
    "io1": _IopsLimits(100, 64_000, 50),
    "io2": _IopsLimits(100, 256_000, 1000),
    "io2a": _IopsLimits(100, 256_000, 1000),
}
"""The other volume types do not accept the parameter."""
_TYPES_THAT_REQUIRE_IOPS: Final = {"io1", "io2", "io2a"}

_TYPES_WITH_THROUGHPUT: Final = {"gp3", "gp3a"}
_MIN_THROUGHPUT_MIBPS: Final = 125
_MAX_THROUGHPUT_MIBPS: Final = 2000
_IOPS_PER_MIBPS: Final = 4
"""Each MiB/s of throughput requires this many IOPS."""
_BASELINE_IOPS: Final = 3000
"""What a gp3 volume has if it requests no IOPS."""


def check_block_devices(form: Form, image: MotoObject) -> Rejection | None:
    """Return EC2's error if a RunInstances request has an invalid volume, else None."""
    mappings = list(list_items(form, "BlockDeviceMapping"))
    devices = [mapping.get("DeviceName", "") for mapping in mappings]
    if len(set(devices)) < len(devices):
        return "InvalidBlockDeviceMapping", "The block device mapping has a device name twice"

    for mapping in mappings:
        # The root volume is made from the image's snapshot.
        is_from_snapshot = mapping.get("DeviceName") == image.root_device_name or "Ebs.SnapshotId" in mapping
        if "Ebs.VolumeInitializationRate" in mapping and not is_from_snapshot:
            return "InvalidParameterCombination", "VolumeInitializationRate is only for volumes made from snapshots"
        snapshot_gib = _image_snapshot_gib(image, mapping.get("DeviceName", ""))
        rejection = _check_size(mapping, snapshot_gib) or _check_performance(mapping) or _check_kms_key(mapping)
        if rejection is not None:
            return rejection
    return None


def with_root_volume(form: Form, image: MotoObject) -> Form:
    """Return the RunInstances request with the image's root volume added, if it maps only other volumes.

    EC2 always creates the root volume, but moto does so only for a request without any mappings.
    """
    mappings = list(list_items(form, "BlockDeviceMapping"))
    if not mappings or any(mapping.get("DeviceName") == image.root_device_name for mapping in mappings):
        return form
    prefix = f"BlockDeviceMapping.{len(mappings) + 1}"
    return form | {
        f"{prefix}.DeviceName": image.root_device_name,
        f"{prefix}.Ebs.VolumeSize": str(_image_snapshot_gib(image, image.root_device_name)),
        f"{prefix}.Ebs.DeleteOnTermination": "true",
    }


def _image_snapshot_gib(image: MotoObject, device: str) -> int:
    """Return the size that DescribeImages reports for this device of the image, or 0 if it has no such device."""
    for mapping in image.block_device_mappings:
        if mapping["DeviceName"] == device:
            return int(mapping["Ebs"]["VolumeSize"])
    return 0


def _check_size(mapping: Form, image_snapshot_gib: int) -> Rejection | None:
    has_own_snapshot = "Ebs.SnapshotId" in mapping
    if "Ebs.VolumeSize" not in mapping:
        if has_own_snapshot:
            return None
        return "MissingParameter", "The request must contain the parameter size or snapshotId"

    size = int(mapping["Ebs.VolumeSize"])
    minimum, maximum = _SIZE_RANGE_GIB[mapping.get("Ebs.VolumeType", _DEFAULT_VOLUME_TYPE)]
    if not has_own_snapshot and size < image_snapshot_gib:
        message = f"Volume of size {size}GB is smaller than snapshot 'snap-0', expect size >= {image_snapshot_gib}GB"
        return "InvalidBlockDeviceMapping", message
    if not minimum <= size <= maximum:
        message = f"Volume of {size}GiB is invalid; must be between {minimum}GiB and {maximum}GiB."
        return "InvalidParameterValue", message
    return None


def _check_performance(mapping: Form) -> Rejection | None:
    """Return EC2's error if the IOPS or the throughput do not suit the volume's type and size, else None."""
    volume_type = mapping.get("Ebs.VolumeType", _DEFAULT_VOLUME_TYPE)
    # For both, 0 means that none was requested.
    iops = int(mapping.get("Ebs.Iops", "0"))
    throughput = int(mapping.get("Ebs.Throughput", "0"))

    if iops and volume_type not in _IOPS_LIMITS:
        return _unsupported("iops", volume_type)
    if throughput and volume_type not in _TYPES_WITH_THROUGHPUT:
        return _unsupported("throughput", volume_type)
    if not iops and volume_type in _TYPES_THAT_REQUIRE_IOPS:
        return "MissingParameter", f"The parameter iops must be specified for {volume_type} volumes."

    if iops:
        limits = _IOPS_LIMITS[volume_type]
        size_gib = int(mapping.get("Ebs.VolumeSize", _ASSUMED_SNAPSHOT_GIB))
        # Even the smallest volume may have its type's minimum. For gp3, 4 GiB allow 3,000 IOPS, and 20 GiB 10,000.
        max_iops = min(limits.maximum, max(limits.minimum, limits.maximum_per_gib * size_gib))
        if not limits.minimum <= iops <= max_iops:
            return "InvalidParameterValue", f"Volume iops of {iops} is not between {limits.minimum} and {max_iops}."
    if throughput:
        max_throughput = min(_MAX_THROUGHPUT_MIBPS, max(iops, _BASELINE_IOPS) // _IOPS_PER_MIBPS)
        if not _MIN_THROUGHPUT_MIBPS <= throughput <= max_throughput:
            message = f"Volume throughput of {throughput}MiB/s is out of range or too high for its iops."
            return "InvalidParameterValue", message
    return None


def _unsupported(parameter: str, volume_type: str) -> Rejection:
    return "InvalidParameterCombination", f"The parameter {parameter} is not supported for {volume_type} volumes."


def _check_kms_key(mapping: Form) -> Rejection | None:
    if "Ebs.KmsKeyId" in mapping and mapping.get("Ebs.Encrypted") != "true":
        return "InvalidParameterDependency", "The parameter KmsKeyId requires the parameter Encrypted to be set."
    return None
