"""Decides what happens to the NodeClaims, nodes and instances that already exist: steps 2 and 5 of ``decide``.

Each part runs in a ``barrier.guard`` block. If the block raises, its variables keep the fallback values that were
assigned before it.

An *orphan* is an instance that Joinery launched, but that has no NodeClaim. An object is *busy* while an action from an
earlier cycle is still running on it. Nothing is decided for it meanwhile.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime

import msgspec
from msgspec.structs import replace

from agent.core.admission.certificate_requests import plan_csr_reviews
from agent.core.admission.serving_certificates import notices as serving_notices
from agent.core.disruption import rebalance_recommendations
from agent.core.disruption.oversized_job_nodes import shrink_times
from agent.core.disruption_blockers.recently_moved_pods import recent_moves
from agent.core.draining import (
    target_group_membership,
)
from agent.core.draining.deleted_pools.foreground_deletion import unblock_pool_deletions
from agent.core.draining.deleted_pools.stuck_nodes import deleted_pool_warnings
from agent.core.draining.drain_steps import DrainPlanner
from agent.core.draining.hand_overs import release_endings
from agent.core.draining.rollbacks import rollback_notices, rollback_steps
from agent.core.draining.workloads import local_data_tracking
from agent.core.draining.workloads.move_records import ready_counts_before_moves
from agent.core.exception_barrier import ExceptionBarrier
from agent.core.in_process_state import next_in_process_state
from agent.core.lifecycle import (
    instances_of_deleted_clusters,
    nodepool_status,
    orphaned_instances,
    protected_mode,
    retained_volumes,
)
from agent.core.lifecycle.cordoning.cordon_requests import CordonRequest, CordonRequests
from agent.core.lifecycle.last_pod_event_time import detect_pod_events
from agent.core.lifecycle.pod_network import network_test
from agent.core.lifecycle.pod_network_readiness import dead_peer_notices
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.node_steps import drain_fixed_worker, reconcile_claim, reconcile_deleted_claim
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import CordonReason
from agent.model.actions import Action, RecordPodEvent
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.stored_state import StoredState
from agent.model.kubernetes import Node, NodeClaim
from agent.model.names import ClaimName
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
    """What the drains request for each node. Empty until ``add_drains``."""


def reconcile_existing(cluster: ClusterState, barrier: ExceptionBarrier) -> ExistingResult:
    """Reconcile the NodeClaims that are not deleted, the orphans, and the certificate requests of kubelets."""
    snapshot = cluster.snapshot
    claim_results: dict[ClaimName, ReconcileResult] = {}
    for claim in snapshot.claims:
        if claim.name not in snapshot.busy and claim.meta.deleted_at is None:
            claim_results[claim.name] = ReconcileResult()
            with barrier.guard(f"the next step of NodeClaim {claim.name}"):
                claim_results[claim.name] = reconcile_claim(cluster, claim)

    actions: list[Action] = []
    notices: list[Notice] = []
    for result in claim_results.values():
        actions += result.actions
        notices += result.notices

    # If the sweep fails, what is already known about orphans is carried over.
    sweep = orphaned_instances.OrphanSweep(
        (), (), snapshot.in_process_state.orphans, snapshot.configmap.stored.orphans_awaiting_user
    )
    with barrier.guard("instances without a NodeClaim"):
        sweep = orphaned_instances.plan_sweep(cluster)
    actions += sweep.actions
    with barrier.guard("certificate requests"):
        actions += plan_csr_reviews(cluster)

    # A node's digest changes with its pods. ``shrink_at`` is, for each node that is far too large for its Jobs, the
    # time from which new Jobs no longer restart consolidateAfter.
    pod_events: tuple[RecordPodEvent, ...] = ()
    pod_digests = snapshot.in_process_state.pod_digests
    shrink_at = snapshot.in_process_state.shrink_at
    with barrier.guard("pod events"):
        shrink_at = shrink_times(cluster)
        pod_events, pod_digests = detect_pod_events(cluster, shrink_at)

    in_process_state = snapshot.in_process_state
    with barrier.guard("the in-process state"):
        in_process_state = replace(
            next_in_process_state(cluster, claim_results),
            orphans=sweep.orphans,
            pod_digests=pod_digests,
            shrink_at=shrink_at,
        )

    prices: dict[ClaimName, int] = {}
    with barrier.guard("node prices"):
        prices = _claim_prices(cluster)

    joined_claims = [cluster.claims_by_name[name] for name, result in claim_results.items() if result.joined]
    return ExistingResult(
        actions=tuple(actions),
        deferred_writes=_deferred_writes(cluster, in_process_state, joined_claims, pod_events, barrier),
        pod_events=pod_events,
        notices=(*notices, *sweep.notices, *_cluster_warnings(cluster, barrier)),
        stored_state=_next_stored_state(cluster, sweep, barrier),
        in_process_state=in_process_state,
        prices=prices,
        recheck_times=tuple(result.next_at for result in claim_results.values()),
    )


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


def _cluster_warnings(cluster: ClusterState, barrier: ExceptionBarrier) -> list[Notice]:
    """Return the warnings that follow from the cluster alone, whatever this plan does."""
    notices: list[Notice] = []
    with barrier.guard("nodes without a NodeClaim"):
        notices += orphaned_instances.untagged_node_notices(cluster)
    with barrier.guard("earlier clusters"):
        notices += instances_of_deleted_clusters.notices(cluster.snapshot)
    with barrier.guard("leftover disks"):
        notices += retained_volumes.notices(cluster.snapshot)
    with barrier.guard("unused data"):
        notices += local_data_tracking.data_warnings(cluster)
    with barrier.guard("pods that were rolled back"):
        notices += rollback_notices.notices(cluster)
    with barrier.guard("data on spot"):
        notices += local_data_tracking.data_on_spot_warnings(cluster)
    with barrier.guard("errors in manifests"):
        notices += nodepool_status.notices(cluster)
    with barrier.guard("target groups"):
        notices += target_group_membership.notices(cluster)
    with barrier.guard("dead peers of the pod network"):
        notices += dead_peer_notices(cluster)
    with barrier.guard("failed tests of the pod network"):
        notices += network_test.notices(cluster)
    with barrier.guard("serving certificates"):
        notices += serving_notices(cluster)
    return notices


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


def add_drains(
    cluster: ClusterState, existing: ExistingResult, scheduled: SchedulingResult, barrier: ExceptionBarrier
) -> ExistingResult:
    """Return ``existing`` with the next step of each deleted NodeClaim, and of each node under `joinery replace`.

    This comes after provisioning, because a drain needs to know where its pods can run, which ``scheduled`` says.
    """
    drains = DrainPlanner(cluster, scheduled)
    results: list[ReconcileResult] = []
    cordon_requests: dict[str, CordonRequest] = {}  # by node name

    def record(node: Node | None, result: ReconcileResult) -> None:
        results.append(result)
        if node is None:
            return
        # A node that is returning to its pool has several NodeClaims. The most restrictive request wins.
        if node.name not in cordon_requests or cordon_requests[node.name].state < result.cordon_request.state:
            cordon_requests[node.name] = result.cordon_request

    # A drain that is busy or raises gets ``no_change``, which keeps its cordon. With no request, it would lose that.
    no_change = ReconcileResult()
    for claim in cluster.snapshot.claims:
        if claim.meta.deleted_at is None:
            continue
        result = no_change
        if claim.name not in cluster.snapshot.busy:
            with barrier.guard(f"the next step of NodeClaim {claim.name}"):
                result = reconcile_deleted_claim(cluster, drains, claim)
        record(cluster.node_of(claim), result)

    for node in cluster.workers_being_replaced():
        result = no_change
        if node.name not in cluster.snapshot.busy:
            with barrier.guard(f"the drain of node {node.name}"):
                result = drain_fixed_worker(cluster, drains, node)
        record(node, result)

    with barrier.guard("deleted NodePools"):
        pool_warnings = tuple(deleted_pool_warnings(cluster, drains.by_node.values()))
        results.append(ReconcileResult(notices=pool_warnings))

    actions: list[Action] = []
    notices: list[Notice] = []
    for result in results:
        actions += result.actions
        notices += result.notices
    recheck_times = tuple(result.next_at for result in results)
    return replace(
        existing,
        actions=(*actions, *existing.actions),
        notices=(*notices, *existing.notices),
        recheck_times=recheck_times + existing.recheck_times,
        cordon_requests={CordonReason.DRAIN: cordon_requests},
    )
