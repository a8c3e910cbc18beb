"""Drains a Deployment's only pod without downtime, by starting its replacement before it is evicted.

Evicting a single replica takes its Service down until the replacement is ready. A *hand-over* avoids that:

1. ``begin_hand_over`` *releases* the pod: it takes the pod out of its ReplicaSet. Services still select it.
2. The ReplicaSet is a pod short, and creates the replacement on another node.
3. ``released_pod_blocker`` delays the old pod's eviction until the replacement gets requests.

If the replacement cannot be created, the pod is *reattached* to its ReplicaSet, and later evicted like any other.
``hand_over_obstacles`` lists what can make a hand-over impossible in the first place.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime

import msgspec

from agent.core.draining.drain_state import Drain, DrainBlocker, wait_timeout
from agent.core.draining.hand_over_obstacles import first_obstacle
from agent.core.draining.hand_overs.release_actions import HAND_OVER, delete_released_pod, reattach, release
from agent.core.draining.hand_overs.released_pods import (
    OwnersGone,
    OwnerState,
    ReplicaSetScaledToZero,
    ReplicaSetWantsPods,
    first_serves_at,
    is_still_needed,
    owner_state,
    release_time,
)
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import CLOSED
from agent.model.actions import DeletePod, HandOverPod, ReturnPod
from agent.model.kubernetes import Pod, Workload
from agent.model.messages.quoting import shell_quote
from agent.model.reasons import Reason


class _Evict(msgspec.Struct, frozen=True):
    """The released pod has nothing left to wait for."""


type _Step = _Evict | DrainBlocker | ReturnPod | DeletePod
"""What a drain does with a released pod in this cycle: evict it, wait, reattach it, or delete it."""


def should_hand_over(cluster: ClusterState, drain: Drain, pod: Pod) -> bool:
    """Return whether the pod is handed over instead of being evicted."""
    if drain.disruption.skips_graceful_drain or drain.will_leave_pending(pod):
        return False  # the node is dead, or the pod has no target node, so no replacement would be ready in time
    return first_obstacle(cluster, pod) is None


def begin_hand_over(cluster: ClusterState, drain: Drain, pod: Pod) -> HandOverPod:
    """Return the action that begins the hand-over of a pod for which ``should_hand_over`` is true."""
    reason = Reason(
        HAND_OVER,
        (
            f"Joinery detaches pod {pod.key} from its ReplicaSet to start a replacement; the pod serves on node "
            f"{drain.node.name} until its replacement is ready"
        ),
    )
    return release(cluster, pod, reason)


def released_pod_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return what keeps the drain from evicting a released pod, or None if it may evict the pod now."""
    step = _next_step(cluster, drain, pod)
    match step:
        case _Evict():
            return None
        case DrainBlocker():
            return step
        case ReturnPod() | DeletePod():
            return DrainBlocker(step.reason.message, action=step)  # the drain runs this action instead of an eviction


def _next_step(cluster: ClusterState, drain: Drain, pod: Pod) -> _Step:
    owners = owner_state(cluster, pod)
    replacements = _replacements(cluster, owners)
    is_waiting_futile = _is_waiting_futile(drain, pod, replacements)
    if isinstance(owners, ReplicaSetScaledToZero):
        if is_waiting_futile or not is_still_needed(cluster, pod, owners):
            return delete_released_pod(cluster, pod)
        return _wait_for_rollout(cluster, drain, pod, owners.deployment)

    if is_waiting_futile:
        return _Evict()
    if isinstance(owners, ReplicaSetWantsPods) and owners.replica_set.is_over_quota and not replacements:
        return _reattach_over_quota(pod)
    serves_at = first_serves_at(cluster, replacements, drain.node)
    if serves_at is not None and serves_at <= cluster.snapshot.now:
        return _Evict()
    return _wait_for_replacement(cluster, drain, pod, replacements, serves_at)


def _replacements(cluster: ClusterState, owners: OwnerState) -> Sequence[Pod]:
    """Return the pods that may take over from a released pod: those of any of its Deployment's ReplicaSets."""
    if isinstance(owners, OwnersGone) or owners.deployment is None:
        return ()
    return replicas_of(cluster, owners.deployment.meta.uid).pods


def _is_waiting_futile(drain: Drain, pod: Pod, replacements: Iterable[Pod]) -> bool:
    """Return whether the released pod serves nobody any more, or its replacement cannot get a node."""
    if drain.disruption.skips_graceful_drain:
        return True  # the node is dead
    if drain.disruption.reason.code == CLOSED and not pod.ready:
        return True  # its NodePool closes for the night, and both pods may depend on one that is down until the morning
    return any(replacement.node_name is None and drain.will_leave_pending(replacement) for replacement in replacements)


def _reattach_over_quota(pod: Pod) -> ReturnPod:
    """Give up the hand-over, because a ResourceQuota does not allow the replacement beside the pod.

    The pod is reattached before its eviction. After the quota error the ReplicaSet backs off, and it retries at once
    only when one of its own pods ends.
    """
    message = (
        f"a ResourceQuota prevents ReplicaSet {pod.released_from} from starting a replacement while pod {pod.key} "
        "still runs, so the replacement can start only after that pod is evicted"
    )
    return reattach(pod, Reason(HAND_OVER, message), may_retry=False)


def _wait_for_replacement(
    cluster: ClusterState, drain: Drain, pod: Pod, replacements: Sequence[Pod], serves_at: datetime | None
) -> DrainBlocker:
    """Return the wait until a replacement gets requests. ``serves_at`` is when one will, if that is known."""
    command = f"`kubectl describe replicaset -n {shell_quote(pod.meta.namespace)} {shell_quote(pod.released_from)}`"
    message = (
        f"pod {pod.key} keeps serving until its replacement receives traffic; to check on the replacement: {command}"
    )
    ends_by_itself = serves_at is not None
    # ``failing_replacement_pods`` warns about an unready replacement.
    has_other_warning = any(not replacement.ready for replacement in replacements)
    overdue_at = None if ends_by_itself or has_other_warning else _overdue_at(cluster, drain, pod)
    return DrainBlocker(message, next_at=serves_at, overdue_at=overdue_at)


def _wait_for_rollout(cluster: ClusterState, drain: Drain, pod: Pod, deployment: Workload) -> DrainBlocker:
    message = f"pod {pod.key} keeps serving until a new pod of Deployment {deployment.meta.name} receives traffic"
    return DrainBlocker(message, overdue_at=_overdue_at(cluster, drain, pod))


def _overdue_at(cluster: ClusterState, drain: Drain, pod: Pod) -> datetime:
    """Return when a hand-over has taken so long that the user is warned."""
    return (release_time(pod) or drain.began_at) + wait_timeout(cluster)
