"""The models of an EC2NodeClass's disks, network interfaces, metadata service and processor options.

The docstrings of the models and their fields are published in the CRD and the manual. After a change, run
`make generate`. ``RULES`` are checks across several fields: ``is_valid`` in Python for Joinery, and ``cel``, where
there is one, for the API server.
"""

from typing import Annotated, Final, Literal, get_args

from pydantic import Field

from agent.manifests.kinds.volume_types import VolumeType
from agent.manifests.validation.aws_names import resource_id
from agent.manifests.validation.base_models import CrossFieldRule, SpecModel
from agent.manifests.validation.string_formats import Between, Boolean, Integer, Matching, NonEmpty

VOLUME_LIMITS: Final = {"Gi": 65536, "G": 70368, "Ti": 64, "T": 70}
"""The largest volume that EC2 has, 64 TiB, in each unit that Karpenter's schema allows."""

# EC2's service model says only in prose which volume types take which field. A test compares it with these lists.
NEED_IOPS: Final = tuple(name for name in get_args(VolumeType) if name.startswith("io"))
"""The volume types that require ``iops``."""
TAKE_THROUGHPUT: Final = tuple(name for name in get_args(VolumeType) if name.startswith("gp") and name != "gp2")
"""The volume types that accept ``throughput``."""
TAKE_IOPS: Final = (*TAKE_THROUGHPUT, *NEED_IOPS)
"""The volume types that accept ``iops``."""


def integer_range_pattern(limit: int) -> str:
    """Return a regular expression that matches the integers from 1 to ``limit``, without leading zeroes.

    For 64, that is ``([1-9][0-9]{0,0}|[1-5][0-9]{1}|6[0-3]|64)``: 1 to 9, 10 to 59, 60 to 63, and 64 itself.
    A CRD can bound a string such as 40Gi this way.
    """
    digits = str(limit)
    alternatives = []
    if len(digits) > 1:
        alternatives.append(f"[1-9][0-9]{{0,{len(digits) - 2}}}")  # numbers with fewer digits

    # Numbers of the same length: they begin like the limit, have a smaller digit at one position, and then any digits.
    for position, digit in enumerate(digits):
        lowest_digit = 1 if position == 0 else 0
        if int(digit) > lowest_digit:
            remaining_length = len(digits) - position - 1
            any_digits = f"[0-9]{{{remaining_length}}}" if remaining_length else ""
            alternatives.append(f"{digits[:position]}[{lowest_digit}-{int(digit) - 1}]{any_digits}")

    alternatives.append(digits)
    return f"({'|'.join(alternatives)})"


_VOLUME_SIZE_PATTERN: Final = "|".join(f"{integer_range_pattern(limit)}{unit}" for unit, limit in VOLUME_LIMITS.items())
_VOLUME_SIZE_RANGES: Final = ", ".join(f"1..{limit}{unit}" for unit, limit in VOLUME_LIMITS.items())
_VOLUME_SIZE_NOUN: Final = f"a volume size such as 40Gi ({_VOLUME_SIZE_RANGES})"
USUAL_ROOT_DEVICES: Final = ("/dev/sda1", "/dev/xvda")
"""The usual device names of an image's first disk."""


class Ebs(SpecModel):
    """An EBS volume. The ranges of iops and throughput depend on the type and are EC2's to check."""

    delete_on_termination: Boolean | None = None
    """Whether to delete the volume with its instance. Unset: yes. While the node has data, the volume is retained."""
    encrypted: Boolean | None = None
    """Whether to encrypt the volume. Unset: it is encrypted. With false, the image and the account's default decide."""
    iops: Annotated[Integer, Between(1)] | None = Field(None, json_schema_extra={"format": "int64"})
    """I/O operations per second: gp3 3000..80000, gp3a 1000..80000, io1 100..64000, io2 and io2a 100..256000."""
    kms_key_id: NonEmpty | None = Field(None, alias="kmsKeyID")
    """KMS key (id, alias or ARN) to encrypt with. Unset: the account's key for EBS."""
    snapshot_id: Annotated[str, resource_id("snap", "a snapshot")] | None = Field(None, alias="snapshotID")
    """Snapshot that the volume starts from."""
    throughput: Annotated[Integer, Between(1)] | None = Field(None, json_schema_extra={"format": "int64"})
    """MiB per second, gp3 and gp3a only: 125..2000."""
    volume_initialization_rate: Annotated[Integer, Between(100, 300)] | None = Field(
        None, json_schema_extra={"format": "int32"}
    )
    """MiB per second at which EBS fetches the volume's snapshot, for a fee. For the root disk, that is the image."""
    volume_size: Annotated[str, Matching(_VOLUME_SIZE_PATTERN, _VOLUME_SIZE_NOUN, unit="Gi")] | None = None
    """Size with its unit: Gi, G, Ti or T. It is rounded up to GiB."""
    volume_type: VolumeType | None = None
    """EBS volume type. Unset: the account's default."""

    RULES = (
        CrossFieldRule(
            "needs snapshotID or volumeSize",
            is_valid=lambda ebs: ebs.snapshot_id is not None or ebs.volume_size is not None,
            reads=("snapshotID", "volumeSize"),
            cel="has(self.snapshotID) || has(self.volumeSize)",
        ),
        CrossFieldRule(
            f"{', '.join(NEED_IOPS[:-1])} and {NEED_IOPS[-1]} need iops",
            is_valid=lambda ebs: ebs.volume_type not in NEED_IOPS or ebs.iops is not None,
            reads=("volumeType", "iops"),
            at="iops",
        ),
    )


