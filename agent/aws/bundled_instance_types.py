"""The instance types and prices that are bundled with Joinery.

Joinery needs instance types and prices even when it cannot ask AWS: to plan from files, in the sandbox, and until the
Pricing API has responded. So ``instance_types.json``, beside this file, describes every type, with the on-demand
prices of one region, in nano-dollars (10^-9 USD) per hour. ``agent.aws.price_table`` applies them to any region.

Do not import boto3 here: the import is slow, and planning from files does not need it.
"""

import functools
import re
from pathlib import Path
from typing import Final

import msgspec

from agent.model.ec2 import InstanceTypeFacts, NetworkCard
from agent.model.names import InstanceTypeName

INSTANCE_LABEL_PREFIX: Final = "karpenter.k8s.aws/instance-"
"""The common prefix of Karpenter's labels for the properties of an instance type."""
ENCLAVES_LABEL: Final = "karpenter.k8s.aws/nitro-sandbox"
"""The label that says whether a type supports Nitro Enclaves."""
ARCHITECTURES: Final = {"x86_64": "amd64", "arm64": "arm64"}
"""Kubernetes' name for each EC2 architecture that can run Linux nodes."""
DEFAULT_EBS_ATTACHMENTS: Final = 20
"""The limit of EBS volumes that is assumed when EC2 states none. Nearly all types allow at least as many."""

_CATEGORY_AND_GENERATION: Final = re.compile(r"^([a-z]+)(?:-[0-9]+tb)?([0-9]+).*\.")
"""Finds "m" and "7" in ``m7i.large``, and "u" and "1" in ``u-6tb1.metal``."""

# The bundled table has no columns for the following features, so they are derived from the type's name.
_TYPES_WITH_NESTED_VIRTUALIZATION: Final = re.compile(r"([cmr][78]i(-flex)?|[cmr]8id|r7iz|i7ie?|x8i)\.(?!metal)")
"""According to DescribeInstanceTypes."""
_TYPES_WITHOUT_ENCLAVES: Final = re.compile(
    r"(a1|g4ad|im4gn|is4gen|p6-b200|t[1-9][a-z]*|trn1n?|vt1|(hpc|u-|u7)[^.]*|[^.]*-flex)\."
)
"""Nitro types that have enough cores for an enclave but support none, according to DescribeInstanceTypes."""
_TYPES_WITHOUT_HYPERTHREADING: Final = re.compile(r"[cmrx]8a")
"""x86 families in which each vCPU is a whole core, as with arm64. Only families with enclaves are listed."""
_TYPES_WITHOUT_CLUSTER_PLACEMENT: Final = re.compile(r"(c1|m[1-3]|t[1-9][a-z]*|vt1|mac[^.]*|[^.]*-flex)\.")
"""According to docs.aws.amazon.com/AWSEC2/latest/UserGuide/placement-strategies.html."""

_USAGE_BITS: Final = {"on-demand": 1, "spot": 2}
"""The bit in ``_Row.usage`` for each capacity type."""


class _Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One instance type in ``instance_types.json``. 0 or "" means that EC2 gives no value.

    A row is stored as a JSON array, so the order of the fields is the file's format.
    """

    arch: str
    vcpus: int
    memory_mib: int
    interfaces: int
    """The maximum number of network interfaces."""
    ipv4: int
    """The maximum number of IPv4 addresses per network interface."""
    price_nano_usd: int
    usage: int
    """The capacity types that the type can be launched as: a mask of ``_USAGE_BITS``."""
    cpu_manufacturer: str
    clock_mhz: int
    ebs_mbps: int
    network_mbps: int
    encryption_in_transit: int
    hypervisor: str
    attachments: int
    """The maximum number of EBS volumes, including the root volume."""
    labels: dict[str, str] = {}
    """Labels that follow from neither the name nor the other columns, without their common prefix."""
    devices: dict[str, int] = {}
    """The number of GPUs and accelerators, by extended resource name."""
    store_gb: int = 0
    """The total size of the instance store."""
    metal: bool = False
    cards: tuple[tuple[int, int], ...] = ()
    """For each network card, its number of interfaces and 1 if it supports EFA. Empty: one card, without EFA."""


class _Table(msgspec.Struct, frozen=True):
    """The content of ``instance_types.json``."""

    source: str
    date: str
    region: str
    types: dict[str, _Row]


class BundledCatalog(msgspec.Struct, frozen=True):
    """The bundled table, converted to the model's types. All callers share one instance, so do not modify it."""

    source: str
    """Where the data comes from, as text for users."""
    date: str
    """The year and month of the prices."""
    region: str
    """The region of the prices. The descriptions of the types are valid in every region."""
    types: tuple[InstanceTypeFacts, ...]
    prices_nano_usd: dict[InstanceTypeName, int]
    """On-demand, Linux, shared tenancy, per hour."""


