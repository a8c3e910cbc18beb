"""Maps instance types to the EC2 vCPU quotas that limit them.

When a launch fails on a quota, every instance type that shares the quota would fail too. EC2 groups the instance
families, and each group has one quota for on-demand and one for spot. For example, m7i and c6g are both in the group
"Standard".

Source: docs.aws.amazon.com/ec2/latest/instancetypes/ec2-instance-quotas.html, December 2026.
"""

import functools
import re
from typing import Final

QUOTA_ERRORS: Final = frozenset({"MaxSpotInstanceCountExceeded", "VcpuLimitExceeded", "InstanceLimitExceeded"})
"""EC2's error codes for a launch that would exceed one of the account's quotas."""
_FAMILY: Final = re.compile(r"([a-z]+)-?([0-9]*)")
"""Captures the leading letters and the generation of an instance type, such as "inf" and "2" in inf2.xlarge."""
_GROUP_BY_PREFIX: Final = {"dl": "DL", "hpc": "HPC", "inf": "Inf", "trn": "Trn", "u": "High Memory", "vt": "G and VT"}
"""The groups of the families whose group does not follow from their first letter."""
_GROUP_BY_FIRST_LETTER: Final = {
    **dict.fromkeys("acdhimrtz", "Standard"),
    "f": "F",
    "g": "G and VT",
    "p": "P",
    "x": "X",
}
_FIRST_P5_GENERATION: Final = 5
"""From this generation on, the P family has a separate quota for spot."""


@functools.cache
def quota_group(instance_type: str, capacity_type: str) -> str:
    """Return the name of the instance type's vCPU quota group, such as "Standard" or "G and VT".

    An unknown family gets a group of its own. That way, its quota errors never rule out other families.
    """
    match = _FAMILY.match(instance_type)
    if match is None:
        return instance_type
    letters, generation = match.groups()
    group = _GROUP_BY_PREFIX.get(letters) or _GROUP_BY_FIRST_LETTER.get(letters[0], letters)
    if group == "P" and capacity_type == "spot" and int(generation or 0) >= _FIRST_P5_GENERATION:
        return "P5"
    return group


def quota_name(instance_type: str, capacity_type: str) -> str:
    """Return the name under which the user finds the type's vCPU quota in Service Quotas, under Amazon EC2."""
    group = quota_group(instance_type, capacity_type)
    if capacity_type == "spot":
        return f"All {group} Spot Instance Requests"
    return f"Running On-Demand {group} instances"
