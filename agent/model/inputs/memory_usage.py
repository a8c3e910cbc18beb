"""Records of how much memory pods really use, and of the pods that their nodes had too little for.

Many pods request less memory than they use. Decisions remember these records, and size nodes by them. A *workload* is
a pod's topmost owner, such as a Deployment.

The records are saved as JSON, and read by later releases. Add a field only at the end, with a default.
"""

from datetime import date, datetime
from typing import NamedTuple

import msgspec

from agent.model.kubernetes import Pod
from agent.model.names import ControllerUid, PodKey, WorkloadKey

type PodRevision = tuple[ControllerUid, str]
"""A pod's controller and revision hash. It is equal for the pods of one pod template."""


class KubeletEviction(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A pod that was evicted by its kubelet or OOM-killed, because its node ran short of a resource."""

    at: datetime
    node: str
    pod: PodKey
    workload: str
    """The UID of the pod's topmost owner."""
    message: str
    """Why it was evicted or killed."""
    workload_key: WorkloadKey = ""
    """The key of the same owner."""
    used_bytes: int = 0
    """The memory that the pod used at the end, or 0 if that is not known."""
    requested_bytes: int = 0
    limit_bytes: int = 0
    is_repeated: bool = False
    """Whether a container of this pod was OOM-killed before."""
    first_at: datetime | None = None
    """When the first of those kills was seen."""

    # Copied from the node, which may be removed while this record is still needed.
    node_joined_at: datetime | None = None
    node_mib: str = ""
    """The value of the node's label ``names.INSTANCE_MEMORY``, or "" if it has none."""

    revision: PodRevision = ("", "")
    """Shows whether a rollout has replaced the pod since."""

    @property
    def node_memory_mib(self) -> int | None:
        """The memory of the node's instance type, or None if that is not known."""
        return int(self.node_mib) if self.node_mib.isdecimal() else None


class MemoryPeak(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The highest memory use on one day (UTC), of a workload's median pod or of one pod. Stored by position."""

    day: date
    used_mib: int
    counted_mib: int
    """What decisions assume for each pod: ``used_mib`` plus a margin, capped at what the pod's node could give it."""


PeakHistory = tuple[MemoryPeak, ...]
"""A workload's daily peaks of the last week, highest first."""
MemoryPeaksByWorkload = dict[WorkloadKey, PeakHistory]


class OutOfMemoryPod(NamedTuple):
    """A pod that keeps exhausting its node's memory, and needs another node. Stored by position."""

    seen_at: datetime
    """When it was last seen on that node."""
    pod: Pod
