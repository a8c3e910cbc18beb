"""Delays launches for workloads whose new nodes keep ending early, and ends the delay once a later node works.

The cause does not matter: the node did not join, EC2 reclaimed it, or a user deleted it. Without a delay, one broken
workload or NodePool could launch instances in an endless loop. Each failure in a row doubles the delay (the
*back-off*). A static NodePool (one with ``replicas``) launches without pods, so it has a back-off of its own.

In a ``Backoff``, ``failed_at`` is the time of the last failure, and ``until`` the end of the delay. ``joined`` is True
here only if the failed node was initialized. Whether a NodeClaim is newer than the last failure is decided by the API
server's timestamps, not by the daemon's clock.
"""

from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.failed_launches import MIN_SUCCESSFUL_UPTIME, failed_launches, initialized_since
from agent.core.lifecycle.launch_backoff.useless_nodes import NOT_SERVED
from agent.core.lifecycle.launch_backoff.workloads import reschedulable_pods, revision_of, workload_id_of
from agent.core.scheduling.pod_classification import name_stem, pods_launched_for
from agent.core.state.backoffs import (
    BackoffKind,
    Backoffs,
    after_failure,
    is_new_failure,
    of_kind,
    stored_in,
    trim_to_limit,
    without_forgotten,
)
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.names import PodKey, PoolName
from agent.model.reasons import Reason, format_duration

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
            changed[backoff_id] = replace(backoff, revision=revision_of(pods_by_key.get(pod_key)))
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
    if all(initialized_at <= backoff.failed_at for backoff in launch_backoffs.values()):
        return  # a shortcut for the many nodes that are older than every failure

    for backoff_id in _affected_backoffs(cluster, claim, pods_by_key):
        _, subject = backoff_id
        backoff = launch_backoffs.get(backoff_id)
        if backoff is None or initialized_at <= backoff.failed_at:
            continue
        if backoff.joined and cluster.snapshot.now - initialized_at < MIN_SUCCESSFUL_UPTIME:
            continue  # the failed node became ready too, so this one must also survive for a while
        if backoff.reason.code == NOT_SERVED and not _runs_workload(cluster, claim, subject):
            continue  # the failed node could not run the workload, so this one must show that it can
        yield backoff_id


def _runs_workload(cluster: ClusterState, claim: NodeClaim, workload_id: str) -> bool:
    return any(workload_id_of(pod) == workload_id for pod in reschedulable_pods(cluster, claim))


def _affected_backoffs(
    cluster: ClusterState, claim: NodeClaim, pods_by_key: Mapping[PodKey, Pod]
) -> dict[_BackoffId, PodKey]:
    """Return the back-offs that this NodeClaim's success or failure affects, each with a pod to name in messages.

    There is one for each workload that the NodeClaim was launched for or runs, and one for its pool if that is static.
    """
    if claim.is_test_node:
        return {}
    running_pod_keys = [pod.key for pod in reschedulable_pods(cluster, claim)]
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
    return replace(backoff, failed_at=_end_time(claim))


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
