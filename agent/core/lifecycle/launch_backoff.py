"""Delays launches for pods whose new nodes keep ending early, or turn out unable to run them.

Without a delay, one broken workload or NodePool could launch instances in an endless loop. Two things count as a
failure, and each failure in a row doubles the delay (the *back-off*):

* A new node ends early, whatever the cause: it did not join, EC2 reclaimed it, or a user deleted it
  (``updated_backoffs``).
* A new node has joined, but the pod that it was launched for still needs another one (``backoffs_for_useless_nodes``).

Failures are counted per workload, that is, by the UID of the pods' owner, because a pod that is lost with its node
comes back under another name. A static NodePool (one with ``replicas``) launches without pods, so it has a back-off of
its own. ``pods_in_backoff`` tells provisioning which pods have to wait.

In a ``Backoff``, ``ended_at`` is the time of the last failure, and ``until`` the end of the delay. ``joined`` is True
here only if the failed node was initialized. Whether a NodeClaim is newer than the last failure is decided by the API
server's timestamps, not by the daemon's clock.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.failed_launches import MIN_SUCCESSFUL_UPTIME, failed_launches, initialized_since
from agent.core.scheduling.pod_classification import is_reschedulable, name_stem, pods_launched_for
from agent.core.state.backoffs import (
    BackoffKind,
    Backoffs,
    after_failure,
    by_stored_key,
    find_active,
    find_last,
    is_new_failure,
    of_kind,
    stored_in,
    trim_to_limit,
    without_forgotten,
)
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import PodKey, PoolName
from agent.model.plan import Backoff, Placement, StoredState
from agent.model.reasons import Reason, format_duration
from agent.model.times import earliest_after

_NOT_SERVED: Final = "NotServed"
"""The reason code for a *useless* node: a new one that cannot run the pod that it was launched for.

It is stored with the back-off, and ``_backoffs_recovered_by`` tells the two types of failure apart by it.
"""
_ANY_REVISION: Final = ""
"""The revision of a pod that has none, and of a back-off that applies to every revision of its workload."""
_NO_POD: Final = PodKey("")
"""The pod of a static pool's back-off."""

_BackoffId = tuple[BackoffKind, str]
"""The kind and the subject of a back-off: ``(LAUNCH, workload_id_of(pod))`` or ``(STATIC_POOL, pool name)``.

If the pod no longer exists and its owner is unknown, the subject is the pod's key instead.
"""


def updated_backoffs(cluster: ClusterState) -> Backoffs:
    """Return the stored back-offs of all kinds that are still remembered, with those for launches brought up to date.

    A launch back-off starts or grows when a new node ends early. It is removed when a later node starts successfully.
    """
    current = without_forgotten(cluster, stored_in(cluster.snapshot))
    failed_claims = [failure.claim for failure in failed_launches(cluster)]
    if not current and not failed_claims:
        return current

    other_backoffs = dict(current)
    launch_backoffs: dict[_BackoffId, Backoff] = {}
    for kind in (BackoffKind.LAUNCH, BackoffKind.STATIC_POOL):
        for subject in of_kind(current, kind):
            launch_backoffs[kind, subject] = other_backoffs.pop(kind.key(subject))

    pods_by_key = {pod.key: pod for pod in cluster.snapshot.pods}
    launch_backoffs = _without_recovered(cluster, launch_backoffs, pods_by_key)
    for claim in sorted(failed_claims, key=lambda claim: (_end_time(claim), claim.name)):
        launch_backoffs |= _backoffs_changed_by_failure(cluster, claim, launch_backoffs, pods_by_key)
    if failed_claims:
        # A failed NodeClaim may still exist after its replacement has started, for example if its drain hangs. It must
        # not bring back the back-off that was removed above.
        launch_backoffs = _without_recovered(cluster, launch_backoffs, pods_by_key)

    launch_backoffs_by_key = {kind.key(subject): backoff for (kind, subject), backoff in launch_backoffs.items()}
    return trim_to_limit(other_backoffs | launch_backoffs_by_key)


def _backoffs_changed_by_failure(
    cluster: ClusterState,
    claim: NodeClaim,
    launch_backoffs: Mapping[_BackoffId, Backoff],
    pods_by_key: Mapping[PodKey, Pod],
) -> dict[_BackoffId, Backoff]:
    """Return the new state of each back-off that this failed NodeClaim affects. Each counts the failure only once."""
    changed: dict[_BackoffId, Backoff] = {}
    for backoff_id, pod_key in _affected_backoffs(cluster, claim, pods_by_key).items():
        kind, _ = backoff_id
        previous = launch_backoffs.get(backoff_id)
        if previous is not None and previous.claim == claim.name:
            changed[backoff_id] = _with_latest_cause(cluster, claim, previous)
        elif is_new_failure(previous, claim, _end_time(claim)):
            backoff = _backoff_after_early_end(cluster, kind, claim, previous, pod_key)
            changed[backoff_id] = replace(backoff, revision=_revision(pods_by_key.get(pod_key)))
    return changed


