"""Replaces nodes that stay unhealthy, and warns when that is not possible.

A node is due for repair once a bad condition, such as Ready=False, has lasted longer than its toleration
(``node_health``). The replacement is launched first, and disruption budgets apply if they list the reason Unhealthy.

Repair has a circuit breaker for each NodePool. If many of its nodes are unhealthy at once, the cause is probably
shared, such as the image or the network, and new nodes would fail too. Then none of them is replaced.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from math import ceil
from typing import Final

import msgspec

from agent.core.disruption.methods.method import DisruptionMethod
from agent.core.disruption.node_selection import select_voluntary
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.disruption_blockers.rules.node_rules import blocked_by_failed_replacement
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.commands import delete_node_command
from agent.model.kubernetes import Node
from agent.model.names import PoolName
from agent.model.plan import Notice
from agent.model.reasons import BlockedNode, Reason

_MAX_UNHEALTHY_PERCENT: Final = 20
"""The circuit breaker trips if more than this percentage of a pool's nodes (rounded up) is unhealthy.

A pool of 1 to 5 nodes trips at 2 unhealthy nodes, and one of 6 to 10 at 3. So a single node never trips it.
"""
_WARN_AFTER: Final = timedelta(minutes=5)
"""A repair that has been blocked for this long is reported."""


class RepairMethod(DisruptionMethod):
    """Replaces unhealthy nodes.

    do-not-disrupt and PodDisruptionBudgets do not block a repair. They only delay the drain, for a limited time.
    """

    reason = node_health.UNHEALTHY
    waits_for_jobs = False

    def why_disrupt(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a message about the node's longest-overdue problem, or None if no problem is due for repair."""
        problems = _due_problems(cluster, candidate.node)
        return f"node {candidate.node.name} {problems[0]}" if problems else None

    def _why_inapplicable(self, cluster: ClusterState, candidate: Candidate) -> str | None:
        """Return a message about how long the node's problem is still tolerated, or None if it is healthy."""
        problems = node_health.unhealthy_conditions(candidate.node, cluster.snapshot.settings)
        if not problems:
            return None
        problem = problems[0]
        return f"it {problem}, which is tolerated until {problem.due_at:%H:%M:%S} UTC"

    def disrupt(self, plan: DisruptionPlanBuilder, candidates: Sequence[Candidate]) -> None:
        """Replace as many unhealthy nodes as the budgets allow, longest overdue first. Record what blocks the rest."""
        cluster = plan.cluster
        nodes_with_problems: set[str] = set()
        for node in cluster.snapshot.nodes:
            for problem in node_health.unhealthy_conditions(node, cluster.snapshot.settings):
                nodes_with_problems.add(node.name)
                plan.findings.recheck_times.append(problem.due_at)

        due = due_for_repair(cluster, candidates)
        pool_blockers = tripped_breakers_if_repair_due(cluster)
        # A node's own blocker takes precedence over its pool's circuit breaker. None means that neither applies.
        blockers = {c.claim.name: self.find_blocker(cluster, c) or pool_blockers.get(c.pool.name) for c in due}
        unblocked = [candidate for candidate in due if blockers[candidate.claim.name] is None]
        # Pods avoid every node with a problem, even one that is not due yet: they would have to move again.
        selection = select_voluntary(plan, self.reason, unblocked, excluded_targets=nodes_with_problems)
        messages = self._messages_by_claim(cluster, selection.chosen)
        plan.disrupt(selection.chosen, self.reason, messages, selection.simulation)

        blockers |= selection.blockers  # why some of the unblocked nodes were not chosen
        for candidate in due:
            blocker = blockers[candidate.claim.name] or plan.budgets.find_blocker(candidate.pool, self.reason)
            if blocker is not None and candidate.claim.name not in plan.disrupted:
                plan.findings.record_blocker(candidate.node.name, blocker, self.reason)


def due_for_repair(cluster: ClusterState, candidates: Iterable[Candidate]) -> list[Candidate]:
    """Return the nodes that are due for repair, the longest overdue first.

    The returned candidates omit pods without a controller. Nothing would recreate such a pod, so it needs no new node,
    and it must not block a repair.
    """
    due = [c for c in candidates if c.node.name in cluster.nodes_due_for_repair]
    due.sort(key=lambda c: (_due_problems(cluster, c.node)[0].due_at, c.disruption_cost, c.claim.name))
    return [_without_bare_pods(candidate) for candidate in due]


