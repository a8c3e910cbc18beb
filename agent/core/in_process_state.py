"""Updates what the daemon remembers from one cycle to the next (``snapshot.in_process_state``).

A decision is a pure function of one snapshot, but some rules need history: a rate limit, the number of failed joins in
a row, or how often EC2 has not listed an instance. So each plan carries an ``InProcessState``, which the daemon puts
into the next snapshot. ``next_in_process_state`` updates it during a decision, and ``with_action_result`` after an
action has run.

A *listing* is one poll of EC2's instances. An *orphan* is an instance that Joinery launched, but that has no NodeClaim.

This state is lost when the daemon restarts. What has to survive a restart is in ``state_in_configmap``.
"""

from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import NamedTuple

from msgspec.structs import replace

from agent.core.draining.workloads.data_left_behind import last_nodes_of_writers
from agent.core.lifecycle.failed_launches import detect_failed_launch
from agent.core.lifecycle.image_bakes.builder_capacity import shorten_quota_errors
from agent.core.lifecycle.nodeclaim_launch import EC2_VISIBILITY_DELAY, stored_launch_request_of
from agent.core.lifecycle.nodepool_status import recent_joins
from agent.core.lifecycle.observed_allocatable.corrections import with_observed_allocatable
from agent.core.lifecycle.orphaned_instances import TERMINATION_LIMIT_WINDOW
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.state.cluster import ClusterState
from agent.model.actions import DeleteClaim
from agent.model.inputs.action_result import ActionResult
from agent.model.inputs.in_process_state import InProcessState
from agent.model.kubernetes import NodeClaim
from agent.model.names import ClaimName, ClaimUid, PoolName

_LAUNCH_RATE_WINDOW = timedelta(minutes=1)
"""How long a launch counts against the limit on launches per minute."""


class _JoinAttempt(NamedTuple):
    """A NodeClaim whose node has joined in this cycle, or whose failure to join has not been counted yet."""

    pool: PoolName
    has_joined: bool
    is_new_failure: bool


def next_in_process_state(cluster: ClusterState, claim_results: Mapping[ClaimName, ReconcileResult]) -> InProcessState:
    """Return the state for the next cycle: without expired entries, and with this cycle's observations.

    ``claim_results`` says what this cycle does with each NodeClaim that is not deleted and has no action in progress.
    """
    # These two start from the snapshot's state. The later steps build on their result.
    state = replace(with_observed_allocatable(cluster), capacity_errors=shorten_quota_errors(cluster))
    state = _without_expired_entries(state, cluster)
    state = _with_listing_counted(state, cluster)
    state = _with_joins_counted(state, cluster, claim_results)
    return replace(state, host_path_nodes=last_nodes_of_writers(cluster))


def with_action_result(state: InProcessState, result: ActionResult) -> InProcessState:
    """Return a copy of the state with the result of an executed action, such as EC2's response to a launch."""
    changes: dict[str, object] = {}
    if result.launch_error is not None:
        claim_uid, launch_error = result.launch_error
        changes["launch_errors"] = state.launch_errors | {claim_uid: launch_error}
    if result.launch_sent is not None:
        claim_uid, sent_at = result.launch_sent
        changes["launch_sent_at"] = state.launch_sent_at | {claim_uid: sent_at}
        # Listings from before this launch request say nothing about its instance.
        changes["missed_listings"] = {uid: count for uid, count in state.missed_listings.items() if uid != claim_uid}
    if result.capacity_errors:
        changes["capacity_errors"] = (*state.capacity_errors, *result.capacity_errors)
    if result.orphan_terminated_at is not None:
        changes["orphan_termination_times"] = (*state.orphan_termination_times, result.orphan_terminated_at)
    if result.claim_created_at is not None:
        changes["launch_times"] = (*state.launch_times, result.claim_created_at)
    if result.failed_check is not None:
        claim_uid, failed_at = result.failed_check
        changes["failed_checks"] = state.failed_checks | {claim_uid: failed_at}
    return replace(state, **changes)


def _without_expired_entries(state: InProcessState, cluster: ClusterState) -> InProcessState:
    now = cluster.snapshot.now
    claim_uids = {claim.uid for claim in cluster.snapshot.claims}
    return replace(
        state,
        capacity_errors=tuple(error for error in state.capacity_errors if error.until > now),
        launch_errors={uid: error for uid, error in state.launch_errors.items() if uid in claim_uids},
        launch_sent_at={uid: time for uid, time in state.launch_sent_at.items() if uid in claim_uids},
        failed_checks={uid: time for uid, time in state.failed_checks.items() if uid in claim_uids},
        launch_times=tuple(time for time in state.launch_times if now - time < _LAUNCH_RATE_WINDOW),
        orphan_termination_times=tuple(
            time for time in state.orphan_termination_times if now - time < TERMINATION_LIMIT_WINDOW
        ),
        counted_join_failures=tuple(uid for uid in state.counted_join_failures if uid in claim_uids),
    )