def _has_snapshot_to_initialize(disk: BlockDeviceMapping) -> bool:
    """Return False if the disk sets volumeInitializationRate, but is not created from a snapshot."""
    if disk.ebs is None or disk.ebs.volume_initialization_rate is None:
        return True
    is_root_disk = disk.root_volume or disk.device_name in USUAL_ROOT_DEVICES  # its snapshot is the image's
    return is_root_disk or disk.ebs.snapshot_id is not None


class BlockDeviceMapping(SpecModel):
    """A disk of the instance."""

    device_name: NonEmpty | None = None
    """Device name, such as /dev/sda1 (Ubuntu, RHEL) or /dev/xvda (Debian, Amazon Linux, Flatcar, Bottlerocket)."""
    ebs: Ebs | None = None
    """The device's EBS volume."""
    root_volume: Boolean = False
    """Marks the disk that contains the kubelet's directory and therefore determines ephemeral-storage."""

    RULES = (
        CrossFieldRule(
            "volumeInitializationRate needs snapshotID, except on the root disk",
            is_valid=_has_snapshot_to_initialize,
            reads=("deviceName", "ebs", "rootVolume"),
            at="ebs",
            cel="!has(self.ebs) || !has(self.ebs.volumeInitializationRate) || has(self.ebs.snapshotID) || "
            "(has(self.rootVolume) && self.rootVolume) || "
            f"(has(self.deviceName) && self.deviceName in {list(USUAL_ROOT_DEVICES)})",
        ),
    )


class MetadataOptions(SpecModel):
    """The instance's metadata service (IMDS)."""

    http_endpoint: Literal["enabled", "disabled"] = "enabled"
    """Whether it is enabled. A node needs it to read its join token."""
    http_protocol_ipv6: Literal["enabled", "disabled"] = Field("disabled", alias="httpProtocolIPv6")
    """Whether it can be reached by IPv6."""
    http_put_response_hop_limit: Annotated[Integer, Between(1, 64)] = Field(1, json_schema_extra={"format": "int64"})
    """Hop limit for its responses. With 1, pods cannot use the node's role."""
    http_tokens: Literal["required", "optional"] = "required"
    """required: IMDSv2 only."""


class NetworkInterface(SpecModel):
    """A network interface of the nodes."""

    network_card_index: Annotated[Integer, Between(0)] = Field(json_schema_extra={"format": "int32"})
    """Network card index."""
    device_index: Annotated[Integer, Between(0)] = Field(json_schema_extra={"format": "int32"})
    """Device index on that card."""
    interface_type: Literal["interface", "efa-only"]
    """An ordinary interface, or one for EFA traffic only."""


class ConnectionTracking(SpecModel):
    """Idle timeouts after which security groups forget a connection; instances on Nitro only."""

    tcp_established_timeout: Annotated[Integer, Between(60, 432000)] | None = Field(
        None, json_schema_extra={"format": "int32"}
    )
    """Seconds for established TCP connections. Unset: 350 on Nitro v6 types (most of the eighth generation) and five
    days on others, so the timeout depends on which type is launched. Set it if pods keep connections idle, as database
    connection pools do."""
    udp_stream_timeout: Annotated[Integer, Between(60, 180)] | None = Field(None, json_schema_extra={"format": "int32"})
    """Seconds for UDP flows with several packets each way."""
    udp_timeout: Annotated[Integer, Between(30, 60)] | None = Field(None, json_schema_extra={"format": "int32"})
    """Seconds for other UDP flows."""

    RULES = (
        CrossFieldRule(
            "needs at least one timeout",
            is_valid=lambda tracking: any(
                (tracking.tcp_established_timeout, tracking.udp_stream_timeout, tracking.udp_timeout)
            ),
            reads=("tcpEstablishedTimeout", "udpStreamTimeout", "udpTimeout"),
            cel="has(self.tcpEstablishedTimeout) || has(self.udpStreamTimeout) || has(self.udpTimeout)",
        ),
    )


class EnclaveOptions(SpecModel):
    """Options of Nitro Enclaves."""

    enabled: Boolean | None = None
    """true: instances can run enclaves, and only types that support them are launched. Your image or userData must give
    the enclaves their processors and memory; put that amount into kubelet.systemReserved."""


class CpuOptions(SpecModel):
    """Options of the processor."""

    nested_virtualization: Literal["enabled", "disabled"] | None = None
    """enabled: only instance types that can run virtual machines are launched."""
