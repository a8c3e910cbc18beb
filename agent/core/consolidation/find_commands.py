"""Searches one snapshot for a consolidation: first for a set of nodes, and then for a single node.

The result is a *command*, as in Karpenter: the nodes to remove, and their replacement. ``underutilized_nodes`` chooses
which sets to try. Each is checked with the real scheduler, under the stricter rules of ``pod_restrictions``.

An *objection* says why nodes cannot be consolidated. A *rejection* is an objection to a replacement that the scheduler
did find: validation would refuse it, or the CPU credits of burstable (T) instances would use up its saving.
"""

from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from agent.core.consolidation.node_estimates import NodeEstimates
from agent.core.consolidation.objections import Objection, ObjectionCause
from agent.core.consolidation.pod_restrictions import PodRestrictions
from agent.core.consolidation.replacement_planner import (
    PlanOutcome,
    ReplacementFinder,
    ReplacementPlanner,
    ValidationCheck,
)
from agent.core.consolidation.savings import ConsolidationCommand, total_price
from agent.core.consolidation.search_space import SearchInput, SearchSpace
from agent.core.consolidation.single_node_verdicts import Verdict
from agent.core.consolidation.underutilized_nodes import NodeSetSearch
from agent.core.disruption_blockers.budget_tracker import BudgetTracker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.verification.pod_moves import check_replacements_cheaper
from agent.model.names import ClaimName

MAX_SINGLE_NODE_TRIES: Final = 10
"""This many nodes are tried one by one if no set of nodes can be removed. Each try takes as long as a decision."""
_MAX_UTILIZATION_TO_SHRINK: Final = 0.75
"""The next smaller node has half the size. One that is fuller than this would have to give away too many pods."""


class NothingFound(msgspec.Struct, frozen=True):
    """What a search has learned that found no worthwhile consolidation."""

    space: SearchSpace
    rejected_claims: set[ClaimName]
    """The nodes that were tried alone and rejected. The caller may search again without them as candidates."""
    objections: dict[ClaimName, str]
    """For users: why the nodes that were tried alone cannot be removed."""


class ConsolidationSearch(msgspec.Struct, frozen=True):
    """A search for nodes to consolidate. It keeps no state between calls."""

    unrestricted: SearchInput
    """The candidates with their pods as they are. A ``SearchSpace`` has the same nodes, with restricted pods."""
    budgets: BudgetTracker
    """Limits the size of a set. One node always fits: a pool whose budget is used up has no candidates."""
    find_replacement: ReplacementFinder
    """Runs the scheduler."""
    find_validation_objection: ValidationCheck
    """Predicts whether validation would refuse a replacement in a later cycle."""

    def find_command(self) -> ConsolidationCommand | NothingFound:
        """Return the nodes to remove now and their replacement, if any consolidation is worthwhile.

        Raises:
            PlanInvalid: The final check found that the replacement is not cheaper, which is a bug.
        """
        restrictions = PodRestrictions(self.unrestricted.cluster, self.unrestricted.candidates)
        return self._search(SearchSpace(self.unrestricted, restrictions), self.find_validation_objection)

    def command_without_restrictions(self) -> ConsolidationCommand | None:
        """Return what could be consolidated if preferences and replicas did not matter, to show what they cost."""
        result = self._search(SearchSpace(self.unrestricted, restrictions=None), find_validation_objection=None)
        return result if isinstance(result, ConsolidationCommand) else None

    def _search(
        self, space: SearchSpace, find_validation_objection: ValidationCheck | None
    ) -> ConsolidationCommand | NothingFound:
        planner = ReplacementPlanner(
            cluster=self.unrestricted.cluster,
            savings=space.savings_policy,
            find_replacement=self.find_replacement,
            find_validation_objection=find_validation_objection,
            original_candidates={candidate.claim.name: candidate for candidate in self.unrestricted.candidates},
        )
        trials = _Trials(planner, space.excluded_targets)
        set_search = NodeSetSearch(
            space.candidates,
            space.estimates,
            space.savings_policy,
            allowed_disruptions=lambda pool: self.budgets.allowed(pool, "Underutilized").nodes,
            find_drainable_nodes=lambda: space.drainable_nodes,
            plan=trials.plan_and_record,
        )
        # One irreplaceable node can spoil a whole set, so single nodes are the fallback.
        result = set_search.find_command() or _try_single_nodes(space, trials)
        if isinstance(result, ConsolidationCommand):
            check_replacements_cheaper(
                self.unrestricted.cluster, total_price(result.to_remove), result.replacement.launches
            )
        return result