@functools.cache
def load_bundled_catalog() -> BundledCatalog:
    """Return the bundled instance types and prices. The file is read only once."""
    path = Path(__file__).with_name("instance_types.json")
    table = msgspec.json.decode(path.read_bytes(), type=_Table)
    prices = {InstanceTypeName(name): row.price_nano_usd for name, row in table.types.items() if row.price_nano_usd > 0}
    return BundledCatalog(
        source=table.source,
        date=table.date,
        region=table.region,
        types=tuple(_parse_row(name, row) for name, row in table.types.items()),
        prices_nano_usd=prices,
    )


def labels_from_type_name(name: str, vcpus: int, memory_mib: int) -> dict[str, str]:
    """Return the labels that follow from an instance type's name, vCPUs and memory, and the default tenancy label."""
    family, _, size = name.partition(".")
    labels = {
        "family": family,
        "size": size,
        "cpu": str(vcpus),
        "memory": str(memory_mib),
        "capability-flex": "true" if "-flex" in family else "false",
        "tenancy": "default",
    }
    if match := _CATEGORY_AND_GENERATION.match(name):
        category, generation = match.groups()
        labels |= {"category": category, "generation": generation}
    return {INSTANCE_LABEL_PREFIX + key: value for key, value in labels.items()}


def _row_labels(name: str, row: _Row) -> dict[str, str]:
    """Return all node labels of a type in the bundled table. A column without a value yields no label."""
    column_labels = {
        "cpu-manufacturer": row.cpu_manufacturer,
        "cpu-sustained-clock-speed-mhz": str(row.clock_mhz or ""),
        "ebs-bandwidth": str(row.ebs_mbps or ""),
        "network-bandwidth": str(row.network_mbps or ""),
        "encryption-in-transit-supported": "true" if row.encryption_in_transit else "false",
        "hypervisor": row.hypervisor,
    }
    labels = labels_from_type_name(name, row.vcpus, row.memory_mib)
    for key, value in (column_labels | row.labels).items():
        if value:
            labels[INSTANCE_LABEL_PREFIX + key] = value
    labels[ENCLAVES_LABEL] = "true" if _supports_enclaves(name, row) else "false"
    return labels


def _supports_enclaves(name: str, row: _Row) -> bool:
    # An enclave takes whole cores, and the instance must keep one for itself.
    is_one_vcpu_per_core = row.arch == "arm64" or _TYPES_WITHOUT_HYPERTHREADING.match(name)
    cores = row.vcpus if is_one_vcpu_per_core else row.vcpus // 2
    return row.hypervisor == "nitro" and cores > 1 and not _TYPES_WITHOUT_ENCLAVES.match(name)


def _parse_row(name: str, row: _Row) -> InstanceTypeFacts:
    """Convert a row of the bundled table. The result must equal what ``agent.aws.instance_types`` reads from EC2."""
    return InstanceTypeFacts(
        name=InstanceTypeName(name),
        architectures=(row.arch,),
        vcpus=row.vcpus,
        memory_mib=row.memory_mib,
        usage_classes=tuple(capacity_type for capacity_type, bit in _USAGE_BITS.items() if row.usage & bit),
        labels=_row_labels(name, row),
        extended=tuple(sorted(row.devices.items())),
        instance_store_gb=row.store_gb,
        max_interfaces=row.interfaces,
        ipv4_per_interface=row.ipv4,
        bare_metal=row.metal,
        ebs_attachments=row.attachments or DEFAULT_EBS_ATTACHMENTS,
        nested_virtualization=_TYPES_WITH_NESTED_VIRTUALIZATION.match(name) is not None,
        supports_cluster_placement=_TYPES_WITHOUT_CLUSTER_PLACEMENT.match(name) is None,
        cards=tuple(NetworkCard(interfaces, bool(efa)) for interfaces, efa in row.cards),
    )
