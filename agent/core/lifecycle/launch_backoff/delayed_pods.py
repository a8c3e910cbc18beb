"""Tells provisioning which pods get no new node now, because the last nodes for them have failed, and until when.

This only reads the stored delays (*back-offs*). ``early_ends``, ``useless_nodes`` and ``scheduler_disagreements``
start them. A static NodePool (one with ``replicas``) launches without pods, so it has a back-off of its own.
"""

from collections.abc import Collection, Iterable
from datetime import datetime

from agent.core.lifecycle.launch_backoff.workloads import ANY_REVISION, revision_of, workload_id_of
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import find_active, of_kind, pod_subject, stored_in
from agent.core.state.cluster import ClusterState
from agent.model.inputs.stored_state import Backoff, StoredState
from agent.model.kubernetes import Pod
from agent.model.names import PodKey
from agent.model.reasons import Reason
from agent.model.times import earliest_after


def pods_in_backoff(
    cluster: ClusterState, pods: Iterable[Pod], retried: Collection[PodKey] = ()
) -> dict[PodKey, Reason]:
    """Return the pods for which a back-off forbids launching a node now, each with the reason.

    This includes pods that kube-scheduler keeps rejecting (see ``scheduler_disagreements``), except for those in
    ``retried``, which are allowed one new node.
    """
    snapshot = cluster.snapshot
    if not stored_in(snapshot):
        return {}
    reasons: dict[PodKey, Reason] = {}
    for pod in pods:
        scheduler_backoff = find_active(snapshot, BackoffKind.SCHEDULER_REFUSES, pod_subject(pod))
        backoff = find_active(snapshot, BackoffKind.LAUNCH, workload_id_of(pod))
        if backoff is None:
            # If the pod was gone when its node failed, its owner was unknown, so the back-off is stored under its key.
            backoff = find_active(snapshot, BackoffKind.LAUNCH, pod.key)

        if scheduler_backoff is not None and pod.key not in retried:
            reasons[pod.key] = scheduler_backoff.reason
        elif backoff is not None and backoff.revision in {ANY_REVISION, revision_of(pod)}:
            reasons[pod.key] = _reason_for_delayed_pod(backoff)
    return reasons


def _reason_for_delayed_pod(backoff: Backoff) -> Reason:
    if backoff.tries == 1:
        brief = f"the last node launched for pods like this one failed, because {backoff.reason}"
    else:
        brief = (
            f"the last {backoff.tries} nodes launched for pods like this one failed, most recently because "
            f"{backoff.reason}"
        )
    retry = f"the next launch is at {backoff.until:%H:%M:%S} UTC"
    if backoff.tries > 1:  # the first delay is over before a user could type the command
        retry += ", or immediately after `joinery resume`"
    return Reason("BackOff", f"{brief}; {retry}", brief=brief)


def next_backoff_end(cluster: ClusterState, state: StoredState) -> datetime | None:
    """Return the next time at which a back-off of an unbound pod or a static pool ends, or None if there is none."""
    if not state.backoffs:
        return None
    pod_subjects: set[str] = set()
    for pod in cluster.unbound_pods:
        pod_subjects |= {pod.meta.uid, workload_id_of(pod), pod.key}
    static_pools = {str(pool.name) for pool in cluster.snapshot.pools if pool.replicas is not None}
    subjects_by_kind = {
        BackoffKind.LAUNCH: pod_subjects,
        BackoffKind.SCHEDULER_REFUSES: pod_subjects,
        BackoffKind.STATIC_POOL: static_pools,
    }

    end_times = []
    for kind, subjects in subjects_by_kind.items():
        for subject, backoff in of_kind(state.backoffs, kind).items():
            if subject in subjects:
                end_times.append(backoff.until)
    return earliest_after(cluster.snapshot.now, *end_times)
