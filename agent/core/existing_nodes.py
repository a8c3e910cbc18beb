"""Decides what happens to the NodeClaims and instances that already exist, before any new ones are planned.

Deleted NodeClaims are left to ``drains_in_progress``, which runs after provisioning.

Each part runs behind the ``barrier``. If a ``guard`` block raises, its variables keep their earlier values. If the
function of a ``run`` raises, the result is the fallback value: the second argument.

An *orphan* is an instance that Joinery launched, but that has no NodeClaim. An object is *busy* while an action from an
earlier cycle is still running on it. Nothing is decided for it meanwhile.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.core.admission.certificate_requests import plan_csr_reviews
from agent.core.cluster_warnings import cluster_warnings
from agent.core.disruption import rebalance_recommendations
from agent.core.disruption.oversized_job_nodes import shrink_times
from agent.core.disruption_blockers.recently_moved_pods import recent_moves
from agent.core.draining import (
    target_group_membership,
)
from agent.core.draining.deleted_pools.foreground_deletion import unblock_pool_deletions
from agent.core.draining.hand_overs import release_endings
from agent.core.draining.rollbacks import rollback_steps
from agent.core.draining.workloads.move_records import ready_counts_before_moves
from agent.core.exception_barrier import ExceptionBarrier
from agent.core.in_process_state import next_in_process_state
from agent.core.lifecycle import (
    nodepool_status,
    orphaned_instances,
    protected_mode,
)
from agent.core.lifecycle.cordoning.cordon_requests import CordonRequests
from agent.core.lifecycle.last_pod_event_time import detect_pod_events
from agent.core.lifecycle.pod_network import network_test
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.node_steps import reconcile_claim
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState
from agent.model.actions import Action, RecordPodEvent
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.stored_state import StoredState
from agent.model.kubernetes import NodeClaim
from agent.model.names import ClaimName, ClaimUid
from agent.model.plan import Notice


class ExistingResult(msgspec.Struct, frozen=True):
    """What was decided about the NodeClaims, nodes and instances that already exist."""

    actions: tuple[Action, ...]
    deferred_writes: tuple[Action, ...]
    """Writes that can wait until launches and disruptions have begun, such as statuses."""
    pod_events: tuple[RecordPodEvent, ...]
    """Updates of lastPodEventTime, for the nodes that have gained or lost pods. Also in ``deferred_writes``."""
    notices: tuple[Notice, ...]
    stored_state: StoredState
    in_process_state: InProcessState
    prices: dict[ClaimName, int]
    """The price of each NodeClaim that was not being deleted, in nano-dollars per hour."""
    recheck_times: tuple[datetime | None, ...]
    """When each NodeClaim or drain needs another decision, even if nothing else changes. None: it does not."""
    cordon_requests: CordonRequests = {}
    """What the drains request for each node. Empty until ``drains_in_progress.add_drains``."""


class _PodChanges(NamedTuple):
    events: tuple[RecordPodEvent, ...]
    digests: dict[ClaimUid, str]
    """A digest of each node's pods, by which the next cycle sees whether they have changed."""
    shrink_at: dict[ClaimUid, datetime]
    """For each node that is far too large for its Jobs: from when new Jobs no longer count as pod events."""


def reconcile_existing(cluster: ClusterState, barrier: ExceptionBarrier) -> ExistingResult:
    """Reconcile the NodeClaims that are not deleted, the orphans, and the certificate requests of kubelets."""
    claim_results = _reconcile_claims(cluster, barrier)
    unchanged_orphans = orphaned_instances.OrphanSweep.unchanged(cluster)
    sweep = barrier.run("instances without a NodeClaim", unchanged_orphans, orphaned_instances.plan_sweep, cluster)
    csr_reviews = barrier.run("certificate requests", (), plan_csr_reviews, cluster)
    pod_changes = _detect_pod_changes(cluster, barrier)

    in_process_state = cluster.snapshot.in_process_state
    with barrier.guard("the in-process state"):
        in_process_state = replace(
            next_in_process_state(cluster, claim_results),
            orphans=sweep.orphans,
            pod_digests=pod_changes.digests,
            oversized_removable_at=pod_changes.shrink_at,
        )
    prices: dict[ClaimName, int] = barrier.run("node prices", {}, _claim_prices, cluster)

    claim_actions = [action for result in claim_results.values() for action in result.actions]
    claim_notices = [notice for result in claim_results.values() for notice in result.notices]
    joined_claims = [cluster.claims_by_name[name] for name, result in claim_results.items() if result.joined]
    return ExistingResult(
        actions=(*claim_actions, *sweep.actions, *csr_reviews),
        deferred_writes=_deferred_writes(cluster, in_process_state, joined_claims, pod_changes.events, barrier),
        pod_events=pod_changes.events,
        notices=(*claim_notices, *sweep.notices, *cluster_warnings(cluster, barrier)),
        stored_state=_next_stored_state(cluster, sweep, barrier),
        in_process_state=in_process_state,
        prices=prices,
        recheck_times=tuple(result.next_at for result in claim_results.values()),
    )


