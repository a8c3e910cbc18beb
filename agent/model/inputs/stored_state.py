"""What Joinery keeps in its ConfigMap, so that it survives a restart: the user's approvals, and the daemon's state.

Later releases read these values, so a renamed field keeps its JSON key with ``msgspec.field(name=...)``. A NamedTuple
is stored by position. ``core.state_in_configmap`` decides when to write, and ``kube.state_configmap`` reads.

* An *orphan* is an instance that Joinery launched, but that has no NodeClaim.
* A *move* is the eviction of a controller's pods by a drain, and their replacement on other nodes.
"""

from datetime import MAXYEAR, UTC, datetime
from typing import Final, NamedTuple

import msgspec

from agent.model.ec2 import CapacityError
from agent.model.inputs.memory_usage import MemoryPeaksByWorkload
from agent.model.names import ClaimName, ControllerUid, InstanceId, PodKey, PoolName
from agent.model.reasons import Reason


class Backoff(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A delay before something that has failed, such as a launch, is tried again.

    ``core.state.backoffs`` lists the kinds of back-off, and computes the delays.
    """

    tries: int
    """The number of failures in a row."""
    failed_at: datetime = msgspec.field(name="ended_at")
    """When the last failure happened."""
    until: datetime
    """When the delay ends."""
    reason: Reason
    """What failed last."""
    pod: PodKey = PodKey("")
    """One of the pods that are affected, if any."""
    claim: ClaimName = ClaimName("")
    """The NodeClaim of the last failure, if any."""
    joined: bool = False
    """Whether the failed launch had become a node. Then only a node that lasts longer shows the problem is over."""

    # The NodePool, and the generations at the time of the failure. Editing the pool or its class ends the delay.
    pool: PoolName = PoolName("")
    pool_generation: int = 0
    class_generation: int = 0
    revision: str = ""
    """The version of the thing that failed. Another version is not delayed.

    If ``pod`` belongs to a StatefulSet, this is the pod's revision. For a NodePool whose nodes fail to join, it is a
    digest of what the pool launches.
    """


ONGOING: Final = datetime(MAXYEAR - 1, 1, 1, tzinfo=UTC)
"""The end of a ``MovePeriod`` while the controller still has pods to evict. This value is a stored format."""


class MovePeriod(NamedTuple):
    """The period in which the pods that a controller creates are replacements for evicted ones."""

    start: datetime
    end: datetime

    @property
    def is_ongoing(self) -> bool:
        return self.end == ONGOING


class ReplicasBeforeDrain(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """What a controller had running before a drain evicted its pods. The move is complete once that is restored."""

    replicas: int = 0
    """How many ready pods to wait for: as many as it had before, and 0 once they have all been ready again."""
    node: str = ""
    """The node from which its only ready pod was evicted, or "" if it had several ready pods."""
    is_operator: bool = False
    """Whether the controller is an operator, for which only its pods show whether it still wants any."""


class StoredState(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The daemon's state that must survive a restart. It is stored in a ConfigMap."""

    orphans_awaiting_user: tuple[InstanceId, ...] = msgspec.field(default=(), name="instances")
    """They are left alone until the user runs `joinery sweep --yes` or `joinery adopt`."""
    backoffs: dict[str, Backoff] = {}
    """``core.state.backoffs`` defines the keys."""
    at_risk: tuple[CapacityError, ...] = ()
    """Offerings to avoid because of a rebalance recommendation: another instance would soon be replaced too."""
    recent_moves: dict[ControllerUid, MovePeriod] = msgspec.field(default={}, name="moved")
    """The controllers whose pods a drain has recently evicted."""
    replicas_before_drain: dict[ControllerUid, ReplicasBeforeDrain] = msgspec.field(default={}, name="served")
    """For a controller without an entry, all its desired replicas are expected."""


class StateConfigMap(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The ConfigMap joinery-approvals: what the user has allowed or paused by command, and the daemon's state."""

    sweep_until: datetime | None = None
    """Set by `joinery sweep --yes`: until this time, any number of orphans may be terminated."""
    adopt_until: datetime | None = None
    """Set by `joinery adopt`: until this time, any number of orphans may get a new NodeClaim."""
    paused: bool = False
    """Set by `joinery pause`: no new launch or disruption begins, but those in progress are finished."""
    stored: StoredState = msgspec.field(default=StoredState(), name="holds")
    resumed_at: datetime | None = None
    """When `joinery resume` was last run."""
    peak_memory: MemoryPeaksByWorkload = {}
    """The workloads' memory peaks. Unlike ``stored``, they are merged with those in ``InProcessState``."""

    def is_resumed_since(self, moment: datetime | None) -> bool:
        """Return whether `joinery resume` was run after ``moment``. A failure from then no longer blocks launches."""
        return self.resumed_at is not None and moment is not None and moment < self.resumed_at
