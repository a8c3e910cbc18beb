"""What one decision passes on to the next, in the daemon's memory. What must survive a restart is in ``stored_state``.

Each plan has the next ``InProcessState``, which begins as a copy of the snapshot's. To remember something new:

1. Add a field with a default to the group where it belongs. Do not reorder fields: that changes the saved JSON.
2. Compute its whole next value, without the expired entries, in ``core.in_process_state.next_in_process_state``.

That module writes and expires each field, unless the field's group names another module of ``core``.

The state is saved as JSON with each snapshot, and later releases load that without loss. So a renamed field keeps its
key with ``msgspec.field(name=...)``, and a field that is no longer needed stays, with the prefix ``obsolete_``.

A *listing* is one poll of EC2's instances. Many cycles may see the same listing.
"""

from datetime import datetime

import msgspec

from agent.model.ec2 import CapacityError
from agent.model.inputs.memory_usage import KubeletEviction, MemoryPeak, MemoryPeaksByWorkload, OutOfMemoryPod
from agent.model.inputs.observations import (
    AllocatableReport,
    BlockedSavings,
    EvictedRequests,
    LastLaunchError,
    OrphanSightings,
    UnboundPlacement,
)
from agent.model.inputs.stored_state import StoredState
from agent.model.names import ClaimUid, ControllerUid, InstanceId, PodKey, PodUid, PoolName, WorkloadKey
from agent.model.reasons import BlockedNode
from agent.model.resources import Resources

type _TypeInClass = str
"""``<EC2NodeClass>/<hash of its spec>/<instance type>``. Editing the class starts a new entry."""
type _PoolVersion = str
"""A NodePool with the generations of the pool and its EC2NodeClass. Editing either starts a new entry."""
type _NamespacedName = str
type _AmiId = str


