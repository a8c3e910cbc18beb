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

from collections import Counter
from collections.abc import Sequence
from typing import Final

from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.methods.repair import RepairMethod, due_for_repair, tripped_breakers_if_repair_due
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation.removal import RemovalSimulation
from agent.core.disruption.terminate_first.pool_recovery import is_pool_changing, is_pool_short_or_miscounted
from agent.core.disruption.terminate_first.slots import Limit, is_replaceable_once_gone, suspected_limit
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.rules.pod_rules import (
    blocked_by_gang,
    blocked_by_protected_pod_or_pdb,
    blocked_by_unrepeatable_work,
)
from agent.core.disruption_blockers.unmovable_pods import find_stranded_pod
from agent.core.provisioning.provisioner import may_launch
from agent.core.scheduling.eviction_rules import find_violated_pdb
from agent.core.state.cluster import ClusterState
from agent.model.actions import DisruptNode, object_ref
from agent.model.names import PoolName
from agent.model.reasons import Reason, pluralize

_MAX_TRIES_PER_POOL: Final = 3
"""At most this many nodes of a pool are simulated in one cycle. What blocks these usually blocks all."""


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

        tries: Counter[PoolName] = Counter()
        finished_pools: set[PoolName] = set()
        for method in self._methods:
            for candidate in _blocked_nodes(plan, method):
                pool_name = candidate.pool.name
                limit = suspected_limit(cluster, candidate)
                if limit is None or pool_name in finished_pools or _has_other_blocker(plan, method, candidate):
                    continue
                tries[pool_name] += 1
                is_terminated = _try_to_terminate(plan, method, candidate, limit)
                if is_terminated or tries[pool_name] == _MAX_TRIES_PER_POOL:
                    finished_pools.add(pool_name)


def _blocked_nodes(plan: DisruptionPlanBuilder, method: DisruptionMethod) -> list[Candidate]:
    """Return the nodes that the method wanted to replace and could not."""
    blocked_names = {entry.node for entry in plan.findings.blocked if entry.reason == method.reason}
    blocked = [c for c in plan.candidates if c.node.name in blocked_names and c.node.name not in plan.disrupted]
    if not isinstance(method, RepairMethod):
        return blocked
    unrepairable_pools = tripped_breakers_if_repair_due(plan.cluster)
    return [c for c in due_for_repair(plan.cluster, blocked) if c.pool.name not in unrepairable_pools]


def _has_other_blocker(plan: DisruptionPlanBuilder, method: DisruptionMethod, candidate: Candidate) -> bool:
    """Return whether anything besides the lack of a replacement blocks the node's disruption."""
    cluster = plan.cluster
    if find_stranded_pod(cluster, candidate.pods, candidate.node.name) is not None:
        return True
    # A gang (PodGroup) would restart once for each of its nodes. One with an unhealthy node is broken anyway.
    if not isinstance(method, RepairMethod) and blocked_by_gang(cluster, candidate) is not None:
        return True
    if method.find_blocker(cluster, candidate) is not None:
        return True
    return method.is_voluntary and plan.budgets.find_blocker(candidate.pool, method.reason) is not None


def _try_to_terminate(
    plan: DisruptionPlanBuilder, method: DisruptionMethod, candidate: Candidate, limit: Limit
) -> bool:
    """Terminate the node if that helps and is safe, and return whether it did."""
    is_repair = isinstance(method, RepairMethod)
    if is_pool_changing(plan, candidate) or (not is_repair and is_pool_short_or_miscounted(plan, candidate)):
        return False

    # As in the method's own simulation, only a forceful method may use nodes that are meant for other pods.
    replace_first = plan.simulate([candidate], method.reason, use_reserved=not method.is_voluntary)
    needs_own_slot = bool(replace_first.stuck) and is_replaceable_once_gone(plan, candidate, method.reason)
    if not needs_own_slot:
        return False

    # Pods and PodDisruptionBudgets cannot stop a repair's drain.
    if not is_repair and (obstacle := _why_drain_would_hang(plan.cluster, candidate, replace_first)):
        message = (
            f"no replacement can be launched, because {limit.description}, and the node cannot be drained without "
            f"one: {obstacle}; {limit.advice}"
        )
        plan.findings.reword_blocker(candidate.node.name, method.reason, message)
        return False
    _terminate(plan, method, candidate, limit)
    return True


def _why_drain_would_hang(cluster: ClusterState, candidate: Candidate, simulation: RemovalSimulation) -> str | None:
    """Return why the node's drain would have to wait while its evicted pods are pending, or None."""
    blocker = blocked_by_protected_pod_or_pdb(cluster, candidate) or blocked_by_unrepeatable_work(cluster, candidate)
    if blocker is not None:
        return blocker.message

    # Pods without another node cannot become ready before this one is gone. So each PodDisruptionBudget must allow
    # all of them to be down at once.
    pending_pods = (pod for pod in candidate.pods if pod.key in simulation.unschedulable_pods)
    if violation := find_violated_pdb(cluster, pending_pods):
        pdb, unavailable_pods = violation
        pods = pluralize(len(unavailable_pods), "pod")
        return f"PodDisruptionBudget {pdb.key} does not allow {pods} to be down at once"
    return None


def _terminate(plan: DisruptionPlanBuilder, method: DisruptionMethod, candidate: Candidate, limit: Limit) -> None:
    """Add the node's deletion to the plan. A later plan launches its replacement, like any missing node."""
    cause = method.why_disrupt(plan.cluster, candidate)
    message = (
        f"{cause}; the node is removed before its replacement is launched, because {limit.description} and the "
        "replacement needs this node's place"
    )
    reason = Reason(method.reason, message)
    action = DisruptNode(reason, object_ref(candidate.claim.meta), object_ref(candidate.node.meta), candidate.pool.name)
    plan.disrupt_without_simulation(action, uses_budget_of=candidate.pool)
