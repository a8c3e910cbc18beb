"""The rules that block a node's disruption because a pod must not be evicted, as under a PodDisruptionBudget (PDB).

Each ``blocked_by_…`` function returns a blocker, or None if it does not block the node. ``blocking_rules.RULES`` says
to which reasons for disruption it applies.

In a *hand-over*, Joinery starts a pod's replacement before it evicts the pod. In a *switchover*, it cordons a node so
that an operator moves its primary away and lifts its PDB.
"""

from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker, format_time
from agent.core.disruption_blockers.candidates import Candidate, all_pods_of
from agent.core.disruption_blockers.recently_moved_pods import movable_again_at
from agent.core.disruption_blockers.switchovers import failed_switchover_of
from agent.core.disruption_blockers.unmovable_pods import first_bare_pod
from agent.core.draining.delay_warnings import describe_finished_pods, endless_work_advice
from agent.core.draining.evictions.awaited_pods import must_stop_before_termination
from agent.core.draining.evictions.removal import STUCK_AFTER
from agent.core.draining.hand_overs import separation_waits
from agent.core.draining.workloads.downtime_causes import DowntimeCause, find_pdb_cause
from agent.core.scheduling.do_not_disrupt import find_pod_protection
from agent.core.scheduling.eviction_rules import pdbs_blocking_eviction, protected_until
from agent.core.scheduling.gangs import gang_name
from agent.core.scheduling.pod_classification import is_active, is_reschedulable
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.names import PodKey

_PENDING_COUNTS_AS_RUNNING_FOR: Final = timedelta(minutes=10)
"""A Pending pod younger than this will probably be running, and so be protected by its PDB, when the drain begins."""