class InProcessState(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """What the daemon remembers between cycles. Losing it in a restart costs efficiency, never correctness."""

    # Launches, and what EC2 has reported about them.
    capacity_errors: tuple[CapacityError, ...] = ()
    """Recent launch failures that rule out offerings until they expire."""
    launch_errors: dict[ClaimUid, LastLaunchError] = msgspec.field(default={}, name="answers")
    """Why EC2 rejected each NodeClaim's latest launch attempt."""
    missed_listings: dict[ClaimUid, int] = msgspec.field(default={}, name="empty_lookups")
    """How many listings in a row have lacked each NodeClaim's instance. Sending a launch request resets the count."""
    launch_sent_at: dict[ClaimUid, datetime] = msgspec.field(default={}, name="sent_at")
    """When each NodeClaim's launch request was last sent. Earlier listings cannot show its instance."""
    last_listing_at: datetime | None = msgspec.field(default=None, name="lookups_at")
    """The time of the last listing that was counted in ``missed_listings``."""
    launch_times: tuple[datetime, ...] = msgspec.field(default=(), name="launches")
    """When NodeClaims were created during the last minute, for the limit ``launches_per_minute``."""

    # Orphans: instances that Joinery launched, but that have no NodeClaim.
    orphans: dict[InstanceId, OrphanSightings] = {}
    """Since when each has been seen. Written by ``existing_nodes``."""
    orphan_termination_times: tuple[datetime, ...] = msgspec.field(default=(), name="terminated")
    """Those of the last ten minutes, to limit the rate of terminations."""

    # Nodes. Written by ``plan_assembly`` (the first field), ``observed_allocatable`` and ``existing_nodes``.
    unconsolidatable: tuple[BlockedNode, ...] = ()
    """Why the last consolidation search did not remove the nodes that it was allowed to disrupt."""
    allocatable_corrections: dict[_TypeInClass, Resources] = msgspec.field(default={}, name="seen_allocatable")
    """The allocatable resources that real nodes have reported, where they are below Joinery's estimate."""
    obsolete_memory_bytes: dict[str, int] = msgspec.field(default={}, name="seen_memory_bytes")
    """What release 0.1 had instead of ``allocatable_corrections``. It is converted when such a snapshot is loaded."""
    pod_digests: dict[ClaimUid, str] = msgspec.field(default={}, name="pods")
    """A digest of the pods last seen on each node. A change counts as a pod event, which delays consolidation."""
    oversized_removable_at: dict[ClaimUid, datetime] = msgspec.field(default={}, name="shrink_at")
    """When each node that is far too large for its Jobs may be removed, even if small Jobs keep arriving."""

    # Failed joins.
    join_failures: dict[PoolName, int] = {}
    """How many nodes in a row have failed to join."""
    recent_joins: dict[_PoolVersion, tuple[bool, ...]] = {}
    """Whether each of the last launches joined."""
    counted_join_failures: tuple[ClaimUid, ...] = msgspec.field(default=(), name="given_up")
    """NodeClaims whose failed join is already counted. They remain in snapshots until the watch sees their deletion."""

    # Timers: each entry says since when something has lasted, or when it last happened.
    # ``plan_assembly`` writes all but ``failed_checks``.
    unused_images: dict[_AmiId, datetime] = {}
    """Since when each AMI that Joinery has built has been unneeded."""
    unbound_placements: dict[PodKey, UnboundPlacement] = msgspec.field(default={}, name="placed")
    """Pending pods for which a node was found, to detect those that kube-scheduler does not bind."""
    evicted_requests: dict[ControllerUid, EvictedRequests] = msgspec.field(default={}, name="evicted")
    """What each controller's evicted pods requested, to compare with their replacements."""
    failed_checks: dict[ClaimUid, datetime] = {}
    """When EC2 last reported a failed status check, for nodes that are not being removed for it."""

    # The write to the ConfigMap. Written by ``plan_assembly``.
    state_being_stored: StoredState | None = msgspec.field(default=None, name="holds")
    """The whole next value, which decisions use meanwhile. None if the ConfigMap is up to date."""

    # Problems to report.
    kubelet_evictions: dict[PodUid, KubeletEviction] = {}
    """Pods that a kubelet has evicted. ``state.kubelet_evictions`` keeps them for 2 hours, or 25 if for memory."""
    obsolete_oversized: dict[str, datetime] | None = msgspec.field(default=None, name="oversized")
    """Unused. Release 0.5 had it instead of ``blocked_savings``."""
    obsolete_peaks: dict[str, datetime] = msgspec.field(default={}, name="peaks")
    """Unused. Release 0.5 had it instead of ``blocked_savings``."""
    host_path_nodes: dict[_NamespacedName, str] = msgspec.field(default={}, name="folder_nodes")
    """The node, not launched by Joinery, on which each single-replica workload with hostPath data last ran."""
    blocked_savings: dict[PoolName, BlockedSavings] = msgspec.field(default={}, name="waste")
    """What each NodePool could save if nothing blocked consolidation. Written by ``plan_assembly``."""

    # The memory use of pods. Written by ``memory_usage.effective_requests``.
    peak_memory: MemoryPeaksByWorkload = {}
    """Each workload's daily peaks of the last week. The ConfigMap has a copy."""
    outlier_pod_peaks: dict[PodUid, MemoryPeak] = msgspec.field(default={}, name="pod_peaks")
    """The pods that have used more than their workload's peak. These are not written to the ConfigMap."""
    is_peak_memory_unwritten: bool = False
    """Whether ``peak_memory`` differs so much from the copy in the ConfigMap that it must be written."""
    job_pod_peak_bytes: dict[WorkloadKey, dict[PodUid, int]] = msgspec.field(default={}, name="run_peaks")
    """For workloads whose pods run to completion: the peak bytes of their last pods."""
    out_of_memory_pods: dict[WorkloadKey, OutOfMemoryPod] = msgspec.field(default={}, name="crowded_out")
    """Pods that keep exhausting their node's memory, and need another node. Written by ``plan_assembly``."""

    # The evidence from which ``allocatable_corrections`` is computed. Written by ``observed_allocatable``.
    lowest_allocatable_reports: dict[_TypeInClass, dict[ClaimUid, AllocatableReport]] = msgspec.field(
        default={}, name="lowest_allocatable"
    )
    """The nodes that reported the least, including nodes that are gone."""
    highest_allocatable: dict[ClaimUid, Resources] = msgspec.field(default={}, name="most_allocatable")
    """The highest allocatable resources that each NodeClaim's node has reported."""
