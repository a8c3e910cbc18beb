"""Chooses which of the nodes that a method wants to disrupt can be replaced now.

A node is *stuck* in a simulation if one of its pods gets no node there. That depends on the other nodes in the same
simulation, because they compete for free capacity and for launches. So when nodes are stuck, other sets are tried.
There are two searches, because the two kinds of method treat a stuck node differently:

* ``select_voluntary`` chooses no more nodes than the budgets allow, and never a stuck one.
* ``select_forceful`` ignores the budgets, and also chooses a stuck node if no new node would ever help it.

Neither disrupts a node or uses up a budget. The caller passes the ``Selection`` on to ``plan.disrupt``.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation.removal import RemovalSimulation
from agent.core.disruption.simulation.stuck_nodes import Outlook
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.running_gangs import extend_blockers_to_gangs
from agent.core.state.cluster import ClusterState
from agent.model.names import ClaimName
from agent.model.reasons import ReasonCode

_MAX_SINGLE_NODE_TRIES: Final = 3
"""If no set of nodes can be replaced, this many nodes are simulated one by one."""

type _Simulate = Callable[[Sequence[Candidate]], RemovalSimulation]


class Selection(NamedTuple):
    """The nodes that can be replaced now, and why others cannot."""

    chosen: list[Candidate]
    simulation: RemovalSimulation
    """The simulated removal of the chosen nodes."""
    blockers: dict[ClaimName, DisruptionBlocker]
    """Why other nodes were rejected, by NodeClaim name. A node that is merely over its pool's budget has no entry."""


def select_voluntary(
    plan: DisruptionPlanBuilder, reason: ReasonCode, unblocked: Sequence[Candidate], excluded_targets: Collection[str]
) -> Selection:
    """Choose as many of the ``unblocked`` nodes as the budgets allow and as can be replaced, earlier ones first.

    One irreplaceable node does not block the others. If a launch limit is in the way, fewer nodes are chosen. No pods
    are moved to the nodes named in ``excluded_targets``.
    """
    preferred = plan.budgets.select_within_budgets(unblocked, reason)
    simulation = plan.simulate(preferred, reason, excluded_targets=excluded_targets)
    if not simulation.stuck:
        return Selection(preferred, simulation, {})
    return _select_other_or_fewer(plan, reason, unblocked, excluded_targets)


def _select_other_or_fewer(
    plan: DisruptionPlanBuilder, reason: ReasonCode, unblocked: Sequence[Candidate], excluded_targets: Collection[str]
) -> Selection:
    """Try the most promising nodes together, and then a few others one by one, until an attempt succeeds."""
    viable, blockers = _screen_without_limits(plan, reason, unblocked)
    # The nodes that were not stuck in the screening get the budget first.
    promising = plan.budgets.select_within_budgets(sorted(viable, key=lambda c: c.claim.name in blockers), reason)
    # The first promising node is left out: if all stay stuck, the halving below ends by trying that node alone.
    alternatives = [c for c in viable if c not in promising[:1] and plan.budgets.find_blocker(c.pool, reason) is None]

    attempt = _shrink_until_replaceable(plan, reason, promising, excluded_targets)
    blockers |= attempt.blockers
    for candidate in _worth_trying_alone(alternatives):
        if not attempt.blockers:
            break  # the last attempt has succeeded, or had no node to try
        attempt = _shrink_until_replaceable(plan, reason, [candidate], excluded_targets)
        blockers |= attempt.blockers

    for candidate in attempt.chosen:
        blockers.pop(candidate.claim.name, None)  # it was stuck only together with other nodes
    if not attempt.chosen:
        for candidate in alternatives:
            blockers.setdefault(candidate.claim.name, _not_tried_blocker(candidate))
    return Selection(attempt.chosen, attempt.simulation, blockers)