def _without_bare_pods(candidate: Candidate) -> Candidate:
    return msgspec.structs.replace(candidate, pods=tuple(pod for pod in candidate.pods if pod.owner_kind))


def _due_problems(cluster: ClusterState, node: Node) -> list[node_health.UnhealthyCondition]:
    """Return the node's problems that are no longer tolerated, the longest overdue first."""
    return node_health.conditions_due_for_repair(node, cluster.snapshot.settings, cluster.snapshot.now)


def tripped_breakers_if_repair_due(cluster: ClusterState) -> dict[PoolName, DisruptionBlocker]:
    """Return the cached result of ``tripped_circuit_breakers``, or nothing while no node is due for repair."""
    return cluster.once(tripped_circuit_breakers) if cluster.nodes_due_for_repair else {}


def tripped_circuit_breakers(cluster: ClusterState) -> dict[PoolName, DisruptionBlocker]:
    """Return a blocker for each pool whose circuit breaker has tripped, because too many of its nodes are unhealthy.

    A node with a problem counts as unhealthy even before it is due for repair, unless its data blocks its removal.
    """
    node_counts: Counter[PoolName] = Counter()
    unhealthy_counts: Counter[PoolName] = Counter()
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is None or claim.pool is None:
            continue
        # It is normal for a node not to be ready while it starts, or while it is removed for another reason.
        is_running = claim.is_true("Initialized") and not claim.is_true("InstanceTerminating")
        is_otherwise_disrupted = claim.is_being_removed and not node_health.is_under_repair(claim)
        if not is_running or is_otherwise_disrupted:
            continue
        node_counts[claim.pool] += 1
        problems = node_health.unhealthy_conditions(node, cluster.snapshot.settings)
        if problems and find_data_blocker(cluster, node) is None:
            unhealthy_counts[claim.pool] += 1

    blockers: dict[PoolName, DisruptionBlocker] = {}
    for pool_name, unhealthy in unhealthy_counts.items():
        total = node_counts[pool_name]
        if unhealthy > ceil(total * _MAX_UNHEALTHY_PERCENT / 100):
            message = (
                f"{unhealthy} of {total} nodes of NodePool {pool_name} are unhealthy, more than "
                f"{_MAX_UNHEALTHY_PERCENT} %; none is replaced, because new nodes would probably share the cause, "
                "such as the image or the network; find and fix that cause"
            )
            blockers[pool_name] = DisruptionBlocker(
                f"NodePool {pool_name}", message, kind=BlockerKind.TOO_MANY_UNHEALTHY
            )
    return blockers


def repair_warnings(plan: DisruptionPlanBuilder) -> Iterator[Notice]:
    """Yield the warnings about unhealthy nodes that this plan does not replace. Call it after all methods ran."""
    yield from _blocked_repair_warnings(plan)
    yield from _disabled_repair_warnings(plan)
    yield from _hidden_problem_warnings(plan)


def _blocked_repair_warnings(plan: DisruptionPlanBuilder) -> Iterator[Notice]:
    """Yield one warning for each pool in which a repair has long been blocked, or whose circuit breaker has tripped."""
    cluster = plan.cluster
    blocked_by_node = {entry.node: entry for entry in plan.findings.blocked if entry.reason == RepairMethod.reason}
    tripped_pools = tripped_breakers_if_repair_due(cluster)
    repairing_pools = {claim.pool for claim in cluster.snapshot.claims if node_health.is_under_repair(claim)}
    repairing_pools |= {action.pool for action in plan.actions if action.reason.code == RepairMethod.reason}

    warned_pools: set[PoolName] = set()
    for candidate in due_for_repair(cluster, plan.candidates):
        pool = candidate.pool
        blocked = blocked_by_node.get(candidate.node.name)
        if blocked is None or pool.name in warned_pools:
            continue
        is_intended = node_health.has_do_not_repair(candidate.claim, candidate.node)
        if is_intended or _is_reported_elsewhere(plan, candidate, blocked):
            continue
        problem = _due_problems(cluster, candidate.node)[0]
        # While another node of the pool is being repaired, this one only waits for its turn.
        is_long_blocked = pool.name not in repairing_pools and cluster.snapshot.now - problem.due_at >= _WARN_AFTER
        if is_long_blocked or pool.name in tripped_pools:
            warned_pools.add(pool.name)
            message = f"node {candidate.node.name} {problem}, but is not replaced, because {blocked.message}"
            if blocked.kind in {BlockerKind.TOO_MANY_UNHEALTHY, BlockerKind.POOL_BUDGET}:
                message += f"; to replace it anyway: {delete_node_command('nodeclaim', candidate.claim.name)}"
            yield Notice("NodePool", pool.name, Reason("NodeRepairBlocked", message), uid=pool.meta.uid)


