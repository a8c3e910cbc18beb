"""Maps instance types to EC2's vCPU quotas. Each group of families has one quota for on-demand and one for spot.

Source: docs.aws.amazon.com/ec2/latest/instancetypes/ec2-instance-quotas.html, December 2026.
"""

import functools
import re
from typing import Final

QUOTA_ERRORS: Final = frozenset({"MaxSpotInstanceCountExceeded", "VcpuLimitExceeded", "InstanceLimitExceeded"})
"""EC2's error codes for a full quota of the account."""
_FAMILY: Final = re.compile(r"([a-z]+)-?([0-9]*)")
_NAMED: Final = {"dl": "DL", "hpc": "HPC", "inf": "Inf", "trn": "Trn", "u": "High Memory", "vt": "G and VT"}
"""Families whose group does not follow from their first letter."""
_LETTERS: Final = {**dict.fromkeys("acdhimrtz", "Standard"), "f": "F", "g": "G and VT", "p": "P", "x": "X"}
_SPOT_P5: Final = 5
"""From this generation on, P has a quota of its own for spot."""


@functools.cache
def quota_group(instance_type: str, capacity_type: str) -> str:
    """Return the name of the instance type's vCPU quota group, such as "Standard" or "G and VT".

    An unknown family gets a group of its own. That way, its quota errors never rule out other families.
    """
    match = _FAMILY.match(instance_type)
    if match is None:
        return instance_type
    letters, generation = match.groups()
    group = _NAMED.get(letters) or _LETTERS.get(letters[0], letters)
    if group == "P" and capacity_type == "spot" and int(generation or 0) >= _SPOT_P5:
        return "P5"
    return group


def quota_name(instance_type: str, capacity_type: str) -> str:
    """Return the words by which the type's vCPU quota is found in Service Quotas, under Amazon EC2."""
    group = quota_group(instance_type, capacity_type)
    return f"All {group} Spot Instance Requests" if capacity_type == "spot" else f"Running On-Demand {group} instances"
