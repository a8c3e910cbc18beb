"""Tells whether a workload has recovered from an eviction, or still lacks a replacement pod.

Joinery should not evict more pods of a workload while the replacement of an evicted one is missing or not Ready.

A *controller* is a pod's direct owner (``Pod.owner_uid``), such as a ReplicaSet. A *workload* is the same, except that
all ReplicaSets of a Deployment form one workload. Evicting a controller's pods is called a *move*; see ``moves``.

A move's ``ready_to_restore`` is how many Ready pods its controller must have again. The move is *in progress* from when
that number is recorded, until it has ended and those pods are Ready. The number is 0 afterward. Without a record, it is
all the pods that the controller wants, or its active pods if that count is unknown or it is over its quota.

After the only pod of a StatefulSet is evicted, the properties of ``WorkloadReplicas`` are true in these stages::

                                    old pod                     new pod
                               terminating   gone     created   scheduled   Ready
    lacks_replacement               x          x         x          x
    is_down_since_move              x          x         x          x
    has_unplanned_replacement                  x         x
    is_between_pods                            x

A ReplicaSet skips the first two stages, because it creates the new pod as soon as the old one begins to terminate.

If a Deployment is rolled out during the move, the new pod belongs to a new ReplicaSet, which has had no move. While
``is_down_since_move``, the workload still ``lacks_replacement`` in both stages of that rollout::

    no ReplicaSet has an active pod      uncreated_replacements is at least 1
    the new one's pod is not Ready       that pod is the unready_replacement
"""

from collections import Counter
from datetime import datetime
from enum import Enum, auto
from functools import cached_property

import msgspec

from agent.core.draining.workloads.moves import Move
from agent.core.scheduling.pod_classification import is_active
from agent.model.kubernetes import Pod
from agent.model.reasons import pluralize


class Demand(Enum):
    """Whether a workload still wants pods after a move."""

    WANTS_PODS = auto()
    """It wants a pod, even if none of its ReplicaSets does, as in the middle of a ``Recreate`` rollout."""
    ABANDONED = auto()
    """It has been deleted or scaled to zero, so no replacement will come."""
    UNKNOWN = auto()
    """Neither is known, or it has had no move."""


class WorkloadReplicas(msgspec.Struct, frozen=True, dict=True):
    """The pods of one workload, and its moves. ``workload_replicas`` builds it.

    It is asked the same questions for each of its pods, so every property that scans the pods is cached. Do not
    modify ``pods`` or ``moves``.
    """

    pods: list[Pod] = []
    """Its unfinished pods, including terminating ones. A crash-looping pod without a probe is shown as not Ready."""
    desired_count: int | None = None
    """Its desired number of pods, including the surge of a rollout. None if unknown, as for an operator's pods."""
    moves: dict[str, Move] = {}
    """The last move of each controller that has had one recently, by controller UID. It need not be in progress."""
    demand: Demand = Demand.UNKNOWN

    # Counting pods

    @property
    def expected_count(self) -> int:
        """How many pods it should have. If that is unknown, it is estimated, and terminating pods count too."""
        if self.desired_count is not None:
            return self.desired_count
        return max(len(self.pods), self._ready_to_restore)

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
        """How many pods it should have that have not been created, whether or not a move is the cause.

        If it wants 5 pods and has 2, and a move has to restore 3, then 3 are missing. 1 is an uncreated replacement.
        """
        return max(self.uncreated_replacements, (self.desired_count or 0) - self.active_count)

    @cached_property
    def count_by_node(self) -> Counter[str | None]:
        """How many of its pods each node has. Pods without a node are counted under None."""
        return Counter(pod.node_name for pod in self.pods)

    # Recovering from moves

    @property
    def last_move(self) -> Move | None:
        """The move that ends last, or None if there is no move."""
        return max(self.moves.values(), key=lambda move: move.end, default=None)

    @cached_property
    def moves_in_progress(self) -> dict[str, Move]:
        """The ``moves`` that are in progress, by controller UID."""
        return {uid: move for uid, move in self.moves.items() if move.is_in_progress}

    @cached_property
    def _ready_to_restore(self) -> int:
        """How many Ready pods all its moves together have to restore."""
        return sum(move.ready_to_restore for move in self.moves.values())

    def is_replacement(self, pod: Pod) -> bool:
        """Return whether the pod is a replacement for one that Joinery evicted."""
        move = self.moves.get(pod.owner_uid)
        return move is not None and move.is_replacement(pod)

    def _is_needed_replacement(self, pod: Pod) -> bool:
        """Return whether the pod is a replacement, and its controller has fewer Ready pods than it has to restore."""
        move = self.moves.get(pod.owner_uid)
        if move is None or not move.is_replacement(pod):
            return False
        return self.ready_by_owner[pod.owner_uid] < move.ready_to_restore

    @property
    def is_down_since_move(self) -> bool:
        """Whether it has had no Ready pod since a move. This stays true if the user restarts its rollout."""
        return self.demand is Demand.WANTS_PODS and bool(self.moves_in_progress) and not self.ready_count

    @cached_property
    def unready_replacement(self) -> Pod | None:
        """The oldest replacement pod that is not Ready although its move still needs it, or None."""
        unready = [pod for pod in self.pods if not pod.ready and is_active(pod)]
        awaited = [pod for pod in unready if self._is_needed_replacement(pod)]
        if not awaited and self.is_down_since_move:
            # A rollout since the move has created a new ReplicaSet, whose pods now have to restore the workload.
            awaited = [pod for pod in unready if pod.owner_uid not in self.moves]
        return min(awaited, key=lambda pod: (pod.meta.created_at, pod.key), default=None)

    @cached_property
    def uncreated_replacements(self) -> int:
        """How many replacement pods have not been created yet."""
        if not self.moves or self.demand is Demand.ABANDONED:
            return 0
        if not self.active_count and self.is_down_since_move:
            # After a rollout has begun, the old ReplicaSet may want no pods, but the workload still needs one.
            return max(1, self._ready_to_restore)
        active_by_owner = Counter(pod.owner_uid for pod in self.pods if is_active(pod))
        return sum(max(0, move.ready_to_restore - active_by_owner[uid]) for uid, move in self.moves.items())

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
        if not self.moves_in_progress:
            return False
        if self.is_between_pods:
            return True
        return any(pod.node_name is None and not pod.unschedulable and self.is_replacement(pod) for pod in self.pods)

    @cached_property
    def why_no_pod_to_spare(self) -> str:
        """Why no further pod of the workload should be evicted now, or "" if one may be."""
        if self.unready_replacement is not None:
            return f"pod {self.unready_replacement.key}, which replaces an evicted pod, is not ready"
        if self.missing_count:
            return f"its controller has yet to create {pluralize(self.missing_count, 'missing pod')}"
        for pod in self.pods:
            if is_unready_statefulset_pod(pod):
                return f"pod {pod.key} of its StatefulSet is not ready"
        ready_including_terminating = sum(pod.ready for pod in self.pods)
        if self.expected_count > 1 and ready_including_terminating == 1:
            return "no other replica is ready"
        return ""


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
