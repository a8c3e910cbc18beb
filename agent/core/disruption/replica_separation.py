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

Steps 3 and 5 are called a hand-over (``single_replica_hand_over``). With it, the Service never has fewer ready pods.
``plan_separation`` derives each cycle's step from the taint and the released pod, so a restarted daemon can finish the
move, and a taint that no move needs is removed in the next cycle.

Two back-offs, both stored by the ReplicaSet's UID, limit retries: ``BackoffKind.SEPARATION`` starts with each release,
and ``BackoffKind.SECOND_NODE`` when a launch is impossible or has not helped.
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
    has_two_serving_workers,
    only_worker_record_name,
    pods_sharing_one_node,
    separation_blocker,
    was_only_worker,
)
from agent.core.draining import single_replica_hand_over as hand_over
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
"""No launch is tried while this many are backing off. Their records would crowd out other back-offs."""
_RELEASE_RETRY_PERIOD: Final = timedelta(seconds=30)
"""How long a release is retried if the pod's update fails.

It counts from ``ended_at`` of the ``SEPARATION`` back-off, which is the time at which the release was planned.
"""


class Separation(msgspec.Struct, frozen=True):
    """This cycle's step towards separating the replicas of one Deployment.

    No step is stored: each cycle derives it anew from the cluster. The steps, in order, with the fields that each sets:

    * Nothing to do, or backing off: at most ``backoffs`` and ``next_at``.
    * Launch a second node: ``placement`` and ``launch``.
    * Wait until the second node is ready and has no idle taint: ``placement``.
    * Taint the shared node: ``placement`` and ``tainted_node``.
    * Release the pod: ``placement``, ``tainted_node`` and ``release``.
    * Wait for the replacement pod: ``is_under_way``, and ``tainted_node`` for as long as the taint is needed.

    ``with_separation`` applies the placement and the launch, and ``separation_actions`` the taint and the release.
    """

    placement: Placement | None = None
    """Where the replica is expected to go."""
    launch: Launch | None = None
    """The node to launch for the replica, if no existing one can take it."""
    tainted_node: Node | None = None
    """The node that should have the move taint. It is removed from all others."""
    release: HandOverPod | None = None
    """The action that releases the pod from its ReplicaSet."""
    backoffs: Backoffs = {}
    """The back-offs that start in this cycle."""
    next_at: datetime | None = None
    """When the daemon should decide again, even if nothing changes in the cluster."""
    is_under_way: bool = False
    """Whether an earlier cycle has released the pod. ``plan_disruption`` drops any other step if it disrupts a node."""

    @property
    def has_second_node(self) -> bool:
        """Whether this step has found a node for the replica, which may still have to be launched."""
        return self.placement is not None


def plan_separation(cluster: ClusterState, scheduled: SchedulingResult) -> Separation:
    """Return the next step for one Deployment. ``scheduled`` has the placements of pending pods, which come first."""
    snapshot = cluster.snapshot
    # A hand-over that has begun is finished first, even if separation has been paused or disabled since.
    for pod in cluster.once(hand_over.released_pods):
        wait = hand_over.separation_wait(cluster, pod)
        if wait is not None:
            return Separation(tainted_node=wait.tainted_node, next_at=wait.until, is_under_way=True)

    is_ec2_readable = snapshot.instances is not None
    is_enabled = snapshot.disrupt and snapshot.settings.hand_over and is_ec2_readable
    if not is_enabled or not cluster.once(pods_sharing_one_node) or not has_two_serving_workers(cluster):
        return Separation()
    return _first_possible_step(cluster, scheduled)


def _first_possible_step(cluster: ClusterState, scheduled: SchedulingResult) -> Separation:
    """Examine workloads in turn until one can make progress, and return its step."""
    snapshot = cluster.snapshot
    wake_up_times: list[datetime] = []
    new_backoffs: Backoffs = {}
    step = Separation()
    searches = 0
    for replicas in _replicas_to_examine(cluster):
        earliest_time = _earliest_separation_time(cluster, replicas)
        if earliest_time > snapshot.now:
            wake_up_times.append(earliest_time)
            continue
        if separation_blocker(cluster, replicas):
            continue
        step = _next_step(cluster, replicas, scheduled)
        new_backoffs |= step.backoffs
        searches += 1
        # An impossible launch starts a back-off. Stop then too, because a second try would double the cycle's work.
        if step.has_second_node or step.backoffs or searches == _MAX_SEARCHES_PER_CYCLE:
            break
    next_at = earliest_after(snapshot.now, step.next_at, *wake_up_times)
    return replace(step, backoffs=new_backoffs, next_at=next_at)


def _replicas_to_examine(cluster: ClusterState) -> Iterator[ColocatedReplicas]:
    """Yield this cycle's share of the workloads whose replicas are on one node. Moves in progress come first."""
    pods_by_owner = cluster.once(pods_sharing_one_node)
    owner_uids = sorted(uid for uid, pods in pods_by_owner.items() if pods[0].owner_kind == "ReplicaSet")
    if len(owner_uids) > _MAX_SEARCHES_PER_CYCLE:
        # The order rotates, so that workloads which cannot be separated do not keep the others waiting forever.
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
        if snapshot.now < attempt.ended_at + _RELEASE_RETRY_PERIOD:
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
    is_recent = attempt is not None and cluster.snapshot.now < attempt.ended_at + _RELEASE_RETRY_PERIOD
    return is_recent and replicas.node.has_move_taint


