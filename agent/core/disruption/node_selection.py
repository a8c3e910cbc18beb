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
    nodes = plan.budgets.select_within_budgets(unblocked, reason)
    simulation = plan.simulate(nodes, reason, excluded_targets=excluded_targets)
    if not simulation.stuck:
        return Selection(nodes, simulation, {})
    return _VoluntarySearch(plan, reason, excluded_targets).select_other_or_fewer(unblocked)


class _VoluntarySearch(NamedTuple):
    """Looks for other nodes to replace, after some of the first choice were stuck."""

    plan: DisruptionPlanBuilder
    reason: ReasonCode
    excluded_targets: Collection[str]

    def select_other_or_fewer(self, unblocked: Sequence[Candidate]) -> Selection:
        """Try one set of nodes together, and then a few nodes alone, until some can be replaced."""
        viable, blockers = self._screen(unblocked)  # a node can be viable, and yet have been stuck among all others
        stuck_last = sorted(viable, key=lambda c: c.claim.name in blockers)
        together = self.plan.budgets.select_within_budgets(stuck_last, self.reason)
        if not together:
            return Selection([], self.plan.empty_simulation(), blockers)

        attempt = self._shrink_until_replaceable(together)
        if attempt.chosen:
            return _with_blockers_of_others(attempt, blockers)
        # The attempt has the blocker of the one node that it has already tried alone.
        others = [c for c in viable if c.claim.name not in attempt.blockers and self._has_budget(c)]
        return self._select_one(others, blockers | attempt.blockers)

    def _select_one(self, nodes: Sequence[Candidate], blockers: dict[ClaimName, DisruptionBlocker]) -> Selection:
        """Try a few of the nodes alone, and choose the first that can be replaced. ``blockers`` are those so far."""
        for candidate in _worth_trying_alone(nodes):
            attempt = self._shrink_until_replaceable([candidate])
            if attempt.chosen:
                return _with_blockers_of_others(attempt, blockers)
            blockers = blockers | attempt.blockers
        not_tried = {c.claim.name: _not_tried_blocker(c) for c in nodes if c.claim.name not in blockers}
        return Selection([], self.plan.empty_simulation(), blockers | not_tried)

    def _screen(self, nodes: Sequence[Candidate]) -> tuple[list[Candidate], dict[ClaimName, DisruptionBlocker]]:
        """Simulate all nodes at once. Return those that may be replaceable in a smaller set, and why any was stuck.

        This only rules out hopeless nodes, so it applies neither the launch limits nor ``excluded_targets``.
        """
        stuck = self.plan.simulate(nodes, self.reason, apply_limits=False).stuck
        viable = [c for c in nodes if c.claim.name not in stuck or stuck[c.claim.name].outlook is Outlook.TEMPORARY]
        return viable, {name: obstacle.blocker for name, obstacle in stuck.items()}

    def _has_budget(self, candidate: Candidate) -> bool:
        return self.plan.budgets.find_blocker(candidate.pool, self.reason) is None

    def _shrink_until_replaceable(self, nodes: list[Candidate]) -> Selection:
        """Drop the stuck nodes, or the second half if all are stuck, until the rest can be replaced.

        Each round drops a node. If even the last is stuck, none is chosen, and only its blocker is returned.
        """
        while True:
            simulation = self.plan.simulate(nodes, self.reason, excluded_targets=self.excluded_targets)
            if not simulation.stuck:
                return Selection(nodes, simulation, {})
            not_stuck = [c for c in nodes if c.claim.name not in simulation.stuck]
            nodes = not_stuck or nodes[: len(nodes) // 2]
            if not nodes:
                blockers = {name: obstacle.blocker for name, obstacle in simulation.stuck.items()}
                return Selection([], self.plan.empty_simulation(), blockers)


def _with_blockers_of_others(selection: Selection, blockers: Mapping[ClaimName, DisruptionBlocker]) -> Selection:
    """Return the selection with the ``blockers`` of earlier attempts, except those of the nodes that it has chosen."""
    chosen_names = {c.claim.name for c in selection.chosen}
    of_others = {name: blocker for name, blocker in blockers.items() if name not in chosen_names}
    return Selection(selection.chosen, selection.simulation, of_others)


def _worth_trying_alone(nodes: Iterable[Candidate]) -> list[Candidate]:
    """Return the few nodes most likely to be replaceable. ``disturbance`` puts the smallest pod requests first."""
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
    # The nodes of a gang (pods that must run together) are never disrupted alone.
    for candidate in _worth_trying_alone(c for c in unblocked if not c.gangs):
        alone = _drop_waiting_nodes(cluster, simulate, [candidate], {})
        if alone.chosen:
            return _with_blockers_of_others(alone, together.blockers)
    return together


def _drop_waiting_nodes(
    cluster: ClusterState,
    simulate: _Simulate,
    nodes: Sequence[Candidate],
    new_blockers: Mapping[ClaimName, DisruptionBlocker],
) -> Selection:
    """Drop the nodes in ``new_blockers``, then those that cannot be replaced, each with the rest of its gang.

    The rest is simulated again until none has to wait. Only a simulated node can be stuck, so each repeat drops one.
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
