"""Terminates a node before its replacement is launched, if the replacement needs the node's own slot.

Normally the replacement comes first. That is impossible in a full capacity reservation, and in a static NodePool (one
with ``spec.replicas``) that is at its node limit. A drifted node would stay there forever. So this method runs after
drift, expiration and repair, looks at the nodes that they could not replace, and checks by simulation whether freeing
the node's slot would help. If so, it deletes the node, and a later cycle launches the replacement.

The node's pods are pending meanwhile. So only one node of a pool is replaced this way at a time, and never for
consolidation. The setting terminateFirst turns this off.

A node's *slot* is what it uses up of a limit or a reservation. Below, ``method`` is the method that could not replace
the node, such as drift.
"""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Final

import msgspec

from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.methods.repair import RepairMethod, due_for_repair, tripped_breakers_if_repair_due
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation.removal import simulate
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.rules.pod_rules import (
    blocked_by_gang,
    blocked_by_protected_pod_or_pdb,
    blocked_by_unrepeatable_work,
)
from agent.core.disruption_blockers.unmovable_pods import find_stranded_pod
from agent.core.draining.waiting_drains import is_exempt_from_budgets, is_exempt_from_repair_budget
from agent.core.provisioning.provisioner import may_launch
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.scheduling.eviction_rules import find_violated_pdb
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState, object_ref
from agent.core.state.node_disruptions import why_replacement_needs_slot
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.names import ClassName, PoolName
from agent.model.reasons import Reason, pluralize

_MAX_TRIES_PER_POOL: Final = 3
"""At most this many nodes of a pool are simulated in one cycle. What blocks these usually blocks all."""
_RESERVATION_COUNT_LAG: Final = timedelta(minutes=5)
"""For this long after a node is replaced, EC2 may still count the old node against its capacity reservation."""


