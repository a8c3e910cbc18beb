"""Moves one replica of a Deployment whose replicas all run on one node, so that its Service survives that node's loss.

kube-scheduler spreads replicas only over the nodes that can take them when they are created, and never moves them. So
the first new node to become Ready gets them all. One Deployment at a time is separated, in these steps:

1. Find another node with free capacity, or launch one (``second_nodes``).
2. Give the shared node a PreferNoSchedule taint, the move taint. Otherwise kube-scheduler may choose that node again:
   it prefers a node that has the image, and strongly prefers one without a zone label.
3. Release one pod from its ReplicaSet by changing its labels, so that the ReplicaSet creates a replacement pod. The
   released pod keeps serving.
4. Remove the taint as soon as the replacement has a node.
5. Return the pod to its ReplicaSet once the replacement is available or has failed. The ReplicaSet then deletes its
   surplus pod: the replacement if that is not ready, else one of those that share a node.

Steps 3 and 5 are called a hand-over (``hand_overs``). With it, the Service never has fewer ready pods.
``plan_separation`` derives each cycle's step from the taint and the released pod, so a restarted daemon can finish the
move, and a taint that no move needs is removed in the next cycle.

Two back-offs, both stored by the ReplicaSet's UID, limit retries: ``BackoffKind.SEPARATION`` starts with each release,
and ``BackoffKind.SECOND_NODE`` when a launch is impossible or has not helped. A back-off's record outlasts it:
``find_last`` also returns an expired one. Its ``failed_at`` is when the attempt was made, and ``until`` when the next
one is allowed.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.core.disruption import second_nodes
from agent.core.disruption_blockers.colocated_replicas import (
    ColocatedReplicas,
    colocated_replicas,
    pods_sharing_one_node,
)
from agent.core.disruption_blockers.separation_blockers import separation_blocker
from agent.core.disruption_blockers.serving_workers import (
    former_only_worker,
    has_two_serving_workers,
    only_worker_record_name,
)
from agent.core.draining.hand_overs import release_actions, released_pods, separation_waits
from agent.core.draining.pod_destinations import PodPlacements
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind, Backoffs
from agent.core.state.cluster import ClusterState, object_ref
from agent.core.state.pod_owners import workload_key
from agent.model import names
from agent.model.actions import HandOverPod, Launch, SetMoveTaint
from agent.model.kubernetes import Node, Pod
from agent.model.plan import Placement
from agent.model.reasons import Reason
from agent.model.times import earliest_after

SEPARATION_REASON: Final = BackoffKind.SEPARATION.code
"""The reason code of all actions that separate replicas."""
_MAX_WORKLOADS_PER_CYCLE: Final = 25
"""How many workloads one cycle examines. If there are more, they take turns."""
_MAX_SEARCHES_PER_CYCLE: Final = 3
"""For how many workloads one cycle searches all nodes for free capacity. The queue rotates by as many at a time."""
_ROTATION_INTERVAL: Final = timedelta(seconds=30)
"""How often other workloads move to the front of the queue."""
MAX_DELAYED_LAUNCHES: Final = 30
"""No launch is tried while this many ``SECOND_NODE`` back-offs are active. More would crowd out other back-offs."""
_RELEASE_RETRY_PERIOD: Final = timedelta(seconds=30)
"""How long a release is retried if the pod's update fails.

