"""Karpenter's well-known node labels, and the values that they can have.

The validation of NodePools, the generated CRDs and scheduling must agree on these labels, so they all use the lists
here. ``agent.model.names`` has the keys that code refers to one by one.
"""

import re
from collections.abc import Mapping
from typing import Final

from agent.model import names

WELL_KNOWN_LABELS: Final = (
    names.NODEPOOL,
    names.ZONE,
    names.REGION,
    names.INSTANCE_TYPE,
    names.ARCH,
    names.OS,
    names.CAPACITY_TYPE,
    "node.kubernetes.io/windows-build",
)
"""The well-known labels that do not depend on the cloud provider (karpenter.sh/docs/concepts/scheduling)."""

AWS_LABELS: Final = tuple(
    f"karpenter.k8s.aws/{name}"
    for name in (
        "instance-tenancy",
        "capacity-reservation-type",
        "capacity-reservation-id",
        "capacity-reservation-interruptible",
        "ec2nodeclass",
        "instance-encryption-in-transit-supported",
        "nitro-sandbox",
        "instance-category",
        "instance-hypervisor",
        "instance-family",
        "instance-generation",
        "instance-local-nvme",
        "instance-size",
        "instance-cpu",
        "instance-cpu-manufacturer",
        "instance-cpu-sustained-clock-speed-mhz",
        "instance-memory",
        "instance-ebs-bandwidth",
        "instance-network-bandwidth",
        "instance-gpu-name",
        "instance-gpu-manufacturer",
        "instance-gpu-count",
        "instance-gpu-memory",
        "instance-accelerator-name",
        "instance-accelerator-manufacturer",
        "instance-accelerator-count",
        "instance-capability-flex",
        "placement-group-id",
        "placement-group-partition",
    )
)
"""The only labels of the domain karpenter.k8s.aws that a NodePool may use."""

_INSTANCE_LABEL_PREFIXES: Final = ("instance-", "nitro-", "capacity-reservation-", "placement-group-")
"""The prefixes of those ``AWS_LABELS`` that describe the instance, as opposed to its EC2NodeClass."""
LABELS_SET_AT_LAUNCH: Final = frozenset(
    {
        *WELL_KNOWN_LABELS,
        names.ZONE_ID,
        *(key for key in AWS_LABELS if key.partition("/")[2].startswith(_INSTANCE_LABEL_PREFIXES)),
    }
)
"""The labels whose values follow from the launch. A pod may require them even if no NodePool mentions them."""

_BOOLEAN_VALUES: Final = ("true", "false")
ALLOWED_LABEL_VALUES: Final[Mapping[str, tuple[str, ...]]] = {
    names.ARCH: ("amd64", "arm64"),
    names.OS: ("linux", "windows"),
    names.CAPACITY_TYPE: ("on-demand", "spot", "reserved"),
    names.TENANCY: ("default", "dedicated"),
    "karpenter.k8s.aws/nitro-sandbox": _BOOLEAN_VALUES,
    "karpenter.k8s.aws/instance-hypervisor": ("nitro", "xen", ""),
    "karpenter.k8s.aws/instance-capability-flex": _BOOLEAN_VALUES,
    "karpenter.k8s.aws/instance-encryption-in-transit-supported": _BOOLEAN_VALUES,
    "karpenter.k8s.aws/capacity-reservation-type": ("default", "capacity-block"),
    "karpenter.k8s.aws/capacity-reservation-interruptible": _BOOLEAN_VALUES,
}
"""All possible values of each label that has only a few."""

INTEGER_LABELS: Final = frozenset(
    key
    for key in AWS_LABELS
    if key.endswith(("-cpu", "-memory", "-count", "-generation", "-bandwidth", "-local-nvme", "-mhz"))
)
"""The labels whose values are integers: memory in MiB, bandwidths in Mbit/s, and local disks in GB.

They are picked by suffix, so check a new entry of ``AWS_LABELS`` against these and ``_INSTANCE_LABEL_PREFIXES``.
"""


REGION_NAME: Final = re.compile("[a-z]{2}(-[a-z]+)+-[0-9]+")
"""Matches the name of a region, such as us-east-1. With ``fullmatch``, a zone such as us-east-1a does not match."""


def is_possible_label_value(key: str, value: str) -> bool:
    """Return whether some instance could have this value for the label ``key``.

    EC2 is not asked, so only obviously wrong values give False, such as a region where a zone is expected.
    """
    if key in INTEGER_LABELS:
        return value.isascii() and value.isdigit()
    if key == names.ZONE:
        return REGION_NAME.fullmatch(value) is None
    return key not in ALLOWED_LABEL_VALUES or value in ALLOWED_LABEL_VALUES[key]
