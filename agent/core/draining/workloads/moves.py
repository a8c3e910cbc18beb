"""Describes a *move*: Joinery evicts pods of a controller, and the controller replaces them.

Kubernetes does not link a replacement pod to the pod that it replaces, and a controller may have had broken pods before
the drain. So Joinery stores two things for each controller (a pod's direct owner) whose pods it evicts:

* The period of the move, from ``recently_moved_pods``. Pods that are created in it count as replacement pods.
* How many pods were Ready before, from ``move_records``. The move has to restore that many, and no more.

For example, a ReplicaSet has 3 pods, of which 2 are Ready, when a drain evicts one of those. The move has to restore 2.
"""

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.scheduling.pod_classification import is_active
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import ReplicasBeforeDrain
from agent.model.kubernetes import Pod, Workload

MAX_JOB_BACKOFF: Final = timedelta(minutes=6)
"""How long a Job may wait before it replaces a pod."""
_OPERATOR_RECREATE_TIMEOUT: Final = timedelta(minutes=3)
"""How long an operator may take to recreate its only pod. The operator itself may have been evicted too."""


class Move(msgspec.Struct, frozen=True):
    """The last move of one controller."""

    start: datetime
    end: datetime
    """Far in the future while pods still have to be evicted, and then as ``move_end_after`` returns it."""
    ready_to_restore: int
    """How many Ready pods the controller has to have again."""
    is_in_progress: bool
    """True from when its Ready pods are recorded, until ``end`` has passed and those pods are restored."""

    def is_replacement(self, pod: Pod) -> bool:
        """Return whether this pod of the controller replaces an evicted one."""
        created_at = pod.meta.created_at
        if created_at is None or created_at < self.start:
            return False
        # A pod that is created after the end may replace a replacement that never became Ready.
        return created_at <= self.end or self.is_in_progress


def find_move(snapshot: Snapshot, controller_uid: str, pods: Iterable[Pod]) -> Move | None:
    """Return the controller's last move, or None if it has had none recently. ``pods`` are its current ones."""
    stored = snapshot.configmap.stored
    if controller_uid not in stored.recent_moves:
        return None
    start, end = stored.recent_moves[controller_uid]
    record = stored.replicas_before_drain.get(controller_uid)
    return Move(
        start=start,
        end=end,
        ready_to_restore=_ready_to_restore(record, snapshot.workloads.get(controller_uid), pods),
        is_in_progress=record is not None and not is_move_complete(record),
    )


def _ready_to_restore(record: ReplicasBeforeDrain | None, controller: Workload | None, pods: Iterable[Pod]) -> int:
    if record is not None:
        if controller is None:
            return record.replicas
        return min(record.replicas, controller.replicas)  # it may have been scaled down since
    # Without a record, all the pods that the controller wants and can get are expected.
    if controller is None or controller.is_over_quota:
        return sum(map(is_active, pods))
    return controller.replicas


def is_move_complete(record: ReplicasBeforeDrain) -> bool:
    """Return whether the record leaves no pods to restore. ``move_records`` resets it to 0 once they are Ready."""
    return record.replicas == 0


def move_end_after(last_eviction_at: datetime) -> datetime:
    """Return the end of a move whose evictions are over. It is later, because a Job may delay its replacement pod."""
    return last_eviction_at + MAX_JOB_BACKOFF


def _last_eviction_before(move_end: datetime) -> datetime:
    """Return the inverse of ``move_end_after``. The ConfigMap stores only the end."""
    return move_end - MAX_JOB_BACKOFF


def operator_timeout_at(move_end: datetime) -> datetime:
    """Return from when on an operator's workload counts as deleted, if its move has left it without pods.

    An *operator* is any controller other than a ReplicaSet or StatefulSet. Joinery does not know its desired count.
    """
    return _last_eviction_before(move_end) + _OPERATOR_RECREATE_TIMEOUT
