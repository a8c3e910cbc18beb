"""Turns the memory that a pod was seen to use into the amount to plan or request for it."""

import math
from typing import Final

MIB: Final = 1 << 20
STEP_MIB: Final = 32
"""Planned amounts are multiples of this, so that plans do not change with every reading."""
MARGIN: Final = 1.25
"""Usage is multiplied by this: the true peak may lie between two readings, and kube-scheduler packs less tightly."""


def mib_with_margin(used_bytes: int) -> int:
    """Return the MiB to plan for a pod that was seen to use this many bytes, rounded up to ``STEP_MIB``."""
    return math.ceil(used_bytes * MARGIN / MIB / STEP_MIB) * STEP_MIB


def recommend_request_mib(used_bytes: int, limit_bytes: int) -> int:
    """Return the memory request to recommend, in MiB. ``limit_bytes`` is the pod's memory limit, or 0 for none."""
    request_mib = mib_with_margin(used_bytes)
    if limit_bytes:
        return min(request_mib, limit_bytes // MIB)  # Kubernetes rejects a request above the limit
    return request_mib
