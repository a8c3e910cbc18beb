"""Updates what the daemon remembers from one cycle to the next (``snapshot.in_process_state``).

A decision is a pure function of one snapshot, but some rules need history: a rate limit, the number of failed joins in
a row, or how often EC2 has not listed an instance. So each plan carries an ``InProcessState``, which the daemon puts
into the next snapshot. ``next_in_process_state`` updates it during a decision, and ``with_action_result`` after an
action has run.

This state is lost when the daemon restarts. What has to survive a restart is in ``state_in_configmap``.
"""

from datetime import timedelta

import msgspec

from agent.core.draining.workloads.data_left_behind import last_nodes_of_writers
from agent.core.lifecycle.failed_launches import detect_failed_launch
from agent.core.lifecycle.image_bakes.builder_capacity import shorten_quota_errors
from agent.core.lifecycle.nodeclaim_launch import EC2_VISIBILITY_DELAY, stored_launch_request_of
from agent.core.lifecycle.nodepool_status import recent_joins
from agent.core.lifecycle.observed_allocatable.corrections import with_observed_allocatable
from agent.core.lifecycle.orphaned_instances import TERMINATION_LIMIT_WINDOW, OrphanSweep
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.state.cluster import ClusterState
from agent.model.actions import DeleteClaim
from agent.model.inputs.action_result import ActionResult
from agent.model.inputs.in_process_state import InProcessState
from agent.model.kubernetes import NodeClaim
from agent.model.names import ClaimName, ClaimUid, PoolName

_LAUNCH_RATE_WINDOW = timedelta(minutes=1)
"""How long a launch counts against the limit on launches per minute."""


def next_in_process_state(
    cluster: ClusterState,
    claim_results: dict[ClaimName, ReconcileResult],
    sweep: OrphanSweep,
    pod_digests: dict[ClaimUid, str],
) -> InProcessState:
    """Return the state for the next cycle: without expired entries, and with this cycle's observations.

    Args:
        cluster: The cluster, whose snapshot has the current state.
        claim_results: What this cycle does with each NodeClaim. Deleted NodeClaims are missing, and so are those
            with an action still in progress.
        sweep: This cycle's result for orphans, which are instances that Joinery launched but that have no NodeClaim.
        pod_digests: What ``detect_pod_events`` wants to remember about the pods on each NodeClaim's node.
    """
    snapshot = cluster.snapshot
    # This is the snapshot's state plus the allocatable that nodes report. Fields not replaced below carry over, so an
    # entry that is not expired here or by the module that owns it stays until the daemon restarts.
    state = with_observed_allocatable(cluster)
    claim_uids = {claim.uid for claim in snapshot.claims}

    # Many cycles see the same list of EC2 instances, which must be counted only once.
    listed_at = snapshot.instances_listed_at if snapshot.instances is not None else None
    is_new_listing = listed_at is not None and (state.last_listing_at is None or listed_at > state.last_listing_at)

    failed_joins = _failed_join_uids(cluster, claim_results)
    # A failed NodeClaim appears in several snapshots. It is remembered until it is gone, so that it counts only once.
    new_failures = failed_joins.difference(snapshot.in_process_state.counted_join_failures)
    counted_failures = failed_joins | claim_uids.intersection(state.counted_join_failures)

    return msgspec.structs.replace(
        state,
        capacity_errors=tuple(error for error in shorten_quota_errors(cluster) if error.until > snapshot.now),
        launch_errors={uid: error for uid, error in state.launch_errors.items() if uid in claim_uids},
        launch_sent_at={uid: time for uid, time in state.launch_sent_at.items() if uid in claim_uids},
        failed_checks={uid: time for uid, time in state.failed_checks.items() if uid in claim_uids},
        missed_listings=_count_missed_listings(cluster) if is_new_listing else state.missed_listings,
        last_listing_at=snapshot.instances_listed_at if is_new_listing else state.last_listing_at,
        launch_times=tuple(time for time in state.launch_times if snapshot.now - time < _LAUNCH_RATE_WINDOW),
        orphans=sweep.orphans,
        orphan_termination_times=tuple(
            time for time in state.orphan_termination_times if snapshot.now - time < TERMINATION_LIMIT_WINDOW
        ),
        join_failures=_count_join_failures(cluster, claim_results, new_failures),
        recent_joins=recent_joins(cluster, _join_outcomes(cluster, claim_results, new_failures)),
        counted_join_failures=tuple(sorted(counted_failures)),
        pod_digests=pod_digests,
        host_path_nodes=last_nodes_of_writers(cluster),
    )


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
    return msgspec.structs.replace(state, **changes)


def _count_missed_listings(cluster: ClusterState) -> dict[ClaimUid, int]:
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
        if instance_id not in snapshot.unqueried_instances and _is_listing_recent_enough(cluster, claim):
            counts[claim.uid] = snapshot.in_process_state.missed_listings.get(claim.uid, 0) + 1
    return counts


def _may_have_instance(claim: NodeClaim) -> bool:
    """Return whether the NodeClaim is launched, or has recorded a launch request that may have reached EC2."""
    return claim.provider_id is not None or stored_launch_request_of(claim) is not None


def _is_listing_recent_enough(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the current list of instances should include the NodeClaim's instance.

    EC2 may take ``EC2_VISIBILITY_DELAY`` from the launch request until it lists a new instance.
    """
    sent_at = cluster.snapshot.in_process_state.launch_sent_at.get(claim.uid)
    if sent_at is None:
        return True
    listed_at = cluster.snapshot.instances_listed_at
    return listed_at is not None and listed_at - sent_at >= EC2_VISIBILITY_DELAY


def _failed_join_uids(cluster: ClusterState, claim_results: dict[ClaimName, ReconcileResult]) -> frozenset[ClaimUid]:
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


def _count_join_failures(
    cluster: ClusterState, claim_results: dict[ClaimName, ReconcileResult], new_failures: frozenset[ClaimUid]
) -> dict[PoolName, int]:
    """Return how many joins in a row have failed in each pool, for ``protected_mode``. A join resets the count."""
    counts = dict(cluster.snapshot.in_process_state.join_failures)
    for claim in cluster.snapshot.claims:
        if claim.pool is None:
            continue
        if claim.uid in new_failures:
            counts[claim.pool] = counts.get(claim.pool, 0) + 1
        elif claim.name in claim_results and claim_results[claim.name].joined:
            counts[claim.pool] = 0
    return {pool: count for pool, count in counts.items() if count and pool in cluster.pools_by_name}


def _join_outcomes(
    cluster: ClusterState, claim_results: dict[ClaimName, ReconcileResult], new_failures: frozenset[ClaimUid]
) -> dict[PoolName, list[bool]]:
    """Return this cycle's joins (True) and new failures (False) by pool, for the NodePool's status."""
    outcomes: dict[PoolName, list[bool]] = {}
    for claim in cluster.snapshot.claims:
        has_joined = claim.name in claim_results and claim_results[claim.name].joined
        if claim.pool is not None and (has_joined or claim.uid in new_failures):
            outcomes.setdefault(claim.pool, []).append(has_joined)
    return outcomes
