"""Tells whether a workload has recovered from an eviction, or still lacks a replacement pod.

Joinery should not evict more pods of a workload while the replacement of an evicted one is missing or not Ready. But
Kubernetes does not link a replacement pod to the pod that it replaces, and the workload may have had broken pods before
the drain. So Joinery stores two things for each controller whose pods it evicts, which is called a *move*:

* The period of the move (``StoredState.recent_moves``). Pods that the controller creates in it count as replacement
  pods.
* How many of the controller's pods were Ready before (``StoredState.replicas_before_drain``). The move has to restore
  that many, and no more.

For example, a ReplicaSet has 3 pods, of which 2 are Ready, when a drain evicts one of those. The move is complete as
soon as 2 are Ready again.

In this module, a *controller* or *owner* is a pod's direct owner, such as a ReplicaSet. A *workload* is the same,
except that all ReplicaSets of a Deployment form one workload.

``recently_moved_pods`` computes the periods, and ``move_records`` the counts. ``workload_replicas`` combines them with
the current pods into a ``WorkloadReplicas``.
"""

from collections import Counter
from datetime import datetime
from functools import cached_property

import msgspec

from agent.core.scheduling.pod_classification import is_active
from agent.model.inputs.stored_state import MovePeriod
from agent.model.kubernetes import Pod
from agent.model.reasons import pluralize