class _Trials:
    """Plans the replacements of one search, and records the rejections of nodes that were tried alone.

    These also come from the search for sets, which halves a set until one node is left.
    """

    def __init__(self, planner: ReplacementPlanner, always_excluded: frozenset[str]) -> None:
        self._planner = planner
        self._always_excluded = always_excluded
        """The names of the nodes that take no pods in any trial."""
        self._rejections: list[tuple[ClaimName, Objection]] = []

    def plan_and_record(
        self, to_remove: Sequence[Candidate], *, may_launch: bool, excluded_targets: Collection[str]
    ) -> PlanOutcome:
        all_excluded = self._always_excluded.union(excluded_targets)
        outcome = self._planner.plan(to_remove, may_launch=may_launch, excluded_targets=all_excluded)
        if len(to_remove) == 1 and isinstance(outcome, Objection) and outcome.is_rejection:
            self._rejections.append((to_remove[0].claim.name, outcome))
        return outcome

    def rejected_claims(self) -> set[ClaimName]:
        return {claim for claim, _ in self._rejections}

    def cpu_credit_messages(self) -> dict[ClaimName, str]:
        """Return the messages of the rejections for CPU credits, which estimates by list price cannot explain."""
        messages = {}
        for claim, objection in self._rejections:
            # After a failed validation, the planner retries with new nodes only. That retry has the last word.
            last_objection = objection.retry_objection or objection
            if last_objection.cause is ObjectionCause.CPU_CREDITS:
                messages[claim] = last_objection.message
        return messages


def _try_single_nodes(space: SearchSpace, trials: _Trials) -> ConsolidationCommand | NothingFound:
    messages: dict[ClaimName, str] = {}
    for candidate in _single_nodes_in_order(space)[:MAX_SINGLE_NODE_TRIES]:
        outcome = trials.plan_and_record((candidate,), may_launch=True, excluded_targets=())
        if isinstance(outcome, ConsolidationCommand):
            return outcome
        messages[candidate.claim.name] = outcome.message
    return NothingFound(space, trials.rejected_claims(), objections=trials.cpu_credit_messages() | messages)


def _single_nodes_in_order(space: SearchSpace) -> list[Candidate]:
    """Return the nodes that are worth trying alone, best first. The estimates rule out those with too small a saving.

    ``job_rank`` sorts nodes with Job pods last, and ``disturbance`` breaks ties in favor of small and young pods.
    """
    estimate_by_node = {candidate: space.estimate_alone(candidate) for candidate in space.candidates}
    promising = [node for node, estimate in estimate_by_node.items() if estimate.verdict is Verdict.PROMISING]
    promising.sort(key=lambda node: (node.job_rank, -estimate_by_node[node].saving, node.disturbance))
    # The estimate does not cover splitting a node's pods between existing nodes and a smaller new one.
    shrinkable = [
        node
        for node, estimate in estimate_by_node.items()
        if estimate.verdict is Verdict.NO_CHEAPER_NODE and _might_shrink(node, space.estimates)
    ]
    shrinkable.sort(key=lambda node: (space.estimates.utilization(node), node.disturbance))
    return promising + shrinkable


def _might_shrink(candidate: Candidate, estimates: NodeEstimates) -> bool:
    """Return whether a cheaper node might do if other nodes took some of the pods. No Job is restarted for that."""
    if len(candidate.pods) <= 1 or candidate.has_job_pods:
        return False
    return estimates.utilization(candidate) <= _MAX_UTILIZATION_TO_SHRINK