def _is_reported_elsewhere(plan: DisruptionPlanBuilder, candidate: Candidate, blocked: BlockedNode) -> bool:
    """Return whether another module already warns about what blocks the repair.

    That is so if another node's drain uses up the budget, or the instance has lost a tag. For a node that is not
    ready, it is also so if it has data, or if its replacement has failed while pods are unschedulable.
    """
    # ``size`` ignores how much of the budget is in use. If it is 0, the budget itself forbids repairs.
    waits_for_other_drain = (
        blocked.kind == BlockerKind.POOL_BUDGET and plan.budgets.size(candidate.pool, RepairMethod.reason) > 0
    )
    if waits_for_other_drain or blocked.kind == BlockerKind.LOST_TAG:
        return True
    if candidate.node.ready == "True":
        return False

    cluster = plan.cluster
    unschedulable_pods = {failure.pod for failure in plan.scheduled.failures}
    has_failed_replacement = blocked_by_failed_replacement(cluster, candidate) is not None
    if has_failed_replacement and any(pod.key in unschedulable_pods for pod in cluster.unbound_pods):
        return True
    return find_data_blocker(cluster, candidate.node) is not None


def _disabled_repair_warnings(plan: DisruptionPlanBuilder) -> Iterator[Notice]:
    """Yield a warning for each pool with nodes that have long been not ready, while the settings turn repair off.

    These nodes cost money, and their StatefulSet pods cannot start anywhere else.
    """
    cluster = plan.cluster
    dead_nodes_by_pool: dict[PoolName, list[str]] = {}
    for candidate in plan.candidates:
        node = candidate.node
        if not node_health.is_long_unready(node, cluster.snapshot.now):
            continue
        # `unhealthy_conditions` leaves out the conditions for which the settings turn repair off.
        is_repair_enabled = bool(node_health.unhealthy_conditions(node, cluster.snapshot.settings))
        if is_repair_enabled or node.name in plan.disrupted or node_health.has_do_not_repair(candidate.claim, node):
            continue
        if find_data_blocker(cluster, node) is None:  # a dead node with data has its own warning
            dead_nodes_by_pool.setdefault(candidate.pool.name, []).append(node.name)

    for pool_name, node_names in dead_nodes_by_pool.items():
        subject = f"node {node_names[0]} is" if len(node_names) == 1 else f"nodes {', '.join(node_names)} are"
        message = (
            f"{subject} not ready, and repair is disabled in Joinery's settings "
            "(repair, repairIgnoredConditions); to replace a node, delete its NodeClaim"
        )
        pool = cluster.pools_by_name[pool_name]
        yield Notice("NodePool", pool_name, Reason("NodeRepairBlocked", message), uid=pool.meta.uid)


def _hidden_problem_warnings(plan: DisruptionPlanBuilder) -> Iterator[Notice]:
    """Yield a warning for each node that has a problem although it is Ready. Only its conditions show that."""
    for candidate in plan.candidates:
        node = candidate.node
        problems = node_health.unhealthy_conditions(node, plan.cluster.snapshot.settings)
        if not problems or node.ready != "True" or node.name in plan.disrupted:
            continue
        message = f"node {node.name} {problems[0]}"
        if node_health.has_do_not_repair(candidate.claim, node):
            message += f"; {names.DO_NOT_REPAIR} blocks its repair"
        yield Notice("Node", node.name, Reason("NodeUnhealthy", message), uid=node.meta.uid)