def _without_recovered(
    cluster: ClusterState, launch_backoffs: Mapping[_BackoffId, Backoff], pods_by_key: Mapping[PodKey, Pod]
) -> dict[_BackoffId, Backoff]:
    """Return the back-offs for which no node has started successfully since their last failure."""
    if not launch_backoffs:
        return {}
    recovered: set[_BackoffId] = set()
    for claim in cluster.snapshot.claims:
        recovered.update(_backoffs_recovered_by(cluster, claim, launch_backoffs, pods_by_key))
    return {backoff_id: backoff for backoff_id, backoff in launch_backoffs.items() if backoff_id not in recovered}


def backoffs_for_useless_nodes(cluster: ClusterState, pods: Iterable[Pod], placements: Iterable[Placement]) -> Backoffs:
    """Return the back-offs that start or grow because ``pods`` cannot use the nodes that were launched for them.

    That shows when the plan's ``placements`` would launch yet another node for such a pod, or when the pod's node is
    being deleted and the pod has no placement at all.
    """
    placement_by_pod = {placement.pod: placement for placement in placements}
    pods_without_node = _pods_without_node(pods, placement_by_pod)
    if not pods_without_node:
        return {}

    backoff_by_workload: dict[str, Backoff] = {}
    for claim in cluster.snapshot.claims:
        for pod_key in pods_launched_for(claim):
            if pod_key not in pods_without_node:
                continue
            pod = pods_without_node[pod_key]
            if workload_id_of(pod) in backoff_by_workload:
                continue
            if pod_key not in placement_by_pod and claim.meta.deleted_at is None:
                continue  # no further node is launched for the pod, and this one may still take it
            backoff = _backoff_after_useless_node(cluster, claim, pod)
            if backoff is not None:
                backoff_by_workload[workload_id_of(pod)] = replace(backoff, revision=_revision(pod))
    return by_stored_key(BackoffKind.LAUNCH, backoff_by_workload)


def _pods_without_node(pods: Iterable[Pod], placement_by_pod: Mapping[PodKey, Placement]) -> dict[PodKey, Pod]:
    """Return the unbound pods that the plan places on no existing node or NodeClaim."""
    pods_without_node: dict[PodKey, Pod] = {}
    for pod in pods:
        fits_existing_node = pod.key in placement_by_pod and placement_by_pod[pod.key].launch is None
        # Gangs (pods that are scheduled all or nothing) have their own kind of back-off.
        if pod.node_name is None and not fits_existing_node and not pod.gang:
            pods_without_node[pod.key] = pod
    return pods_without_node


def _backoff_after_useless_node(cluster: ClusterState, claim: NodeClaim, pod: Pod) -> Backoff | None:
    """Return the pod's next back-off, or None if the NodeClaim's node was not useless or is counted already."""
    node = cluster.node_of(claim)
    pool = cluster.pool_of(claim)
    if node is None or pool is None or claim.is_test_node or not _is_useless(cluster, claim, node, pod):
        return None
    previous = find_last(cluster.snapshot, BackoffKind.LAUNCH, workload_id_of(pod))
    if previous is not None:
        assert claim.meta.created_at is not None, "an object of the API server"
        # Nodes that were launched together count as one failure. For a useless node, ``ended_at`` is when it joined.
        if previous.claim == claim.name or claim.meta.created_at < previous.ended_at:
            return None

    backoff = after_failure(
        cluster,
        BackoffKind.LAUNCH,
        previous,
        _useless_node_reason(cluster, node),
        pool=pool,
        pod=pod.key,
        claim=claim.name,
        failed_at=node.meta.created_at,
    )
    if previous is None:
        # The first failure delays nothing, because Joinery may have learned from that node, such as its real size.
        return replace(backoff, until=cluster.snapshot.now)
    return backoff


def _is_useless(cluster: ClusterState, claim: NodeClaim, node: Node, pod: Pod) -> bool:
    """Return whether launching the node for the pod, which is still pending, achieved nothing.

    That is so if the node runs no pod of the same workload, and no pod that was already pending when it joined.
    """
    pods_on_node = _reschedulable_pods(cluster, claim)
    if pod.placeholder_for is not None:
        # The pod is not real: it stands for headroom (spare capacity), which has served its purpose if any pod uses it.
        return not pods_on_node and not claim.is_being_removed

    joined_at = node.meta.created_at or cluster.snapshot.now
    if (pod.meta.created_at or joined_at) > joined_at:
        return False  # the node was launched for an earlier pod with the same name, as in a StatefulSet
    if find_last(cluster.snapshot, BackoffKind.SCHEDULER_REFUSES, pod.meta.uid or pod.key) is not None:
        return False  # ``scheduler_disagreements`` already has a back-off for this pod
    for other_pod in pods_on_node:
        was_pending_at_join = (other_pod.meta.created_at or joined_at) < joined_at
        if was_pending_at_join or workload_id_of(other_pod) == workload_id_of(pod):
            return False
    return True