def _next_step(cluster: ClusterState, replicas: ColocatedReplicas, scheduled: SchedulingResult) -> Separation:
    """Return the next step for replicas that may be separated now. It has no placement if they get no second node."""
    pod = replicas.youngest  # ``separated_pods`` and ``second_nodes`` rely on this choice of the pod to move
    second_node = second_nodes.existing_second_node(cluster, replicas, scheduled)
    if second_node is None:
        return _launch_step(cluster, replicas, scheduled)
    placement = Placement(pod.key, node=second_node.name)
    is_ready = pod.key in PodPlacements.of(cluster, SchedulingResult(placements=(placement,))).ready_targets
    # An empty node has the idle taint, so kube-scheduler would like it no better than the tainted shared node. The
    # placement makes the daemon remove that taint, so wait until it is gone.
    if second_node.is_idle or not is_ready:
        return Separation(placement)
    # The taint must be in place before the replacement pod is created, so the release waits for a later cycle.
    if not replicas.node.has_move_taint:
        return Separation(placement, tainted_node=replicas.node)

    reason = Reason(SEPARATION_REASON, f"{describe_colocation(cluster, replicas)}, so one moves to another node")
    release = hand_over.release(cluster, pod, reason)
    retry_until = cluster.snapshot.now + _RELEASE_RETRY_PERIOD
    step = Separation(placement, tainted_node=replicas.node, release=release, next_at=retry_until)
    if _is_being_released(cluster, replicas):
        return step  # a retry; the back-offs have started already
    return replace(step, backoffs=backoffs_after_release(cluster, replicas, reason))


def backoffs_after_release(cluster: ClusterState, replicas: ColocatedReplicas, reason: Reason) -> Backoffs:
    """Return the back-offs that start when a pod is released."""
    pod = replicas.youngest
    # The back-off starts before the outcome is known, so it also slows down moves that something else keeps undoing.
    last_attempt = backoffs.find_last(cluster.snapshot, BackoffKind.SEPARATION, pod.owner_uid)
    attempt = backoffs.after_failure(cluster, BackoffKind.SEPARATION, last_attempt, reason)
    records = backoffs.by_stored_key(BackoffKind.SEPARATION, {pod.owner_uid: attempt})
    if was_only_worker(cluster, replicas):
        # The second node may exist only for a burst. This record lets consolidation bring the replicas back together
        # afterwards (``replica_spread``). Otherwise the moved replica would keep that node running forever.
        key = BackoffKind.ONLY_WORKER.key(only_worker_record_name(cluster, pod, replicas.node))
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
            return Separation(Placement(pod.key, claim=claim.name))
        # The launch is over, and there is still no second node. Do not launch another at once.
        if backoffs.is_new_failure(last_failure, claim, None):
            return back_off(f"NodeClaim {claim.name} was launched for one of them, and could not take it")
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
        SEPARATION_REASON, f"{describe_colocation(cluster, replicas)}, and no other node has free capacity for one"
    )
    return Separation(result.placements[0], launch=replace(result.launches[0], reason=reason))


def _describe_impossible_launch(result: SchedulingResult) -> str:
    """Return a message that says that no node can be launched, with the scheduler's first reason if it gave any."""
    message = "no other node has free capacity, and none can be launched"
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
        return f"its last attempt has not kept them apart, and the next is due at {attempt.until:%Y-%m-%d %H:%M} UTC"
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
        # A placement does not carry its reason. If separation is blocked, the pod moves for another, such as a drain.
        if not separation_blocker(cluster, replicas):
            separated.append(replicas.youngest)
    return separated


def with_separation(scheduled: SchedulingResult, separation: Separation) -> SchedulingResult:
    """Return the scheduling result with the replica's placement and launch added.

    If ``separation`` has a launch, ``scheduled`` must have none, because its launches and prices are overwritten. Two
    checks ensure that: ``second_nodes.may_launch_second_node`` for the launches of pending pods, and
    ``disrupt.plan_disruption`` for replacement nodes.
    """
    if separation.placement is None:
        return scheduled
    scheduled = replace(scheduled, placements=(*scheduled.placements, separation.placement))
    if separation.launch is None:
        return scheduled
    price = separation.launch.price_nano_usd
    return replace(scheduled, launches=(separation.launch,), price_nano_usd=price, lower_bound_nano_usd=price)


def separation_actions(cluster: ClusterState, separation: Separation) -> list[SetMoveTaint | HandOverPod]:
    """Return the actions that release the step's pod, and that leave the move taint on only its ``tainted_node``."""
    tainted_node = separation.tainted_node
    changes: list[SetMoveTaint | HandOverPod] = [separation.release] if separation.release is not None else []
    for node in cluster.snapshot.nodes:
        needs_taint = tainted_node is not None and node.name == tainted_node.name
        if needs_taint == node.has_move_taint:
            continue
        if needs_taint:
            message = f"node {node.name} runs all replicas of a Service, and is tainted {names.MOVE_TAINT} to move one"
        else:
            message = f"node {node.name} no longer needs the taint {names.MOVE_TAINT}"
        changes.append(SetMoveTaint(Reason(SEPARATION_REASON, message), object_ref(node.meta), needs_taint))
    return changes
