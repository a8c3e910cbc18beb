"""Moves one replica of a Deployment whose replicas all run on one node, so that its Service survives that node's loss.

kube-scheduler spreads replicas only over the nodes that can take them when they are created, and never moves them. So
the first new node to become Ready gets them all. One Deployment at a time is separated, in these steps:

1. Find another node with free capacity, or launch one (``second_nodes``).
2. Give the shared node a PreferNoSchedule taint, the move taint. Otherwise kube-scheduler may choose that node again:
   it prefers a node that has the image, and strongly prefers one without a zone label.
3. Release one pod from its ReplicaSet by changing its labels, so that the ReplicaSet creates a replacement pod. The
   released pod keeps serving, so the Service never has fewer ready pods.
4. Remove the taint as soon as the replacement has a node.
5. Return the pod to its ReplicaSet once the replacement is available or has failed. The ReplicaSet then deletes its
   surplus pod. This step is not planned here, but in ``draining.hand_overs.release_endings``.

Each cycle derives its step from the cluster, so a restarted daemon can finish the move. The first matching row applies:

    a released pod waits for its replacement     AwaitReplacementPod   (4)
    no second node, and one is starting for it   AwaitSecondNode       (1)
    no second node                               LaunchSecondNode      (1), or no step during a back-off
    the second node cannot take the pod yet      AwaitSecondNode       (1)
    the shared node has no move taint            TaintSharedNode       (2)
    otherwise                                    ReleasePod            (3)
"""

from datetime import datetime
from typing import Final

from msgspec.structs import replace

from agent.core.disruption.separation import attempts, second_nodes
from agent.core.disruption.separation.reporting import describe_colocation
from agent.core.disruption.separation.steps import (
    SEPARATION_REASON,
    AwaitReplacementPod,
    AwaitSecondNode,
    LaunchSecondNode,
    ReleasePod,
    Separation,
    TaintSharedNode,
)
from agent.core.disruption.separation.workload_queue import MAX_SEARCHES_PER_CYCLE, replicas_to_examine
from agent.core.disruption_blockers.colocated_replicas import ColocatedReplicas, pods_sharing_one_node
from agent.core.disruption_blockers.separation_blockers import separation_blocker
from agent.core.disruption_blockers.serving_workers import has_two_serving_workers
from agent.core.draining.hand_overs import release_actions, released_pods, separation_waits
from agent.core.draining.pod_destinations import PodPlacements
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.state.pod_owners import workload_key
from agent.model.plan import Placement
from agent.model.reasons import Reason
from agent.model.times import earliest_after

MAX_DELAYED_LAUNCHES: Final = 30
"""No launch is tried while this many workloads back off from launches. More would crowd out other stored back-offs."""


def plan_separation(cluster: ClusterState, scheduled: SchedulingResult) -> Separation:
    """Return the next step for one Deployment. ``scheduled`` has the placements of pending pods, which come first."""
    snapshot = cluster.snapshot
    # A move that has begun is finished first, even if separation has been paused or disabled since.
    for pod in cluster.once(released_pods.find_released_pods):
        wait = separation_waits.separation_wait(cluster, pod)
        if wait is not None:
            return Separation(AwaitReplacementPod(wait.tainted_node), next_at=wait.until)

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
    for replicas in replicas_to_examine(cluster):
        earliest_time = _earliest_separation_time(cluster, replicas)
        if earliest_time > snapshot.now:
            wake_up_times.append(earliest_time)
            continue
        if separation_blocker(cluster, replicas):
            continue
        separation = _next_step(cluster, replicas, scheduled)
        searches += 1
        # An impossible launch starts a back-off. Stop then too, because a second try would double the cycle's work.
        if separation.step is not None or separation.backoffs or searches == MAX_SEARCHES_PER_CYCLE:
            break
    return replace(separation, next_at=earliest_after(snapshot.now, separation.next_at, *wake_up_times))


