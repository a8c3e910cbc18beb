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
    """Whether EC2 deletes the volume with its instance. Default: `true`. Joinery turns this off while the node has
    local PersistentVolumes or `hostPath` data."""
    encrypted: Boolean | None = None
    """Default: `true`. With `false`, EC2 still encrypts the volume if the AMI or your account requires it."""
    iops: Annotated[Integer, Between(1)] | None = Field(None, json_schema_extra={"format": "int64"})
    """I/O operations per second: 3000 to 80000 for gp3, 1000 to 80000 for gp3a, 100 to 64000 for io1, and 100 to 256000
    for io2 and io2a."""
    kms_key_id: NonEmpty | None = Field(None, alias="kmsKeyID")
    """KMS key (ID, alias or ARN) to encrypt with. Default: the account's key for EBS."""
    snapshot_id: Annotated[str, resource_id("snap", "a snapshot")] | None = Field(None, alias="snapshotID")
    """Snapshot that the volume starts from."""
    throughput: Annotated[Integer, Between(1)] | None = Field(None, json_schema_extra={"format": "int64"})
    """125 to 2000 MiB per second, for gp3 and gp3a only."""
    volume_initialization_rate: Annotated[Integer, Between(100, 300)] | None = Field(
        None, json_schema_extra={"format": "int32"}
    )
    """MiB per second at which EBS loads the volume from its snapshot or AMI, for a fee."""
    volume_size: Annotated[str, Matching(_VOLUME_SIZE_PATTERN, _VOLUME_SIZE_NOUN, unit="Gi")] | None = None
    """Size, such as `40Gi`, rounded up to whole GiB. Required without `snapshotID`."""
    volume_type: VolumeType | None = None
    """EBS volume type. Default: the AMI's type for this device, or else EC2's default."""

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
    """The root disk is `/dev/sda1` on Ubuntu and RHEL, and `/dev/xvda` on Debian, Amazon Linux, Flatcar and
    Bottlerocket."""
    ebs: Ebs | None = None
    """The device's EBS volume."""
    root_volume: Boolean = False
    """Marks the one disk that holds the kubelet's directory. Joinery derives the node's `ephemeral-storage` from its
    size."""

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
    """Keep it enabled, or nodes cannot get the token to join the cluster."""
    http_protocol_ipv6: Literal["enabled", "disabled"] = Field("disabled", alias="httpProtocolIPv6")
    """Whether the service is reachable over IPv6."""
    http_put_response_hop_limit: Annotated[Integer, Between(1, 64)] = Field(1, json_schema_extra={"format": "int64"})
    """With `1`, pods outside the host network cannot use the node's IAM role."""
    http_tokens: Literal["required", "optional"] = "required"
    """`required` allows only IMDSv2."""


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
    """Seconds for TCP connections. Default: 350 on Nitro v6 types (most of the eighth generation), and five days on
    others. Set it if pods keep idle connections, as database pools do."""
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
    """Enables enclaves, and excludes instance types without them. Your AMI or `userData` must allocate the enclaves'
    CPUs and memory. Add those amounts to `kubelet.systemReserved`."""


class CpuOptions(SpecModel):
    """Options of the processor."""

    nested_virtualization: Literal["enabled", "disabled"] | None = None
    """`enabled` launches only instance types that can run virtual machines."""