def _useless_node_reason(cluster: ClusterState, node: Node) -> Reason:
    """Return the reason for a node that cannot run its pod. It names the node's largest pod as the likely cause."""
    pods = (pod for pod in cluster.pods_by_node.get(node.name, ()) if not pod.is_finished)
    largest = max(pods, key=lambda pod: (pod.requests.cpu_milli, pod.requests.memory_bytes), default=None)
    hint = f", where the largest other pod is {largest.key}" if largest is not None else ""
    return Reason(_NOT_SERVED, f"the pod cannot run on node {node.name}{hint}")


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
        scheduler_backoff = find_active(snapshot, BackoffKind.SCHEDULER_REFUSES, pod.meta.uid or pod.key)
        backoff = find_active(snapshot, BackoffKind.LAUNCH, workload_id_of(pod))
        if backoff is None:
            # If the pod was gone when its node failed, its owner was unknown, so the back-off is stored under its key.
            backoff = find_active(snapshot, BackoffKind.LAUNCH, pod.key)

        if scheduler_backoff is not None and pod.key not in retried:
            reasons[pod.key] = scheduler_backoff.reason
        elif backoff is not None and backoff.revision in {_ANY_REVISION, _revision(pod)}:
            reasons[pod.key] = _reason_for_delayed_pod(backoff)
    return reasons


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


def workload_id_of(pod: Pod) -> str:
    """Return the ID of the pod's workload, under which failures are counted: its owner's UID, else its UID or key."""
    return pod.owner_uid or pod.meta.uid or pod.key


def _revision(pod: Pod | None) -> str:
    """Return the revision of a StatefulSet's pod, or ``_ANY_REVISION`` for other pods.

    A back-off applies only to the revision that failed. A Deployment needs none: each revision has its own ReplicaSet.
    """
    return pod.meta.labels.get(names.CONTROLLER_REVISION_HASH, _ANY_REVISION) if pod is not None else _ANY_REVISION


def _end_time(claim: NodeClaim) -> datetime | None:
    """Return when the NodeClaim was deleted, or else when it was interrupted; None if neither has happened.

    An interruption counts as the end because the replacement is launched at that moment. Unlike
    ``FailedLaunch.ended_at``, this time moves on to the deletion, and ``_with_latest_cause`` then updates the back-off.
    """
    return claim.meta.deleted_at or claim.interruption


def _backoffs_recovered_by(
    cluster: ClusterState,
    claim: NodeClaim,
    launch_backoffs: Mapping[_BackoffId, Backoff],
    pods_by_key: Mapping[PodKey, Pod],
) -> Iterator[_BackoffId]:
    """Yield the back-offs that can be removed because this NodeClaim's node got further than their last failed one."""
    initialized_at = initialized_since(claim)
    if initialized_at is None or _end_time(claim) is not None:
        return
    if names.ADOPTED_INSTANCE in claim.meta.annotations:
        return  # a NodeClaim that was rebuilt for a running instance looks new, but its node may be old
    if all(initialized_at <= backoff.ended_at for backoff in launch_backoffs.values()):
        return  # a shortcut for the many nodes that are older than every failure

    for backoff_id in _affected_backoffs(cluster, claim, pods_by_key):
        _, subject = backoff_id
        backoff = launch_backoffs.get(backoff_id)
        if backoff is None or initialized_at <= backoff.ended_at:
            continue
        if backoff.joined and cluster.snapshot.now - initialized_at < MIN_SUCCESSFUL_UPTIME:
            continue  # the failed node became ready too, so this one must also survive for a while
        if backoff.reason.code == _NOT_SERVED and not _runs_workload(cluster, claim, subject):
            continue  # the failed node could not run the workload, so this one must show that it can
        yield backoff_id


def _runs_workload(cluster: ClusterState, claim: NodeClaim, workload_id: str) -> bool:
    return any(workload_id_of(pod) == workload_id for pod in _reschedulable_pods(cluster, claim))


def _reschedulable_pods(cluster: ClusterState, claim: NodeClaim) -> list[Pod]:
    """Return the pods on the NodeClaim's node that would need another node without it."""
    node = cluster.node_of(claim)
    if node is None:
        return []
    return [pod for pod in cluster.pods_by_node.get(node.name, ()) if is_reschedulable(pod)]


