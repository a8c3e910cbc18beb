"""The rules of EBS for the disks of a launch."""

from typing import Any, Final

from agent.sim.aws.query_protocol import Form, numbered

Refused = tuple[str, str]

_OWN_SNAPSHOT_GIB: Final = 8
"""The size of a snapshot that a mapping names itself."""
_DEFAULT_TYPE: Final = "gp2"
"""The volume type that EC2 uses if a mapping names none."""
_SIZES: Final = {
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
_IOPS: Final = {
    "gp3": (3000, 80_000, 500),
    "gp3a": (1000, 80_000, 500),
    "io1": (100, 64_000, 50),
    "io2": (100, 256_000, 1000),
    "io2a": (100, 256_000, 1000),
}
"""By volume type: the minimum IOPS, the maximum IOPS, and the maximum IOPS per GiB."""
_THROUGHPUT: Final = (125, 2000)
_IOPS_PER_MIB: Final = 4


def refusal(form: Form, image: Any) -> Refused | None:  # noqa: ANN401 - moto's own
    """Return EC2's error code and message if a RunInstances request has an invalid disk, else None."""
    devices = [m.get("DeviceName", "") for m in numbered(form, "BlockDeviceMapping")]
    if len(set(devices)) < len(devices):
        return "InvalidBlockDeviceMapping", "The block device mapping has a device name twice"
    for mapping in numbered(form, "BlockDeviceMapping"):
        is_root = mapping.get("DeviceName") == image.root_device_name
        if "Ebs.VolumeInitializationRate" in mapping and not is_root and "Ebs.SnapshotId" not in mapping:
            return "InvalidParameterCombination", "VolumeInitializationRate is only for volumes made from snapshots"
        snapshot_gib = _snapshot_gib(image, mapping.get("DeviceName", ""))
        refused = _size_error(mapping, snapshot_gib) or _performance_error(mapping) or _kms_key_error(mapping)
        if refused is not None:
            return refused
    return None


def with_root(form: Form, image: Any) -> Form:  # noqa: ANN401 - moto's own
    """Return the RunInstances request with the image's root disk added, if it maps only other disks."""
    mappings = list(numbered(form, "BlockDeviceMapping"))
    if not mappings or any(mapping.get("DeviceName") == image.root_device_name for mapping in mappings):
        return form
    own = f"BlockDeviceMapping.{len(mappings) + 1}"
    return form | {
        f"{own}.DeviceName": image.root_device_name,
        f"{own}.Ebs.VolumeSize": str(_snapshot_gib(image, image.root_device_name)),
        f"{own}.Ebs.DeleteOnTermination": "true",
    }


def _snapshot_gib(image: Any, device: str) -> int:  # noqa: ANN401 - moto's own
    """Return the size that DescribeImages reports for this device of the image, or 0 if it has no such device."""
    for mapping in image.block_device_mappings:
        if mapping["DeviceName"] == device:
            return int(mapping["Ebs"]["VolumeSize"])
    return 0


def _size_error(mapping: Form, snapshot_gib: int) -> Refused | None:
    """Return EC2's error code and message if a disk's size is missing or out of range, else None."""
    kind, stated = mapping.get("Ebs.VolumeType", _DEFAULT_TYPE), mapping.get("Ebs.VolumeSize")
    if stated is None:
        if "Ebs.SnapshotId" in mapping:
            return None
        return "MissingParameter", "The request must contain the parameter size or snapshotId"
    size, (least, most) = int(stated), _SIZES[kind]
    if "Ebs.SnapshotId" not in mapping and size < snapshot_gib:
        message = f"Volume of size {size}GB is smaller than snapshot 'snap-0', expect size >= {snapshot_gib}GB"
        return "InvalidBlockDeviceMapping", message
    if not least <= size <= most:
        return "InvalidParameterValue", f"Volume of {size}GiB is invalid; must be between {least}GiB and {most}GiB."
    return None


def _performance_error(mapping: Form) -> Refused | None:
    """Return EC2's error code and message if a disk's IOPS or throughput do not suit its type and size, else None."""
    kind, iops = mapping.get("Ebs.VolumeType", _DEFAULT_TYPE), int(mapping.get("Ebs.Iops", "0"))
    throughput = int(mapping.get("Ebs.Throughput", "0"))
    if (iops and kind not in _IOPS) or (throughput and kind not in {"gp3", "gp3a"}):
        parameter = "iops" if iops and kind not in _IOPS else "throughput"
        return "InvalidParameterCombination", f"The parameter {parameter} is not supported for {kind} volumes."
    if not iops and kind in {"io1", "io2", "io2a"}:
        return "MissingParameter", f"The parameter iops must be specified for {kind} volumes."
    if iops:
        least, most, per_gib = _IOPS[kind]
        most = min(most, max(least, per_gib * int(mapping.get("Ebs.VolumeSize", _OWN_SNAPSHOT_GIB))))
        if not least <= iops <= most:
            return "InvalidParameterValue", f"Volume iops of {iops} is not between {least} and {most}."
    if throughput:
        least, most = _THROUGHPUT
        if not least <= throughput <= min(most, max(iops, 3000) // _IOPS_PER_MIB):
            return (
                "InvalidParameterValue",
                f"Volume throughput of {throughput}MiB/s is out of range or too high for its iops.",
            )
    return None


def _kms_key_error(mapping: Form) -> Refused | None:
    if "Ebs.KmsKeyId" in mapping and mapping.get("Ebs.Encrypted") != "true":
        return "InvalidParameterDependency", "The parameter KmsKeyId requires the parameter Encrypted to be set."
    return None