class TerminateFirst(DisruptionMethod):
    """Terminates a node before launching its replacement, when there is no capacity for both at once.

    It handles nodes that another method, such as drift, could not replace. The action carries that method's reason.
    """

    reason = "TerminateFirst"
    waits_for_jobs = False
    # The base class derives these two from the table of reasons, in which this method has no row.
    is_voluntary = True
    heeds_pause = True

    def __init__(self, *methods: DisruptionMethod) -> None:
        """Store the methods whose blocked nodes are handled, the most urgent first."""
        self._methods = methods

    def why_disrupt(self, cluster: ClusterState, candidate: Candidate) -> None:
        """Return None: this is a way of disrupting nodes, not a reason of its own."""
        del cluster, candidate

    def disrupt(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Plan the deletion of nodes whose replacement can only be launched after they are gone.

        At most one node of each pool is deleted. Does nothing if the feature is off or launches are suspended.
        """
        del candidates  # the nodes come from the other methods' entries in `plan.findings.blocked`
        cluster = plan.cluster
        if not cluster.snapshot.settings.terminate_first or not may_launch(cluster.snapshot):
            return

        tries_left = dict.fromkeys(cluster.pools_by_name, _MAX_TRIES_PER_POOL)
        for method in self._methods:
            conditions = (_RepairConditions if isinstance(method, RepairMethod) else _Conditions)(plan, method)
            for candidate in conditions.blocked_nodes():
                pool_name = candidate.pool.name
                limit = _describe_limit(cluster, candidate)
                if limit is None or tries_left[pool_name] == 0 or conditions.has_other_blocker(candidate):
                    continue
                is_terminated = _try_to_terminate(conditions, candidate, limit)
                tries_left[pool_name] = 0 if is_terminated else tries_left[pool_name] - 1


def _try_to_terminate(conditions: _Conditions, candidate: Candidate, limit: str) -> bool:
    """Terminate the node if that helps and is safe, and return whether it did. ``limit`` is for the messages."""
    plan, method = conditions.plan, conditions.method
    if not conditions.has_pool_recovered(candidate) or not _needs_own_slot(plan, candidate, method):
        return False
    if drain_obstacle := conditions.why_drain_would_hang(candidate):
        _reword_blocker(plan, candidate, method, f"{limit}, and it cannot be removed first: {drain_obstacle}")
        return False
    cause = method.why_disrupt(plan.cluster, candidate)
    message = f"{cause}; the node is removed before its replacement is launched, because {limit}"
    _terminate(plan, candidate, Reason(method.reason, message))
    return True


class _Conditions:
    """Says which of a method's blocked nodes may be terminated before they are replaced."""

    def __init__(self, plan: DisruptionPlanBuilder, method: DisruptionMethod) -> None:
        self.plan = plan
        self.method = method

    def blocked_nodes(self) -> list[Candidate]:
        """Return the nodes that the method wanted to replace and could not."""
        plan = self.plan
        blocked_names = {entry.node for entry in plan.findings.blocked if entry.reason == self.method.reason}
        blocked_names -= plan.disrupted
        return [c for c in plan.candidates if c.node.name in blocked_names]

    def has_other_blocker(self, candidate: Candidate) -> bool:
        """Return whether anything besides the lack of a replacement blocks the node's disruption."""
        plan, method = self.plan, self.method
        if find_stranded_pod(plan.cluster, candidate.pods, candidate.node.name) is not None:
            return True
        if self.is_blocked_by_gang(candidate) or method.find_blocker(plan.cluster, candidate) is not None:
            return True
        return method.is_voluntary and plan.budgets.find_blocker(candidate.pool, method.reason) is not None

    def is_blocked_by_gang(self, candidate: Candidate) -> bool:
        """Return whether the node has a gang (PodGroup), which would restart once for each of its nodes."""
        return blocked_by_gang(self.plan.cluster, candidate) is not None

    def has_pool_recovered(self, candidate: Candidate) -> bool:
        """Return whether the node's pool has recovered from its last replacement, so that this node may be next."""
        plan, pool = self.plan, candidate.pool
        claims = _claims_to_wait_for(plan.cluster, candidate)
        if _is_pool_changing(plan, pool, claims) or _is_short_of_nodes(plan, pool, len(claims)):
            return False
        return _reservation_id(candidate) is None or not _may_have_unreported_slot(plan.cluster, pool.name)

    def why_drain_would_hang(self, candidate: Candidate) -> str:
        """Return why the node's drain would have to wait while its evicted pods are pending, or "" if it would not."""
        cluster = self.plan.cluster
        blocker = blocked_by_protected_pod_or_pdb(cluster, candidate) or blocked_by_unrepeatable_work(
            cluster, candidate
        )
        if blocker is not None:
            return blocker.message

        # Pods without another node cannot become ready before this one is gone. So each PodDisruptionBudget must allow
        # all of them to be down at once.
        simulation = self.plan.simulate([candidate], self.method.reason, use_reserved=not self.method.is_voluntary)
        pending_pods = (pod for pod in candidate.pods if pod.key in simulation.unschedulable_pods)
        if violation := find_violated_pdb(cluster, pending_pods):
            pdb, unavailable_pods = violation
            pods = pluralize(len(unavailable_pods), "pod")
            return f"PodDisruptionBudget {pdb.key} does not allow {pods} to be down at once"
        return ""


class _RepairConditions(_Conditions):
    """How the conditions differ for an unhealthy node."""

    def blocked_nodes(self) -> list[Candidate]:
        """Return only the nodes that are due for repair, in pools where its circuit breaker has not tripped."""
        blocked = super().blocked_nodes()
        unrepairable_pools = tripped_breakers_if_repair_due(self.plan.cluster)
        return [c for c in due_for_repair(self.plan.cluster, blocked) if c.pool.name not in unrepairable_pools]

    def is_blocked_by_gang(self, candidate: Candidate) -> bool:
        """Return False: a gang with an unhealthy node is broken anyway."""
        del candidate
        return False

    def has_pool_recovered(self, candidate: Candidate) -> bool:
        """Return whether no node of the pool is starting or terminating. It may be short of nodes."""
        return not _is_pool_changing(self.plan, candidate.pool, _claims_to_wait_for(self.plan.cluster, candidate))

    def why_drain_would_hang(self, candidate: Candidate) -> str:
        """Return "": pods and PodDisruptionBudgets cannot stop a repair's drain."""
        del candidate
        return ""


def _describe_limit(cluster: ClusterState, candidate: Candidate) -> str | None:
    """Return a phrase naming the limit that may block the node's replacement, or None if there is no such limit.

    Normally that is a static pool's node limit or a full capacity reservation. For a dead node, it can also be the
    setting maxNodes or maxPricePerHour. This is only a cheap guess, which ``_needs_own_slot`` then tests.
    """
    if limit := why_replacement_needs_slot(candidate.claim, candidate.pool):
        return limit

    # A dead node's pods serve nobody, so they lose nothing by being pending. A node that is only briefly NotReady
    # does not count as dead, because its pods may recover.
    snapshot = cluster.snapshot
    node = candidate.node
    is_unready_and_due_for_repair = node.ready != "True" and node.name in cluster.nodes_due_for_repair
    is_dead = node_health.is_long_unready(node, snapshot.now) or is_unready_and_due_for_repair
    if not is_dead:
        return None
    is_at_max_nodes = len(snapshot.claims) >= snapshot.settings.max_nodes
    if not is_at_max_nodes and snapshot.settings.max_price_nano_usd is None:
        return None
    setting = "maxNodes" if is_at_max_nodes else "maxPricePerHour"
    return f"{setting} allows no more nodes"


def _claims_to_wait_for(cluster: ClusterState, candidate: Candidate) -> list[NodeClaim]:
    """Return the NodeClaims of the node's pool, except those whose drain only waits, for example for a long Job."""
    is_unready = candidate.node.ready != "True"
    pool_claims = [claim for claim in cluster.snapshot.claims if claim.pool == candidate.pool.name]
    is_exempt = is_exempt_from_repair_budget if is_unready else is_exempt_from_budgets
    return [claim for claim in pool_claims if not is_exempt(cluster, claim)]


def _is_pool_changing(plan: DisruptionPlanBuilder, pool: NodePool, claims: Sequence[NodeClaim]) -> bool:
    """Return whether one of the pool's ``claims`` is starting or terminating, or the plan launches a node in it."""
    busy = plan.cluster.snapshot.busy
    return (
        any(claim.is_being_removed or claim.name in busy or claim.name in plan.disrupted for claim in claims)
        or any(launch.draft.pool == pool.name for launch in plan.scheduled.launches)
        or not all(claim.is_true("Initialized") for claim in claims)
    )


def _is_short_of_nodes(plan: DisruptionPlanBuilder, pool: NodePool, node_count: int) -> bool:
    """Return whether the pool has fewer nodes than its replicas, or pods wait because its reservations are full."""
    if node_count < (pool.replicas or 0):
        return True
    for failure in plan.scheduled.failures:
        reason = dict(failure.reasons).get(pool.name)
        if reason is not None and reason.code == "ReservationsFull":
            return True
    return False


def _may_have_unreported_slot(cluster: ClusterState, pool_name: PoolName) -> bool:
    """Return whether the pool's capacity reservation may have a free slot that EC2 does not report yet.

    That is assumed for a few minutes after a node of the pool was replaced. The signs of that are an instance that EC2
    still lists as no longer alive, and a NodeClaim that has just been initialized.
    """
    snapshot = cluster.snapshot
    instances = cluster.instances_by_id.values()
    if not any(instance.pool == pool_name and not instance.alive for instance in instances):
        return False
    initialized_times = (claim.changed_at("Initialized") for claim in snapshot.claims if claim.pool == pool_name)
    return any(time is not None and snapshot.now - time < _RESERVATION_COUNT_LAG for time in initialized_times)


def _reservation_id(candidate: Candidate) -> str | None:
    """Return the ID of the capacity reservation that the node runs in, or None."""
    labels = candidate.claim.meta.labels
    return labels.get(names.RESERVATION) if labels.get(names.CAPACITY_TYPE) == "reserved" else None


def _needs_own_slot(plan: DisruptionPlanBuilder, candidate: Candidate, method: DisruptionMethod) -> bool:
    """Return whether the node cannot be replaced while it exists, but could be once it is gone."""
    # ``use_reserved`` is as in the method's own simulation: only a forceful one uses nodes meant for other pods.
    if not plan.simulate([candidate], method.reason, use_reserved=not method.is_voluntary).stuck:
        return False

    own_names = {candidate.claim.name, candidate.node.name}
    inputs = build_scheduling_input(
        plan.cluster, plan.with_pods_of([candidate]), removed_nodes={*plan.disrupted, *own_names}
    )
    # In `inputs`, the node takes no pods, but still counts against its limits and its reservation.
    inputs_after_termination = msgspec.structs.replace(
        inputs,
        nodes=tuple(node for node in inputs.nodes if own_names.isdisjoint(node.names)),
        instance_types=_with_freed_slot(inputs.instance_types, _reservation_id(candidate)),
    )
    return not simulate(plan.cluster, inputs_after_termination, plan.scheduled, [candidate], method.reason).stuck


def _with_freed_slot(
    types_by_class: Mapping[ClassName, tuple[InstanceType, ...]], reservation_id: str | None
) -> dict[ClassName, tuple[InstanceType, ...]]:
    """Return the instance types with one more free slot in this capacity reservation, if one is given."""
    if not reservation_id:
        return dict(types_by_class)

    def add_slot(instance_type: InstanceType) -> InstanceType:
        offerings = list(instance_type.offerings)
        for index, offering in enumerate(instance_type.offerings):
            if offering.reservation == reservation_id and offering.reservation_capacity is not None:
                free_slots = offering.reservation_capacity + 1
                offerings[index] = msgspec.structs.replace(offering, reservation_capacity=free_slots)
        return msgspec.structs.replace(instance_type, offerings=tuple(offerings))

    return {
        name: InstanceTypeCatalog.of(types).with_edited_types(map(add_slot, types))
        for name, types in types_by_class.items()
    }


def _reword_blocker(plan: DisruptionPlanBuilder, candidate: Candidate, method: DisruptionMethod, message: str) -> None:
    """Replace the message that the method has recorded for the blocked node, and add what the user can do."""
    if why_replacement_needs_slot(candidate.claim, candidate.pool):
        advice = (
            "to make room for the replacement, allow one more node in the NodePool's limits.nodes or in the EC2 "
            "capacity reservation"
        )
    else:
        advice = "raise that setting"  # maxNodes or maxPricePerHour, which the message names
    plan.findings.reword_blocker(candidate.node.name, method.reason, f"{message}; {advice}")


def _terminate(plan: DisruptionPlanBuilder, candidate: Candidate, reason: Reason) -> None:
    """Add the node's deletion to the plan. A later plan launches its replacement, like any missing node."""
    action = DisruptNode(reason, object_ref(candidate.claim.meta), object_ref(candidate.node.meta), candidate.pool.name)
    plan.disrupt_without_simulation(action, uses_budget_of=candidate.pool)