It counts from ``failed_at`` of the ``SEPARATION`` back-off, which is the time at which the release was planned.
"""


class _LaunchSecondNode(msgspec.Struct, frozen=True):
    """No existing node can take the replica, so one is launched."""

    placement: Placement
    launch: Launch


class _AwaitSecondNode(msgspec.Struct, frozen=True):
    """The second node is not ready yet, or still has the idle taint."""

    placement: Placement


class _TaintSharedNode(msgspec.Struct, frozen=True):
    """The second node is ready. The taint must be in place a cycle before the replacement pod is created."""

    placement: Placement
    tainted_node: Node


class _ReleasePod(msgspec.Struct, frozen=True):
    """The shared node has the taint, so the pod is released from its ReplicaSet."""

    placement: Placement
    tainted_node: Node
    release: HandOverPod


class _AwaitReplacementPod(msgspec.Struct, frozen=True):
    """An earlier cycle has released the pod."""

    tainted_node: Node | None
    """None once the taint is no longer needed."""


type _Step = _LaunchSecondNode | _AwaitSecondNode | _TaintSharedNode | _ReleasePod | _AwaitReplacementPod


class Separation(msgspec.Struct, frozen=True):
    """This cycle's progress in separating the replicas of one Deployment. It is never stored.

    ``with_separation`` applies the step's placement and launch, and ``separation_actions`` its taint and release.
    The placement moves no pod. It makes the rest of the plan treat the second node as needed, and not as empty.
    """

    step: _Step | None = None
    """None if there is nothing to do, or nothing can be done now."""
    backoffs: Backoffs = {}
    """The back-offs that start in this cycle."""
    next_at: datetime | None = None
    """When the daemon should decide again, even if nothing changes in the cluster."""

    @property
    def is_under_way(self) -> bool:
        """Whether an earlier cycle has released the pod, so that the separation has to be finished."""
        return isinstance(self.step, _AwaitReplacementPod)


def plan_separation(cluster: ClusterState, scheduled: SchedulingResult) -> Separation:
    """Return the next step for one Deployment. ``scheduled`` has the placements of pending pods, which come first."""
    snapshot = cluster.snapshot
    # A hand-over that has begun is finished first, even if separation has been paused or disabled since.
    for pod in cluster.once(released_pods.find_released_pods):
        wait = separation_waits.separation_wait(cluster, pod)
        if wait is not None:
            return Separation(_AwaitReplacementPod(wait.tainted_node), next_at=wait.until)

    is_ec2_readable = snapshot.instances is not None
    is_enabled = snapshot.disrupt and snapshot.settings.hand_over and is_ec2_readable
    if not is_enabled or not cluster.once(pods_sharing_one_node) or not has_two_serving_workers(cluster):
        return Separation()
    return _first_possible_step(cluster, scheduled)


def _first_possible_step(cluster: ClusterState, scheduled: SchedulingResult) -> Separation:
    """Examine workloads in turn until one can make progress, and return its step."""
    snapshot = cluster.snapshot
    wake_up_times: list[datetime] = []
    separation = Separation()
    searches = 0
    for replicas in _replicas_to_examine(cluster):
        earliest_time = _earliest_separation_time(cluster, replicas)
        if earliest_time > snapshot.now:
            wake_up_times.append(earliest_time)
            continue
        if separation_blocker(cluster, replicas):
            continue
        separation = _next_step(cluster, replicas, scheduled)
        searches += 1
        # An impossible launch starts a back-off. Stop then too, because a second try would double the cycle's work.
        if separation.step is not None or separation.backoffs or searches == _MAX_SEARCHES_PER_CYCLE:
            break
    return replace(separation, next_at=earliest_after(snapshot.now, separation.next_at, *wake_up_times))


def _replicas_to_examine(cluster: ClusterState) -> Iterator[ColocatedReplicas]:
    """Yield this cycle's share of the workloads whose replicas are on one node. Moves in progress come first."""
    pods_by_owner = cluster.once(pods_sharing_one_node)
    owner_uids = sorted(uid for uid, pods in pods_by_owner.items() if pods[0].owner_kind == "ReplicaSet")
    if len(owner_uids) > _MAX_SEARCHES_PER_CYCLE:
        # The order rotates, so that workloads which cannot be separated do not keep the others waiting forever.
        # With 7 workloads, successive turns start at index 0, 3, 6, 2, 5, and so on.
        turn = int(cluster.snapshot.now.timestamp() // _ROTATION_INTERVAL.total_seconds())
        first = turn * _MAX_SEARCHES_PER_CYCLE % len(owner_uids)
        owner_uids = owner_uids[first:] + owner_uids[:first]
    in_progress = [uid for uid in _owners_with_move_in_progress(cluster) if uid in pods_by_owner]
    queue = list(dict.fromkeys(in_progress + owner_uids))
    for owner_uid in queue[:_MAX_WORKLOADS_PER_CYCLE]:
        replicas = colocated_replicas(cluster, owner_uid)
        if replicas is not None:
            yield replicas


def _owners_with_move_in_progress(cluster: ClusterState) -> Iterator[str]:
    """Yield the UIDs of the controllers for which a pod is being released, a node tainted, or a node launched."""
    snapshot = cluster.snapshot
    attempt_by_owner = backoffs.of_kind(backoffs.stored_in(snapshot), BackoffKind.SEPARATION)
    for owner_uid, attempt in attempt_by_owner.items():
        if snapshot.now < attempt.failed_at + _RELEASE_RETRY_PERIOD:
            yield owner_uid
    for node in snapshot.nodes:
        if node.has_move_taint:
            yield from sorted({pod.owner_uid for pod in cluster.pods_by_node.get(node.name, ())})
    claims_by_pod = cluster.once(second_nodes.recent_claims_by_pod)
    if claims_by_pod:
        for owner_uid, pods in cluster.once(pods_sharing_one_node).items():
            if any(pod.key in claims_by_pod for pod in pods):
                yield owner_uid


def _earliest_separation_time(cluster: ClusterState, replicas: ColocatedReplicas) -> datetime:
    """Return when the replicas have been ready for long enough, and the back-off of their last separation is over."""
    attempt = backoffs.find_last(cluster.snapshot, BackoffKind.SEPARATION, replicas.youngest.owner_uid)
    # The back-off starts with the release, and must not prevent a retry of that same release.
    if attempt is None or _is_being_released(cluster, replicas):
        return replicas.settled_at
    return max(replicas.settled_at, attempt.until)


def _is_being_released(cluster: ClusterState, replicas: ColocatedReplicas) -> bool:
    """Return whether an earlier cycle has just planned the release, which the pod does not show yet."""
    attempt = backoffs.find_last(cluster.snapshot, BackoffKind.SEPARATION, replicas.youngest.owner_uid)
    is_recent = attempt is not None and cluster.snapshot.now < attempt.failed_at + _RELEASE_RETRY_PERIOD
    return is_recent and replicas.node.has_move_taint


def _next_step(cluster: ClusterState, replicas: ColocatedReplicas, scheduled: SchedulingResult) -> Separation:
    """Return the next step for replicas that may be separated now."""
    pod = replicas.youngest  # ``separated_pods`` and ``second_nodes`` rely on this choice of the pod to move
    second_node = second_nodes.existing_second_node(cluster, replicas, scheduled)
    if second_node is None:
        return _launch_step(cluster, replicas, scheduled)
    placement = Placement(pod.key, node=second_node.name)
    # This asks what a drain would ask before an eviction: can the planned node take the pod now?
    is_ready = pod.key in PodPlacements.of(cluster, SchedulingResult(placements=(placement,))).ready_targets
    # An empty node has the idle taint, so kube-scheduler would like it no better than the tainted shared node. The
    # placement makes the daemon remove that taint, so wait until it is gone.
    if second_node.is_idle or not is_ready:
        return Separation(_AwaitSecondNode(placement))
    if not replicas.node.has_move_taint:
        return Separation(_TaintSharedNode(placement, replicas.node))

    reason = Reason(SEPARATION_REASON, f"{describe_colocation(cluster, replicas)}, so one moves to another node")
    step = _ReleasePod(placement, replicas.node, release_actions.release(cluster, pod, reason))
    is_retry = _is_being_released(cluster, replicas)
    new_backoffs = {} if is_retry else backoffs_after_release(cluster, replicas, reason)
    return Separation(step, new_backoffs, next_at=cluster.snapshot.now + _RELEASE_RETRY_PERIOD)


def backoffs_after_release(cluster: ClusterState, replicas: ColocatedReplicas, reason: Reason) -> Backoffs:
    """Return the back-offs that start when a pod is released."""
    pod = replicas.youngest
    # The back-off starts before the outcome is known, so it also slows down moves that something else keeps undoing.
    last_attempt = backoffs.find_last(cluster.snapshot, BackoffKind.SEPARATION, pod.owner_uid)
    attempt = backoffs.after_failure(cluster, BackoffKind.SEPARATION, last_attempt, reason)
    records = backoffs.by_stored_key(BackoffKind.SEPARATION, {pod.owner_uid: attempt})
    if only_worker := former_only_worker(cluster, replicas):
        # The second node may exist only for a burst. This record lets consolidation bring the replicas back together
        # afterwards (``replica_spread``). Otherwise the moved replica would keep that node running forever.
        key = BackoffKind.ONLY_WORKER.key(only_worker_record_name(cluster, pod, only_worker))
        records[key] = backoffs.after_failure(cluster, BackoffKind.ONLY_WORKER, None, reason)
    return records


def _launch_step(cluster: ClusterState, replicas: ColocatedReplicas, scheduled: SchedulingResult) -> Separation:
    """Return the step for replicas that no existing node can take: launch a node, wait for it, or back off."""
    snapshot = cluster.snapshot
    pod = replicas.youngest
    kind = BackoffKind.SECOND_NODE
    last_failure = backoffs.find_last(snapshot, kind, pod.owner_uid)

    def back_off(message: str) -> Separation:
        failure = backoffs.after_failure(cluster, kind, last_failure, Reason(SEPARATION_REASON, message))
        return Separation(backoffs=backoffs.by_stored_key(kind, {pod.owner_uid: failure}), next_at=failure.until)

    for claim in second_nodes.claims_launched_for(cluster, replicas):
        is_starting = not claim.is_true("Initialized") and not claim.is_being_removed
        if is_starting:
            return Separation(_AwaitSecondNode(Placement(pod.key, claim=claim.name)))
        # The launch is over, and there is still no second node. Do not launch another at once.
        if backoffs.is_new_failure(last_failure, claim, None):
            return back_off(
                f"NodeClaim {claim.name} was launched for one of the replicas, but the replica could not move to that "
                "node"
            )
    if last_failure is not None and snapshot.now < last_failure.until:
        return Separation(next_at=last_failure.until)

    failures = backoffs.of_kind(backoffs.stored_in(snapshot), kind).values()
    delayed_launches = sum(failure.until > snapshot.now for failure in failures)
    if delayed_launches >= MAX_DELAYED_LAUNCHES or not second_nodes.may_launch_second_node(cluster, scheduled):
        return Separation()
    result = second_nodes.schedule_on_new_node(cluster, pod)
    if not result.launches:
        return back_off(_describe_impossible_launch(result))
    reason = Reason(
        SEPARATION_REASON,
        f"{describe_colocation(cluster, replicas)}, and no other node has free capacity for one of the replicas",
    )
    return Separation(_LaunchSecondNode(result.placements[0], replace(result.launches[0], reason=reason)))


def _describe_impossible_launch(result: SchedulingResult) -> str:
    """Return a message that says that no node can be launched, with the scheduler's first reason if it gave any."""
    message = "no other node has free capacity for a replica, and no new node can be launched"
    for failure in result.failures:
        for _pool, reason in failure.reasons:
            return f"{message}; {reason.message}"
    return message


def describe_backoff(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return a message about the back-off that delays the separation of these replicas, or "" if there is none."""
    snapshot = cluster.snapshot
    owner_uid = replicas.youngest.owner_uid
    attempt = backoffs.find_active(snapshot, BackoffKind.SEPARATION, owner_uid)
    if attempt is not None and not _is_being_released(cluster, replicas):
        return (
            "the last attempt to move a replica to another node failed, and the next is due at "
            f"{attempt.until:%Y-%m-%d %H:%M} UTC"
        )
    failure = backoffs.find_active(snapshot, BackoffKind.SECOND_NODE, owner_uid)
    return failure.reason.message if failure is not None else ""


def describe_colocation(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return a message such as "all 2 replicas of shop/web run on node a"."""
    workload = workload_key(cluster.snapshot, replicas.youngest)
    return f"all {len(replicas.pods)} replicas of {workload} run on node {replicas.node.name}"


def separated_pods(cluster: ClusterState, placements: Iterable[Placement]) -> list[Pod]:
    """Return the pods that a plan with these placements moves in order to separate them from their replicas."""
    placed_keys = {placement.pod for placement in placements}
    separated: list[Pod] = []
    for owner_uid, pods in cluster.once(pods_sharing_one_node).items():
        if not any(pod.key in placed_keys for pod in pods):
            continue
        replicas = colocated_replicas(cluster, owner_uid)
        if replicas is None or replicas.youngest.key not in placed_keys:
            continue
        # A placement does not say why the pod moves. If separation is blocked, the cause is a drain or the like.
        if not separation_blocker(cluster, replicas):
            separated.append(replicas.youngest)
    return separated


def with_separation(scheduled: SchedulingResult, separation: Separation) -> SchedulingResult:
    """Return the scheduling result with the replica's placement and launch added."""
    match separation.step:
        case None | _AwaitReplacementPod():
            return scheduled
        case _AwaitSecondNode(placement) | _TaintSharedNode(placement) | _ReleasePod(placement):
            return replace(scheduled, placements=(*scheduled.placements, placement))
        case _LaunchSecondNode(placement, launch):
            # `second_nodes.may_launch_second_node` rules out launches for pending pods, and `disrupt.plan_disruption`
            # those of replacement nodes.
            assert not scheduled.launches
            return replace(
                scheduled,
                placements=(*scheduled.placements, placement),
                launches=(launch,),
                price_nano_usd=launch.price_nano_usd,
                lower_bound_nano_usd=launch.price_nano_usd,
            )


def separation_actions(cluster: ClusterState, separation: Separation) -> list[SetMoveTaint | HandOverPod]:
    """Return the actions that release the step's pod, and that leave the move taint on only its ``tainted_node``."""
    match separation.step:
        case None | _LaunchSecondNode() | _AwaitSecondNode():
            return [*_move_taint_changes(cluster, tainted_node=None)]
        case _TaintSharedNode() | _AwaitReplacementPod() as step:
            return [*_move_taint_changes(cluster, step.tainted_node)]
        case _ReleasePod() as step:
            return [step.release, *_move_taint_changes(cluster, step.tainted_node)]


def _move_taint_changes(cluster: ClusterState, tainted_node: Node | None) -> Iterator[SetMoveTaint]:
    """Yield the actions that give this node the move taint, and remove it from all others."""
    for node in cluster.snapshot.nodes:
        needs_taint = tainted_node is not None and node.name == tainted_node.name
        if needs_taint == node.has_move_taint:
            continue
        if needs_taint:
            message = (
                f"node {node.name} runs all replicas of a Service, and is temporarily tainted {names.MOVE_TAINT}, so "
                "that the replica that Joinery moves starts on another node"
            )
        else:
            message = f"node {node.name} no longer needs the taint {names.MOVE_TAINT}"
        yield SetMoveTaint(Reason(SEPARATION_REASON, message), object_ref(node.meta), needs_taint)
