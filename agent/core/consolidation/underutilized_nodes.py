"""Chooses which sets of nodes consolidation tries to remove, and in what order.

There are too many sets to try them all, and removing one node at a time would evict the same pods again and again. So
the search aims at the final state before it takes the first step. It has three strategies:

1. Overpriced nodes: the part that their pods use costs more than these pods would cost elsewhere. The pods fill up the
   other nodes, and the cheapest new nodes are planned for the rest, as for pending pods.
2. Nodes whose pods all fit on other nodes.
3. Lightly used nodes, alone or a few together, whose pods would fit on one cheaper node.

``node_rankings`` lists the nodes for each. A strategy is tried only if the earlier ones find nothing that saves
enough. Nodes with Job pods, which would have to start again, are tried only if no other node can be removed.

The result is a *command*, as in Karpenter: the nodes to remove, and their replacement.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol

import msgspec

from agent.core.consolidation.node_estimates import NodeEstimates
from agent.core.consolidation.node_rankings import mergeable_nodes, overpriced_nodes
from agent.core.consolidation.objections import NotWorthwhile, Objection
from agent.core.consolidation.replacement_planner import PlanOutcome
from agent.core.consolidation.savings import ConsolidationCommand, Replacement, SavingsPolicy, hourly_saving
from agent.core.disruption_blockers.candidates import Candidate
from agent.model import names
from agent.model.kubernetes import NodePool
from agent.model.names import PodKey, PoolName


class PlanFunction(Protocol):
    """Plans a replacement with the real scheduler. No call affects the result of a later one."""

    def __call__(
        self, to_remove: Sequence[Candidate], /, *, may_launch: bool, excluded_targets: Collection[str]
    ) -> PlanOutcome:
        """``may_launch`` allows new nodes. The nodes named in ``excluded_targets`` take no pods."""


class _Strategy(NamedTuple):
    ranked_nodes: Sequence[Candidate]
    may_launch: bool


class _NodeContents(NamedTuple):
    """What has to be equal for a launch to be a mere copy of an existing node."""

    instance_type: str
    capacity_type: str
    pods: frozenset[PodKey]


class NodeSetSearch(msgspec.Struct, frozen=True):
    """A search for a set of nodes to consolidate."""

    candidates: Sequence[Candidate]
    """The nodes whose disruption nothing blocks."""
    estimates: NodeEstimates
    savings: SavingsPolicy
    allowed_disruptions: Callable[[NodePool], int]
    """Returns how many nodes of the pool its disruption budgets allow to be removed now."""
    find_drainable_nodes: Callable[[], Sequence[Candidate]]
    """Returns the ranked nodes for strategy 2. It runs a simulation, so it is called only if that strategy is tried."""
    plan: PlanFunction

    def find_command(self) -> ConsolidationCommand | None:
        """Return the first set of nodes whose removal saves enough, with its replacement, or None."""
        tried_strategies = []
        for strategy in self._strategies():
            without_jobs = [node for node in strategy.ranked_nodes if not node.has_job_pods]
            if command := self._largest_worthwhile_set(without_jobs, strategy):
                return command
            tried_strategies.append(strategy)

        for strategy in tried_strategies:
            with_jobs = [node for node in strategy.ranked_nodes if node.has_job_pods]
            if command := self._largest_worthwhile_set(with_jobs, strategy):
                return command
        return None

    def _strategies(self) -> Iterator[_Strategy]:
        """Yield the strategies in order. Each ranking is computed only when it is reached."""
        yield _Strategy(overpriced_nodes(self.candidates, self.estimates), may_launch=True)
        yield _Strategy(self.find_drainable_nodes(), may_launch=False)
        yield _Strategy(mergeable_nodes(self.candidates, self.estimates, self.savings), may_launch=True)

    def _largest_worthwhile_set(self, nodes: Sequence[Candidate], strategy: _Strategy) -> ConsolidationCommand | None:
        """Return a command for as many of the leading nodes as are worth removing together, or None.

        The first try takes as many nodes as the budgets allow. Each further try takes the first half of the last one's
        nodes, not counting those that it *spared*: left out because they would only be launched again.
        """
        to_remove: Sequence[Candidate] = list(self._within_budgets(nodes))
        while to_remove:
            outcome = self._plan_sparing_copied_nodes(to_remove, strategy)
            if isinstance(outcome, ConsolidationCommand):
                return outcome
            # Only a try that found a replacement (``NotWorthwhile``, unlike an ``Objection``) can have spared any.
            not_spared = outcome.to_remove if isinstance(outcome, NotWorthwhile) else to_remove
            to_remove = not_spared[: len(not_spared) // 2]
        return None

    def _plan_sparing_copied_nodes(self, to_remove: Sequence[Candidate], strategy: _Strategy) -> PlanOutcome:
        """Plan for the nodes, but spare those that would only be launched again, unless that lowers the saving."""
        for_all = self._plan_within_strategy(to_remove, strategy)
        if isinstance(for_all, Objection):
            return for_all
        fewer_nodes = _without_copied_nodes(to_remove, for_all.replacement)
        if not fewer_nodes or len(fewer_nodes) == len(to_remove):
            return for_all

        for_fewer = self._plan_within_strategy(fewer_nodes, strategy)
        if isinstance(for_fewer, Objection):
            return for_all
        saves_as_much = hourly_saving(fewer_nodes, for_fewer.replacement) >= hourly_saving(
            to_remove, for_all.replacement
        )
        return for_fewer if saves_as_much else for_all

    def _plan_within_strategy(self, to_remove: Sequence[Candidate], strategy: _Strategy) -> PlanOutcome:
        # The other ranked nodes are next in line, so a pod that moved there would be evicted twice.
        removed_later = _node_names(strategy.ranked_nodes) - _node_names(to_remove)
        return self.plan(to_remove, may_launch=strategy.may_launch, excluded_targets=removed_later)

    def _within_budgets(self, candidates: Sequence[Candidate]) -> Iterator[Candidate]:
        """Yield the first nodes of each pool, as many as its disruption budgets allow."""
        remaining_budget: dict[PoolName, int] = {}
        for candidate in candidates:
            pool = candidate.pool
            if pool.name not in remaining_budget:
                remaining_budget[pool.name] = self.allowed_disruptions(pool)
            if remaining_budget[pool.name] > 0:
                remaining_budget[pool.name] -= 1
                yield candidate


def _node_names(candidates: Iterable[Candidate]) -> set[str]:
    return {candidate.node.name for candidate in candidates}


def _without_copied_nodes(to_remove: Sequence[Candidate], replacement: Replacement) -> list[Candidate]:
    """Return ``to_remove`` without the nodes that would only be replaced by an identical node with the same pods."""
    launched = {
        _NodeContents(launch.instance_type, launch.capacity_type, frozenset(launch.pods))
        for launch in replacement.launches
    }
    return [candidate for candidate in to_remove if _contents_of(candidate) not in launched]


def _contents_of(candidate: Candidate) -> _NodeContents:
    labels = candidate.claim.meta.labels
    pod_keys = frozenset(pod.key for pod in candidate.pods)
    return _NodeContents(labels.get(names.INSTANCE_TYPE, ""), labels.get(names.CAPACITY_TYPE, ""), pod_keys)
