"""Moves one replica of a Deployment whose replicas all run on one node, so that its Service survives that node's loss.

kube-scheduler spreads replicas only over the nodes that can take them when they are created, and never moves them. So
the first new node to become Ready gets them all. One Deployment at a time is separated, in these steps:

1. Find another node with free capacity, or launch one (``second_nodes``).
2. Give the shared node a soft taint. Without it, kube-scheduler may choose that node again: it prefers a node that has
   the image, and by far one without a zone label.
3. Release one pod from its ReplicaSet, which then creates a replacement pod. The released pod keeps serving.
4. Remove the taint as soon as the replacement has a node.
5. Return the pod once the replacement is available or has failed (``single_replica_hand_over``). The ReplicaSet then
   deletes its surplus pod: the replacement if that is not ready, else one of those that share a node.

So the Service never has fewer ready pods. Each step follows from the taint and the released pod, so any daemon can
finish the move, and a taint that no move needs is removed in the next cycle.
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
    only_worker_subject,
    pods_sharing_one_node,
    separation_blocker,
    was_only_worker,
)
from agent.core.draining import single_replica_hand_over as hand_over
from agent.core.draining.pod_destinations import Places
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind, Backoffs
from agent.core.state.cluster import ClusterState, target
from agent.core.state.pod_owners import workload_key
from agent.model import names
from agent.model.actions import HandOverPod, Launch, SetMoveTaint
from agent.model.kubernetes import Node, Pod
from agent.model.plan import Placement
from agent.model.reasons import Reason
from agent.model.times import earliest_after

CODE: Final = BackoffKind.SEPARATION.code
MOST_EXAMINED: Final = 25
"""How many workloads one cycle examines. If there are more, they take turns."""
MOST_SEARCHES: Final = 3
"""For how many of them one cycle searches all nodes for free capacity."""
TURN: Final = timedelta(seconds=30)
MOST_DELAYED_LAUNCHES: Final = 30
"""No launch is tried while this many are backing off. Their records would crowd out other back-offs."""
RELEASE_WITHIN: Final = timedelta(seconds=30)
"""How long a release is repeated if the pod's update fails."""


class Separation(msgspec.Struct, frozen=True):
    """This cycle's step towards separating the replicas of one Deployment. By default, there is nothing to do."""

    placement: Placement | None = None
    """Where the replica is expected to go."""
    launch: Launch | None = None
    tainted_node: Node | None = None
    """The node that should have the taint. No other should."""
    release: HandOverPod | None = None
    backoffs: Backoffs = {}
    """New back-offs."""
    next_at: datetime | None = None
    is_under_way: bool = False
    """Whether a pod has been released, so that the move is finished whatever else happens."""


def plan_separation(cluster: ClusterState, scheduled: SchedulingResult) -> Separation:
    """Return the next step for one Deployment. ``scheduled`` has the placements of pending pods, which come first."""
    snapshot = cluster.snapshot
    for pod in cluster.once(hand_over.released_pods):
        if (wait := hand_over.separation_wait(cluster, pod)) is not None:
            return Separation(tainted_node=wait.tainted_node, next_at=wait.until, is_under_way=True)
    is_enabled = snapshot.disrupt and snapshot.settings.hand_over and snapshot.machines is not None
    if not (is_enabled and cluster.once(pods_sharing_one_node) and has_two_serving_workers(cluster)):
        return Separation()

    due_times: list[datetime] = []
    new_backoffs: Backoffs = {}
    step = None
    searches = 0
    for replicas in _replicas_to_examine(cluster):
        due_at = _due_at(cluster, replicas)
        if due_at > snapshot.now:
            due_times.append(due_at)
            continue
        if separation_blocker(cluster, replicas):
            continue
        step = _next_step(cluster, replicas, scheduled)
        new_backoffs |= step.backoffs
        searches += 1
        # A refused launch starts a back-off, and ends the search too: a second try would double the cycle's work.
        if step.placement is not None or step.backoffs or searches == MOST_SEARCHES:
            break
    step = step or Separation()
    return replace(step, backoffs=new_backoffs, next_at=earliest_after(snapshot.now, step.next_at, *due_times))