def blocked_by_bare_pod(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod that no controller would create again."""
    bare_pods = (pod for pod in candidate.pods if not pod.owner_kind)
    # A pod that is being handed over to separate replicas has no controller either, but its replacement is on the way.
    pod = first_bare_pod(pod for pod in bare_pods if separation_waits.separation_wait(cluster, pod) is None)
    if pod is None:
        return None
    message = f"pod {pod.key} has no controller, so it would not be recreated after an eviction"
    return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.NO_CONTROLLER, cause=DowntimeCause.NO_CONTROLLER)


def blocked_by_protected_pod(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node whose pod has do-not-disrupt or the like, unless ``blocked_by_unrepeatable_work`` reports it."""
    now = cluster.snapshot.now
    for pod in all_pods_of(cluster, candidate):
        protection_end = protected_until(pod, now)
        if protection_end is None or pod in candidate.must_finish_pods:
            continue
        # Without a permanent protection, it is do-not-disrupt with a duration.
        annotation = find_pod_protection(pod) or names.DO_NOT_DISRUPT
        message = f'pod {pod.key} is annotated {annotation}: "{pod.meta.annotations.get(annotation)}"'
        is_permanent = protection_end == datetime.max.replace(tzinfo=now.tzinfo)
        if not is_permanent:
            message += f", which protects it until {format_time(protection_end, now)}"
        until = None if is_permanent else protection_end
        return DisruptionBlocker(
            f"Pod {pod.key}", message, BlockerKind.PROTECTED_POD, until, DowntimeCause.DO_NOT_DISRUPT
        )
    return None


def blocked_by_pdb(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node if a PDB would reject a pod's eviction, unless ``blocked_by_unrepeatable_work`` reports it."""
    if not cluster.pdbs_by_namespace:
        return None
    for pod in all_pods_of(cluster, candidate):
        blocker = pdb_blocker_of(cluster, candidate, pod)
        if blocker is not None and is_reschedulable(pod) and pod not in candidate.must_finish_pods:
            return replace(blocker, cause=find_pdb_cause(cluster, pod))
    return None


def pdb_blocker_of(cluster: ClusterState, candidate: Candidate, pod: Pod) -> DisruptionBlocker | None:
    """Return a blocker if a PDB would reject this pod's eviction, else None."""
    if not is_active(pod):
        return None
    created_at = pod.meta.created_at
    is_pending = pod.phase == "Pending"
    if is_pending and created_at is not None and cluster.snapshot.now - created_at < _PENDING_COUNTS_AS_RUNNING_FOR:
        pod = replace(pod, phase="Running")
    pdbs = pdbs_blocking_eviction(cluster, pod)
    if not pdbs:
        return None

    pdb_name = f"PodDisruptionBudget {pdbs[0].key}"
    if len(pdbs) > 1:
        all_names = ", ".join(sorted(pdb.meta.name for pdb in pdbs))
        message = f"pod {pod.key} has several PodDisruptionBudgets ({all_names}), so it cannot be evicted"
    else:
        message = f"{pdb_name} does not allow pod {pod.key} to be evicted"
    failed_switchover = failed_switchover_of(cluster, candidate)
    if failed_switchover is None:
        return DisruptionBlocker(pdb_name, message, BlockerKind.PDB)
    next_switchover_at = failed_switchover.until  # the PDB does not end then, but is worth checking again
    return DisruptionBlocker(pdb_name, f"{message}; {failed_switchover.reason}", BlockerKind.PDB, next_switchover_at)


def blocked_by_protected_pod_or_pdb(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Return a blocker if an annotation or a PDB protects a pod that would be evicted, else None."""
    return blocked_by_protected_pod(cluster, candidate) or blocked_by_pdb(cluster, candidate)


def blocked_by_unrepeatable_work(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with pods that have to finish, because nothing would run them again."""
    if not candidate.must_finish_pods:
        return None
    advice = endless_work_advice(candidate.must_finish_pods, cluster.snapshot.now)
    message = (
        f"it is kept until {describe_finished_pods(candidate.must_finish_pods)}, "
        f"because nothing would rerun such a pod after an eviction{advice}"
    )
    return DisruptionBlocker(
        f"Pod {candidate.must_finish_pods[0].key}", message, BlockerKind.WORK, cause=DowntimeCause.RUNS_ONCE
    )


def blocked_by_long_job(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a Job's pod that has run for long, and would have to start over."""
    if not candidate.long_job_pods:
        return None
    advice = endless_work_advice(candidate.long_job_pods, cluster.snapshot.now)
    message = (
        f"it is kept until {describe_finished_pods(candidate.long_job_pods)}, "
        f"because an eviction would discard the progress{advice}"
    )
    return DisruptionBlocker(
        f"Pod {candidate.long_job_pods[0].key}", message, BlockerKind.WORK, cause=DowntimeCause.RETRIED
    )


def blocked_by_gang(_cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node that runs part of a gang (pods that start together). An eviction would restart the whole gang."""
    if not candidate.gangs:
        return None
    # Without a terminationGracePeriod, the drain waits for the pods that have to finish, and so restarts nothing.
    never_evicted = candidate.must_finish_pods if candidate.claim.termination_grace_seconds is None else ()
    for pod in candidate.pods:
        gang = gang_name(pod)
        gang_nodes = candidate.gangs.get(gang)
        if gang_nodes and pod not in never_evicted:
            message = (
                f"pod {pod.key} belongs to gang {gang} (pods that are scheduled all or nothing), which runs on "
                f"{len(gang_nodes)} nodes; moving the pod would restart the whole gang"
            )
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.GANG, cause=DowntimeCause.GANG)
    return None


def blocked_by_terminating_pods(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod that is still terminating.

    The pod may be finishing its work, which a drain's deadline would cut short. Besides, its capacity is soon free.
    """
    for pod in cluster.pods_by_node.get(candidate.node.name, ()):
        if pod.meta.deleted_at is None or pod.is_tied_to_node:
            continue
        if must_stop_before_termination(pod, cluster.snapshot.now):
            message = f"pod {pod.key} is still terminating"
            until = pod.meta.deleted_at + STUCK_AFTER  # a pod's ``deleted_at`` is the end of its grace period
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.TERMINATING_POD, until)
    return None


def blocked_by_recent_move(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod that has just been moved, or whose workload's last move did not go as planned."""
    snapshot = cluster.snapshot
    if not (backoffs.stored_in(snapshot) or snapshot.configmap.stored.recent_moves):
        return None  # saves looking at each pod
    recently_moved: list[tuple[datetime, PodKey]] = []
    for pod in candidate.pods:
        if backoff := backoffs.find_active(snapshot, BackoffKind.MOVE, pod.owner_uid):
            return DisruptionBlocker(f"Pod {pod.key}", backoff.reason.message, BlockerKind.BACKOFF, backoff.until)
        if backoff := backoffs.find_active(snapshot, BackoffKind.OUT_OF_MEMORY, pod.owner_uid):
            end = format_time(backoff.until, snapshot.now)
            message = f"{backoff.reason.message}, so consolidation does not move that workload's pods until {end}"
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.RECENT_MOVE, backoff.until)
        if movable_at := movable_again_at(cluster, pod):
            recently_moved.append((movable_at, pod.key))
    if not recently_moved:
        return None

    until, pod_key = max(recently_moved)
    # The message speaks of the workload, because the pod may also be a replica that was added during the move.
    message = (
        f"pod {pod_key} is not moved until {format_time(until, snapshot.now)} (the setting moveAgainAfterSeconds), "
        "because a pod of the same workload was moved recently"
    )
    return DisruptionBlocker(f"Pod {pod_key}", message, BlockerKind.RECENT_MOVE, until)