def _affected_backoffs(
    cluster: ClusterState, claim: NodeClaim, pods_by_key: Mapping[PodKey, Pod]
) -> dict[_BackoffId, PodKey]:
    """Return the back-offs that this NodeClaim's success or failure affects, each with a pod to name in messages.

    There is one for each workload that the NodeClaim was launched for or runs, and one for its pool if that is static.
    """
    if claim.is_test_node:
        return {}
    running_pod_keys = [pod.key for pod in _reschedulable_pods(cluster, claim)]
    example_pods: dict[_BackoffId, PodKey] = {}
    for pod_key in (*pods_launched_for(claim), *running_pod_keys):
        # A pod that was lost with the node no longer exists, but its replacement has the same owner and name prefix.
        pod = pods_by_key.get(pod_key) or cluster.once(_unbound_pods_by_name_stem).get(name_stem(pod_key))
        subject = workload_id_of(pod) if pod is not None else str(pod_key)
        example_pods.setdefault((BackoffKind.LAUNCH, subject), pod_key)
    pool = cluster.pool_of(claim)  # None if the NodePool has been deleted
    if pool is not None and pool.replicas is not None:
        example_pods[BackoffKind.STATIC_POOL, pool.name] = _NO_POD
    return example_pods


def _unbound_pods_by_name_stem(cluster: ClusterState) -> dict[str, Pod]:
    """Return one unbound pod of each controller, by the prefix of the key that the controller's pods share."""
    return {name_stem(pod.key): pod for pod in cluster.unbound_pods if pod.owner_uid}


def _backoff_after_early_end(
    cluster: ClusterState, kind: BackoffKind, claim: NodeClaim, previous: Backoff | None, pod_key: PodKey
) -> Backoff:
    """Return the back-off that follows ``previous`` (None for a first failure) now that this NodeClaim has failed."""
    reason = _early_end_reason(cluster, claim)
    pool = cluster.pools_by_name[claim.pool or PoolName("")]  # failed_launches() checked that it exists
    backoff = after_failure(
        cluster, kind, previous, reason, pool=pool, pod=pod_key, claim=claim.name, failed_at=_end_time(claim)
    )
    return replace(backoff, joined=claim.is_true("Initialized"))


def _with_latest_cause(cluster: ClusterState, claim: NodeClaim, backoff: Backoff) -> Backoff:
    """Return the back-off that already counts this NodeClaim, with the time and cause of its end as now known."""
    instance = cluster.instance_of_claim(claim)
    # EC2 may report the cause late. "UserInitiated" is usually Joinery's own termination of the failed instance.
    if instance is not None and not instance.alive and "UserInitiated" not in instance.state_reason:
        backoff = replace(backoff, reason=_early_end_reason(cluster, claim))
    return replace(backoff, ended_at=_end_time(claim))


def _early_end_reason(cluster: ClusterState, claim: NodeClaim) -> Reason:
    """Return why the NodeClaim's node ended early, quoting EC2 where possible."""
    instance = cluster.instance_of_claim(claim)
    instance_id = instance.id if instance is not None else (claim.provider_id or "").rpartition("/")[2]
    if instance is not None and instance.state not in {"pending", "running"}:
        outcome = "has stopped" if instance.alive else "was terminated"
        return Reason("InstanceGone", f"instance {instance_id} {outcome}{instance.state_reason_suffix}")
    if claim.interruption is not None:
        return Reason("Interrupted", f"EC2 gave notice that it will reclaim instance {instance_id}")
    if not claim.is_true("Registered"):
        return Reason("RegistrationTimeout", f"instance {instance_id} did not join")

    node_name = claim.node_name or instance_id
    initialized_at = initialized_since(claim)
    ended_at = _end_time(claim)
    if initialized_at is None or ended_at is None:
        return Reason("Unhealthy", f"node {node_name} joined, but did not become ready for pods")
    lifetime = format_duration((ended_at - initialized_at).total_seconds())
    return Reason("NodeDeleted", f"node {node_name} disappeared {lifetime} after it was ready")


def _reason_for_delayed_pod(backoff: Backoff) -> Reason:
    nodes = "the last node" if backoff.tries == 1 else f"each of the last {backoff.tries} nodes"
    brief = f"{nodes} for such pods was lost early or could not run them, most recently because {backoff.reason}"
    retry = f"the next launch is at {backoff.until:%H:%M:%S} UTC"
    if backoff.tries > 1:  # the first delay is over before a user could type the command
        retry += ", or immediately after `joinery resume`"
    return Reason("BackOff", f"{brief}; {retry}", brief=brief)