def _reconcile_claims(cluster: ClusterState, barrier: ExceptionBarrier) -> dict[ClaimName, ReconcileResult]:
    results: dict[ClaimName, ReconcileResult] = {}
    for claim in cluster.snapshot.claims:
        if claim.name not in cluster.snapshot.busy and claim.meta.deleted_at is None:
            part = f"the next step of NodeClaim {claim.name}"
            results[claim.name] = barrier.run(part, ReconcileResult(), reconcile_claim, cluster, claim)
    return results


def _detect_pod_changes(cluster: ClusterState, barrier: ExceptionBarrier) -> _PodChanges:
    """Return which nodes have gained or lost pods. What cannot be computed keeps the last cycle's value."""
    earlier = cluster.snapshot.in_process_state
    events: tuple[RecordPodEvent, ...] = ()
    digests, shrink_at = earlier.pod_digests, earlier.oversized_removable_at
    with barrier.guard("pod events"):
        shrink_at = shrink_times(cluster)
        events, digests = detect_pod_events(cluster, shrink_at)
    return _PodChanges(events, digests, shrink_at)


def _claim_prices(cluster: ClusterState) -> dict[ClaimName, int]:
    claims = cluster.snapshot.claims
    return {claim.name: price_of(cluster, claim) for claim in claims if claim.meta.deleted_at is None}


def _deferred_writes(
    cluster: ClusterState,
    in_process_state: InProcessState,
    joined_claims: Iterable[NodeClaim],
    pod_events: Sequence[RecordPodEvent],
    barrier: ExceptionBarrier,
) -> tuple[Action, ...]:
    """Return the writes that no launch needs to wait for. The nodes of ``joined_claims`` register in this cycle."""
    actions: list[Action] = []
    with barrier.guard("target groups"):
        actions += target_group_membership.target_group_changes(cluster)
    # After repeated failures to join, a NodePool is in protected mode, and launches only one test node at a time.
    with barrier.guard("protected mode"):
        pools_with_new_node = frozenset(claim.pool for claim in joined_claims if claim.pool is not None)
        actions += protected_mode.plan_protected_mode(cluster, in_process_state.join_failures, pools_with_new_node)
    with barrier.guard("deleted NodePools"):
        actions += unblock_pool_deletions(cluster)
    # In a hand-over, a single replica's replacement pod is started before the old pod is evicted.
    with barrier.guard("canceled hand-overs"):
        actions += release_endings.end_releases(cluster)
    with barrier.guard("pod rollbacks"):
        actions += rollback_steps.rollback_actions(cluster, {event.claim.name for event in pod_events})
    with barrier.guard("tests of the pod network"):
        actions += network_test.label_writes(cluster)
    actions += pod_events
    with barrier.guard("statuses of NodePools"):
        actions += nodepool_status.status_writes(cluster, in_process_state.recent_joins)
    return tuple(actions)


def _next_stored_state(
    cluster: ClusterState, sweep: orphaned_instances.OrphanSweep, barrier: ExceptionBarrier
) -> StoredState:
    """Return the stored state for the next cycle. ``assemble_plan`` adds the back-offs that this plan starts."""
    stored = replace(cluster.snapshot.configmap.stored, orphans_awaiting_user=sweep.awaiting_decision)
    with barrier.guard("offerings at risk"):
        stored = replace(stored, at_risk=rebalance_recommendations.recommendations_to_save(cluster.snapshot))
    with barrier.guard("rescheduled pods"):
        stored = replace(stored, recent_moves=recent_moves(cluster))
    # This needs the new ``recent_moves``: a controller that is missing there gets no count.
    with barrier.guard("replica counts before drains"):
        stored = replace(stored, replicas_before_drain=ready_counts_before_moves(cluster, stored.recent_moves))
    return stored