def _with_listing_counted(state: InProcessState, cluster: ClusterState) -> InProcessState:
    """Count the snapshot's listing in ``missed_listings``, unless an earlier cycle has seen the same one."""
    listed_at = cluster.snapshot.instances_listed_at
    if cluster.snapshot.instances is None or listed_at is None:
        return state
    if state.last_listing_at is not None and listed_at <= state.last_listing_at:
        return state
    return replace(state, missed_listings=_count_missed_listings(state, cluster), last_listing_at=listed_at)


def _count_missed_listings(state: InProcessState, cluster: ClusterState) -> dict[ClaimUid, int]:
    """Return, by NodeClaim UID, from how many EC2 listings in a row its instance has been missing.

    A NodeClaim whose instance is listed, or cannot be expected in this listing, has no entry. At
    ``MISSED_LISTINGS_UNTIL_GONE``, the instance counts as gone, so counting too eagerly deletes live NodeClaims.
    """
    snapshot = cluster.snapshot
    counts = {}
    for claim in snapshot.claims:
        if not claim.uid or not _may_have_instance(claim) or cluster.is_instance_listed(claim):
            continue
        # An instance that has lost its tags is missing from the listing until EC2 is asked for it by ID.
        instance_id = (claim.provider_id or "").rpartition("/")[2]
        if instance_id not in snapshot.unqueried_instances and _is_listing_recent_enough(state, cluster, claim):
            counts[claim.uid] = state.missed_listings.get(claim.uid, 0) + 1
    return counts


def _may_have_instance(claim: NodeClaim) -> bool:
    """Return whether the NodeClaim is launched, or has recorded a launch request that may have reached EC2."""
    return claim.provider_id is not None or stored_launch_request_of(claim) is not None


def _is_listing_recent_enough(state: InProcessState, cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the current list of instances should include the NodeClaim's instance.

    EC2 may take ``EC2_VISIBILITY_DELAY`` from the launch request until it lists a new instance.
    """
    sent_at = state.launch_sent_at.get(claim.uid)
    if sent_at is None:
        return True
    listed_at = cluster.snapshot.instances_listed_at
    return listed_at is not None and listed_at - sent_at >= EC2_VISIBILITY_DELAY


def _with_joins_counted(
    state: InProcessState, cluster: ClusterState, claim_results: Mapping[ClaimName, ReconcileResult]
) -> InProcessState:
    # A failed NodeClaim appears in several snapshots. It is remembered until it is gone, so that it counts only once.
    new_failures = _failed_join_uids(cluster, claim_results).difference(state.counted_join_failures)
    attempts = []
    for claim in cluster.snapshot.claims:
        has_joined = claim.name in claim_results and claim_results[claim.name].joined
        if claim.pool is not None and (has_joined or claim.uid in new_failures):
            attempts.append(_JoinAttempt(claim.pool, has_joined, is_new_failure=claim.uid in new_failures))

    failures = _failures_in_a_row(state.join_failures, attempts)
    return replace(
        state,
        join_failures={pool: count for pool, count in failures.items() if count and pool in cluster.pools_by_name},
        recent_joins=recent_joins(cluster, _joins_by_pool(attempts)),
        counted_join_failures=tuple(sorted(new_failures.union(state.counted_join_failures))),
    )


def _failed_join_uids(cluster: ClusterState, claim_results: Mapping[ClaimName, ReconcileResult]) -> frozenset[ClaimUid]:
    """Return the UIDs of the NodeClaims that are being deleted and whose instance never joined the cluster.

    NodeClaims that Joinery disrupted, and the test nodes of `joinery try`, do not count.
    """
    failed_uids: set[ClaimUid] = set()
    for claim in cluster.snapshot.claims:
        if claim.is_true("Registered") or claim.is_true("DisruptionReason") or claim.is_test_node:
            continue
        actions = claim_results.get(claim.name, ReconcileResult()).actions
        is_deleted_by_plan = any(isinstance(action, DeleteClaim) for action in actions)
        if detect_failed_launch(cluster, claim, is_deleted_by_plan=is_deleted_by_plan) is not None:
            failed_uids.add(claim.uid)
    return frozenset(failed_uids)


def _failures_in_a_row(earlier: Mapping[PoolName, int], attempts: Iterable[_JoinAttempt]) -> dict[PoolName, int]:
    counts = dict(earlier)
    for attempt in attempts:
        counts[attempt.pool] = counts.get(attempt.pool, 0) + 1 if attempt.is_new_failure else 0
    return counts


def _joins_by_pool(attempts: Iterable[_JoinAttempt]) -> dict[PoolName, list[bool]]:
    joins: dict[PoolName, list[bool]] = {}
    for attempt in attempts:
        joins.setdefault(attempt.pool, []).append(attempt.has_joined)
    return joins