def _earliest_separation_time(cluster: ClusterState, replicas: ColocatedReplicas) -> datetime:
    """Return when the replicas have been ready for long enough, and the back-off of their last separation is over."""
    next_attempt_at = attempts.next_attempt_at(cluster, replicas)
    return replicas.settled_at if next_attempt_at is None else max(replicas.settled_at, next_attempt_at)


def _next_step(cluster: ClusterState, replicas: ColocatedReplicas, scheduled: SchedulingResult) -> Separation:
    """Return the next step for replicas that may be separated now."""
    pod = replicas.pod_to_move
    second_node = second_nodes.existing_second_node(cluster, replicas, scheduled)
    if second_node is None:
        return _launch_step(cluster, replicas, scheduled)
    placement = Placement(pod.key, node=second_node.name)
    # This asks what a drain would ask before an eviction: can the planned node take the pod now?
    is_ready = pod.key in PodPlacements.of(cluster, SchedulingResult(placements=(placement,))).ready_targets
    # An empty node has the idle taint, so kube-scheduler would like it no better than the tainted shared node. The
    # placement makes the daemon remove that taint, so wait until it is gone.
    if second_node.is_idle or not is_ready:
        return Separation(AwaitSecondNode(placement))
    if not replicas.node.has_move_taint:
        return Separation(TaintSharedNode(placement, replicas.node))

    reason = Reason(SEPARATION_REASON, f"{describe_colocation(cluster, replicas)}, so one moves to another node")
    step = ReleasePod(placement, replicas.node, release_actions.release(cluster, pod, reason))
    is_retry = attempts.is_release_in_flight(cluster, replicas)
    new_backoffs = {} if is_retry else attempts.backoffs_after_release(cluster, replicas, reason)
    return Separation(step, new_backoffs, next_at=cluster.snapshot.now + attempts.RELEASE_RETRY_PERIOD)


def _launch_step(cluster: ClusterState, replicas: ColocatedReplicas, scheduled: SchedulingResult) -> Separation:
    """Return the step for replicas that no existing node can take: wait for a new node, back off, or launch one."""
    pod = replicas.pod_to_move
    workload = workload_key(cluster.snapshot, pod)
    for claim in second_nodes.claims_launched_for(cluster, replicas):
        if second_nodes.is_starting(claim):
            return Separation(AwaitSecondNode(Placement(pod.key, claim=claim.name)))
        # The launch is over, and there is still no second node. Do not launch another at once.
        if not attempts.is_launch_counted_as_failed(cluster, replicas, claim):
            message = (
                f"all replicas of {workload} still run on node {replicas.node.name}: Joinery launched NodeClaim "
                f"{claim.name} for one of them, but that node failed or cannot accept the pod; "
                "Joinery tries again later"
            )
            return attempts.back_off_from_launches(cluster, replicas, message)

    if launch_backoff := attempts.active_launch_backoff(cluster, replicas):
        return Separation(next_at=launch_backoff.until)
    has_too_many_backoffs = attempts.count_delayed_launches(cluster) >= MAX_DELAYED_LAUNCHES
    if has_too_many_backoffs or not second_nodes.may_launch_second_node(cluster, scheduled):
        return Separation()

    result = second_nodes.schedule_on_new_node(cluster, pod)
    if not result.launches:
        return attempts.back_off_from_launches(cluster, replicas, _describe_impossible_launch(workload, result))
    message = f"{describe_colocation(cluster, replicas)}, and no other node has free capacity for one of the replicas"
    launch = replace(result.launches[0], reason=Reason(SEPARATION_REASON, message))
    return Separation(LaunchSecondNode(result.placements[0], launch))


def _describe_impossible_launch(workload: str, result: SchedulingResult) -> str:
    """Return a message that says that no node can be launched, with the scheduler's first reason if it gave any."""
    message = f"no other node has free capacity for a replica of {workload}, and no new node can be launched"
    for failure in result.failures:
        for _pool, reason in failure.reasons:
            return f"{message}: {reason.message}"
    return message