def _replicas_to_examine(cluster: ClusterState) -> Iterator[ColocatedReplicas]:
    """Yield up to ``MOST_EXAMINED`` workloads whose replicas share a node. Those whose move has begun come first."""
    pods_by_owner = cluster.once(pods_sharing_one_node)
    owner_uids = sorted(uid for uid, pods in pods_by_owner.items() if pods[0].owner_kind == "ReplicaSet")
    if len(owner_uids) > MOST_SEARCHES:
        # The order rotates, so that workloads which cannot be separated do not keep the others waiting for ever.
        turn = int(cluster.snapshot.now.timestamp() // TURN.total_seconds())
        first = turn * MOST_SEARCHES % len(owner_uids)
        owner_uids = owner_uids[first:] + owner_uids[:first]
    begun = [uid for uid in _owners_with_begun_move(cluster) if uid in pods_by_owner]
    for owner_uid in list(dict.fromkeys(begun + owner_uids))[:MOST_EXAMINED]:
        if (replicas := colocated_replicas(cluster, owner_uid)) is not None:
            yield replicas


def _owners_with_begun_move(cluster: ClusterState) -> Iterator[str]:
    """Yield the UIDs of the controllers for which a pod is being released, a node tainted, or a node launched."""
    snapshot = cluster.snapshot
    for owner_uid, attempt in backoffs.of_kind(backoffs.stored(snapshot), BackoffKind.SEPARATION).items():
        if snapshot.now < attempt.ended_at + RELEASE_WITHIN:
            yield owner_uid
    for node in snapshot.nodes:
        if node.has_move_taint:
            yield from sorted({pod.owner_uid for pod in cluster.pods_on.get(node.name, ())})
    if launched_for := cluster.once(second_nodes.recent_claims_by_pod):
        for owner_uid, pods in cluster.once(pods_sharing_one_node).items():
            if any(pod.key in launched_for for pod in pods):
                yield owner_uid


def _due_at(cluster: ClusterState, replicas: ColocatedReplicas) -> datetime:
    """Return from when on the replicas may be separated: after they have settled, and after their back-off."""
    attempt = backoffs.last(cluster.snapshot, BackoffKind.SEPARATION, replicas.youngest.owner_uid)
    if attempt is None or _is_being_released(cluster, replicas):
        return replicas.due_at
    return max(replicas.due_at, attempt.until)


def _is_being_released(cluster: ClusterState, replicas: ColocatedReplicas) -> bool:
    """Return whether an earlier cycle has just planned the release, which the pod does not show yet."""
    attempt = backoffs.last(cluster.snapshot, BackoffKind.SEPARATION, replicas.youngest.owner_uid)
    is_recent = attempt is not None and cluster.snapshot.now < attempt.ended_at + RELEASE_WITHIN
    return is_recent and replicas.node.has_move_taint


def _next_step(cluster: ClusterState, replicas: ColocatedReplicas, scheduled: SchedulingResult) -> Separation:
    """Return the next step for replicas that may be separated now. It has no placement if they get no second node."""
    pod = replicas.youngest
    second_node = second_nodes.existing_second_node(cluster, replicas, scheduled)
    if second_node is None:
        return _launch_step(cluster, replicas, scheduled)
    placement = Placement(pod.key, node=second_node.name)
    # The placement removes the idle taint. With it, kube-scheduler would like that node no better than the shared one.
    is_ready = pod.key in Places.of(cluster, SchedulingResult(placements=(placement,))).ready
    if second_node.is_idle or not is_ready:
        return Separation(placement)
    if not replicas.node.has_move_taint:
        return Separation(placement, tainted_node=replicas.node)

    reason = Reason(CODE, f"{describe(cluster, replicas)}, so one moves to another node")
    release = hand_over.release(cluster, pod, reason)
    retries_end = cluster.snapshot.now + RELEASE_WITHIN
    step = Separation(placement, tainted_node=replicas.node, release=release, next_at=retries_end)
    if _is_being_released(cluster, replicas):
        return step
    return replace(step, backoffs=records_of_attempt(cluster, replicas, reason))


def records_of_attempt(cluster: ClusterState, replicas: ColocatedReplicas, reason: Reason) -> Backoffs:
    """Return the back-offs that start when a pod is released."""
    pod = replicas.youngest
    # The back-off starts before the outcome is known, so it also slows down moves that something else keeps undoing.
    last_attempt = backoffs.last(cluster.snapshot, BackoffKind.SEPARATION, pod.owner_uid)
    attempt = backoffs.after_failure(cluster, BackoffKind.SEPARATION, last_attempt, reason)
    records = backoffs.keyed(BackoffKind.SEPARATION, {pod.owner_uid: attempt})
    if was_only_worker(cluster, replicas):
        # Without this record, the moved replica would keep the node of a burst for ever (``replica_spread``).
        key = BackoffKind.ONLY_WORKER.key(only_worker_subject(cluster, pod, replicas.node))
        records[key] = backoffs.after_failure(cluster, BackoffKind.ONLY_WORKER, None, reason)
    return records


def _launch_step(cluster: ClusterState, replicas: ColocatedReplicas, scheduled: SchedulingResult) -> Separation:
    """Return the step for replicas that no existing node can take: launch a node, wait for it, or back off."""
    snapshot = cluster.snapshot
    pod = replicas.youngest
    kind = BackoffKind.SECOND_NODE
    last_failure = backoffs.last(snapshot, kind, pod.owner_uid)

    def back_off(message: str) -> Separation:
        failure = backoffs.after_failure(cluster, kind, last_failure, Reason(CODE, message))
        return Separation(backoffs=backoffs.keyed(kind, {pod.owner_uid: failure}), next_at=failure.until)

    for claim in second_nodes.claims_launched_for(cluster, replicas):
        if not (claim.is_true("Initialized") or claim.is_leaving):
            return Separation(Placement(pod.key, claim=claim.name))
        if backoffs.is_new_failure(last_failure, claim, None):
            return back_off(f"NodeClaim {claim.name} was launched for one of them, and could not take it")
    if last_failure is not None and snapshot.now < last_failure.until:
        return Separation(next_at=last_failure.until)

    failures = backoffs.of_kind(backoffs.stored(snapshot), kind).values()
    delayed_launches = sum(failure.until > snapshot.now for failure in failures)
    if delayed_launches >= MOST_DELAYED_LAUNCHES or not second_nodes.may_launch_second_node(cluster, scheduled):
        return Separation()
    result = second_nodes.schedule_on_new_node(cluster, pod)
    if not result.launches:
        messages = [why.message for refusal in result.refusals for _, why in refusal.reasons]
        return back_off("; ".join(["no other node has free capacity, and none can be launched", *messages[:1]]))
    reason = Reason(CODE, f"{describe(cluster, replicas)}, and no other node has free capacity for one")
    return Separation(result.placements[0], launch=replace(result.launches[0], reason=reason))


def why_delayed(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return a clause about the back-off that delays the separation of these replicas, or "" if there is none."""
    snapshot = cluster.snapshot
    owner_uid = replicas.youngest.owner_uid
    attempt = backoffs.active(snapshot, BackoffKind.SEPARATION, owner_uid)
    if attempt is not None and not _is_being_released(cluster, replicas):
        return f"its last attempt has not kept them apart, and the next is due at {attempt.until:%Y-%m-%d %H:%M} UTC"
    failure = backoffs.active(snapshot, BackoffKind.SECOND_NODE, owner_uid)
    return failure.reason.message if failure is not None else ""


def describe(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return a clause such as "all 2 replicas of shop/web run on node a"."""
    workload = workload_key(cluster.snapshot, replicas.youngest)
    return f"all {len(replicas.pods)} replicas of {workload} run on node {replicas.node.name}"


def separated_pods(cluster: ClusterState, placements: Iterable[Placement]) -> list[Pod]:
    """Return the pods that have one of a plan's ``placements`` because they share a node with all their replicas."""
    placed = {placement.pod for placement in placements}
    separated: list[Pod] = []
    for owner_uid, pods in cluster.once(pods_sharing_one_node).items():
        if not any(pod.key in placed for pod in pods):
            continue
        replicas = colocated_replicas(cluster, owner_uid)
        if replicas is not None and replicas.youngest.key in placed and not separation_blocker(cluster, replicas):
            separated.append(replicas.youngest)
    return separated


def with_separation(scheduled: SchedulingResult, separation: Separation) -> SchedulingResult:
    """Return the scheduling result with the replica's placement and launch added. No other launch may be in it."""
    if separation.placement is None:
        return scheduled
    scheduled = replace(scheduled, placements=(*scheduled.placements, separation.placement))
    if separation.launch is None:
        return scheduled
    price = separation.launch.price_nano_usd
    return replace(scheduled, launches=(separation.launch,), price_nano_usd=price, lower_bound_nano_usd=price)


def actions(cluster: ClusterState, separation: Separation) -> list[SetMoveTaint | HandOverPod]:
    """Return the step's release, and the changes after which only its ``tainted_node`` has the taint."""
    tainted_node = separation.tainted_node
    changes: list[SetMoveTaint | HandOverPod] = [separation.release] if separation.release is not None else []
    for node in cluster.snapshot.nodes:
        is_wanted = tainted_node is not None and node.name == tainted_node.name
        if is_wanted == node.has_move_taint:
            continue
        if is_wanted:
            message = f"node {node.name} runs all replicas of a Service, and is tainted {names.MOVE_TAINT} to move one"
        else:
            message = f"node {node.name} no longer needs the taint {names.MOVE_TAINT}"
        changes.append(SetMoveTaint(Reason(CODE, message), target(node.meta), is_wanted))
    return changes