class WorkloadReplicas(msgspec.Struct, frozen=True, dict=True):
    """The pods of one workload, and the state of its moves.

    It is asked the same questions for each of its pods, so every property that scans the pods is cached.

    A workload without a move has only ``pods`` and ``desired_count``. A controller in ``moves`` is always in
    ``ready_to_restore``. It is also in ``incomplete_moves`` from when its Ready pods are recorded until its period has
    ended and they are restored. So a move can be incomplete although ``is_restored`` is true already.
    """

    pods: list[Pod] = []
    """Its unfinished pods, including terminating ones. A crash-looping pod without a probe is shown as not Ready."""
    desired_count: int | None = None
    """Its desired number of pods, including the surge of a rollout. None if unknown, as for an operator's pods."""
    moves: dict[str, MovePeriod] = {}
    """The period of the last move, by controller UID."""
    ready_to_restore: dict[str, int] = {}
    """How many Ready pods that move has to restore, by controller UID."""
    incomplete_moves: set[str] = set()
    """The UIDs of the controllers whose move is not yet recorded as complete."""
    wants_pods: bool = False
    """For a workload with a move: whether it is known to want a pod, even if none of its ReplicaSets does.

    That is the case in the middle of a ``Recreate`` rollout.
    """
    is_abandoned: bool = False
    """For a workload with a move: whether it has been deleted or scaled to zero, so that no replacement will come."""

    @property
    def last_move(self) -> MovePeriod | None:
        """The period of the move that ends last, or None if there is no move."""
        return max(self.moves.values(), key=_end_of, default=None)

    @property
    def size(self) -> int:
        """How many pods it should have. If that is unknown, it is estimated, and terminating pods count too."""
        if self.desired_count is not None:
            return self.desired_count
        return max(len(self.pods), sum(self.ready_to_restore.values()))

    @cached_property
    def active_count(self) -> int:
        """How many of its pods are not terminating."""
        return sum(map(is_active, self.pods))

    @cached_property
    def ready_by_owner(self) -> Counter[str]:
        """How many of its pods are Ready and not terminating, by controller UID."""
        return Counter(pod.owner_uid for pod in self.pods if pod.ready and is_active(pod))

    @property
    def ready_count(self) -> int:
        """How many of its pods are Ready and not terminating."""
        return self.ready_by_owner.total()

    @property
    def missing_count(self) -> int:
        """How many pods it should have that have not been created, whether or not a move is the cause."""
        return max(self.uncreated_replacements, (self.desired_count or 0) - self.active_count)

    @cached_property
    def count_by_node(self) -> Counter[str | None]:
        """How many of its pods each node has. Pods without a node are counted under None."""
        return Counter(pod.node_name for pod in self.pods)

    def is_replacement(self, pod: Pod) -> bool:
        """Return whether the pod is a replacement for one that Joinery evicted."""
        period = self.moves.get(pod.owner_uid)
        created_at = pod.meta.created_at
        if period is None or created_at is None:
            return False
        start, end = period
        if created_at < start:
            return False
        # While the move is incomplete, later pods count too. They replace a replacement that never became Ready.
        return created_at <= end or pod.owner_uid in self.incomplete_moves

    @property
    def is_down(self) -> bool:
        """Whether it has had no Ready pod since a move. This stays true if the user restarts its rollout."""
        return self.wants_pods and bool(self.incomplete_moves) and not self.ready_count

    def is_restored(self, owner_uid: str) -> bool:
        """Return whether the controller has as many Ready pods as its last move has to restore."""
        return self.ready_by_owner[owner_uid] >= self.ready_to_restore.get(owner_uid, 0)

    @cached_property
    def unready_replacement(self) -> Pod | None:
        """The oldest replacement pod that is not Ready although its move still needs it, or None."""
        unready = [pod for pod in self.pods if not pod.ready and is_active(pod)]
        awaited = [pod for pod in unready if self.is_replacement(pod) and not self.is_restored(pod.owner_uid)]
        if not awaited and self.is_down:
            # A rollout since the move has created a new ReplicaSet, whose pods now have to restore the workload.
            awaited = [pod for pod in unready if pod.owner_uid not in self.moves]
        return min(awaited, key=lambda pod: (pod.meta.created_at, pod.key), default=None)

    @cached_property
    def uncreated_replacements(self) -> int:
        """How many replacement pods have not been created yet."""
        if not self.ready_to_restore or self.is_abandoned:
            return 0
        if not self.active_count and self.is_down:
            # The old ReplicaSet may want no pods by now, but the workload still needs at least one.
            return max(1, sum(self.ready_to_restore.values()))
        active_by_owner = Counter(pod.owner_uid for pod in self.pods if is_active(pod))
        return sum(max(0, owed - active_by_owner[owner_uid]) for owner_uid, owed in self.ready_to_restore.items())

    @property
    def lacks_replacement(self) -> bool:
        """Whether a replacement pod has not been created, or is not Ready."""
        return self.uncreated_replacements > 0 or self.unready_replacement is not None

    @property
    def is_between_pods(self) -> bool:
        """Whether an evicted pod is gone and its replacement is not created, so that no plan reserves its capacity."""
        # Plans reserve capacity for a terminating pod, so each such pod covers one uncreated replacement.
        terminating_count = len(self.pods) - self.active_count
        return self.uncreated_replacements > terminating_count

    @cached_property
    def has_unplanned_replacement(self) -> bool:
        """Whether a replacement pod is about to take capacity that still looks free.

        That is so if it has not been created, or if kube-scheduler has not tried to schedule it yet.
        """
        if not self.incomplete_moves:
            return False
        if self.is_between_pods:
            return True
        return any(pod.node_name is None and not pod.unschedulable and self.is_replacement(pod) for pod in self.pods)

    @cached_property
    def shortage_message(self) -> str:
        """A message on why the workload cannot spare a pod now, or "" if it can."""
        if self.unready_replacement is not None:
            return f"pod {self.unready_replacement.key}, which replaces an evicted pod, is not ready"
        if self.missing_count:
            return f"its controller has not created {pluralize(self.missing_count, 'pod')}"
        for pod in self.pods:
            if is_unready_statefulset_pod(pod):
                return f"pod {pod.key} of its StatefulSet is not ready"
        if self.size > 1 and sum(pod.ready for pod in self.pods) == 1:
            return "no other replica is ready"
        return ""


def _end_of(period: MovePeriod) -> datetime:
    _start, end = period
    return end


def is_unready_statefulset_pod(pod: Pod) -> bool:
    """Return whether the pod belongs to a StatefulSet and is not Ready.

    Evicting another member is then unsafe: the StatefulSet creates no later pod meanwhile, and may lose its quorum.
    """
    return pod.owner_kind == "StatefulSet" and is_active(pod) and not pod.ready


def last_change(replicas: WorkloadReplicas, since: datetime) -> datetime:
    """Return the latest creation or deletionTimestamp among the workload's pods, but no time before ``since``."""
    latest = since
    for pod in replicas.pods:
        changed_at = pod.meta.deleted_at or pod.meta.created_at
        if changed_at is not None and changed_at > latest:
            latest = changed_at
    return latest