def _screen_without_limits(
    plan: DisruptionPlanBuilder, reason: ReasonCode, nodes: Sequence[Candidate]
) -> tuple[list[Candidate], dict[ClaimName, DisruptionBlocker]]:
    """Simulate all nodes without the launch limits. Return (nodes still worth trying, blockers of the stuck nodes).

    The launch limits are maxNodes, maxPricePerHour and launchesPerMinute. A node that is stuck only for lack of
    capacity is in both results, because it may be replaceable in a smaller set.
    """
    stuck = plan.simulate(nodes, reason, apply_limits=False).stuck
    viable = [c for c in nodes if c.claim.name not in stuck or stuck[c.claim.name].outlook is Outlook.TEMPORARY]
    return viable, {name: obstacle.blocker for name, obstacle in stuck.items()}


def _shrink_until_replaceable(
    plan: DisruptionPlanBuilder, reason: ReasonCode, nodes: list[Candidate], excluded_targets: Collection[str]
) -> Selection:
    """Drop the stuck nodes, or the second half if all are stuck, until the rest can be replaced.

    The result has blockers only if the attempt fails, which means that even the last node was stuck.
    """
    while True:
        simulation = plan.simulate(nodes, reason, excluded_targets=excluded_targets)
        if not simulation.stuck:
            return Selection(nodes, simulation, {})
        not_stuck = [c for c in nodes if c.claim.name not in simulation.stuck]
        nodes = not_stuck or nodes[: len(nodes) // 2]
        if not nodes:
            blockers = {name: obstacle.blocker for name, obstacle in simulation.stuck.items()}
            return Selection([], plan.empty_simulation(), blockers)


def _worth_trying_alone(nodes: Iterable[Candidate]) -> list[Candidate]:
    """Return the few nodes with the smallest pod requests, which are the most likely to be replaceable."""
    return sorted(nodes, key=lambda c: c.disturbance)[:_MAX_SINGLE_NODE_TRIES]


def _not_tried_blocker(candidate: Candidate) -> DisruptionBlocker:
    message = (
        "this node was not tried, because Joinery checks only a few nodes at a time, and none of those can be replaced"
    )
    return DisruptionBlocker(f"NodePool {candidate.pool.name}", message, kind=BlockerKind.NO_REPLACEMENT)


def select_forceful(
    cluster: ClusterState,
    simulate: _Simulate,
    affected: Sequence[Candidate],
    own_blockers: Mapping[ClaimName, DisruptionBlocker],
) -> Selection:
    """Choose every ``affected`` node that does not have to wait for a blocker, for a launch, or for its gang.

    ``own_blockers`` has the blockers that the caller found without a simulation, such as data on the node.
    """
    together = _drop_waiting_nodes(cluster, simulate, affected, own_blockers)
    unblocked = [c for c in affected if c.claim.name not in own_blockers]
    if together.chosen or len(unblocked) <= 1:
        return together

    # Nodes that compete for the capacity under a limit can all get stuck, although one alone would fit.
    for candidate in _worth_trying_alone(c for c in unblocked if not c.gangs):
        alone = _drop_waiting_nodes(cluster, simulate, [candidate], {})
        if alone.chosen:
            del together.blockers[candidate.claim.name]  # no node was chosen there, so each has an entry
            return Selection(alone.chosen, alone.simulation, together.blockers)
    return together


def _drop_waiting_nodes(
    cluster: ClusterState,
    simulate: _Simulate,
    nodes: Sequence[Candidate],
    new_blockers: Mapping[ClaimName, DisruptionBlocker],
) -> Selection:
    """Drop the nodes in ``new_blockers``, then those that cannot be replaced, each with the rest of its gang.

    The remaining nodes are simulated again after each drop, until none has to wait.
    """
    all_blockers: dict[ClaimName, DisruptionBlocker] = {}
    while True:
        all_blockers |= extend_blockers_to_gangs(cluster, nodes, new_blockers)
        nodes = [c for c in nodes if c.claim.name not in all_blockers]
        simulation = simulate(nodes)
        # If no new node would ever help, waiting is pointless, so the node is disrupted anyway.
        new_blockers = {
            name: obstacle.blocker
            for name, obstacle in simulation.stuck.items()
            if obstacle.outlook is not Outlook.PERMANENT
        }
        if not new_blockers:
            return Selection(nodes, simulation, all_blockers)
