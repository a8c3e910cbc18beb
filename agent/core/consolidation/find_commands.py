"""Searches one snapshot for a consolidation.

The result is a *command*, as in Karpenter: the nodes to remove, and their replacement.
``underutilized_nodes`` chooses which sets of nodes to try. Each set is checked with the real scheduler (see
``replacement_planner``), under the stricter rules of ``pod_restrictions``.

An *objection* is a message for users that says why a set of nodes cannot be consolidated. A *rejection* is an objection
to a replacement that the scheduler did find. Prices and savings are in nano-dollars per hour. Of a ``Candidate``:

* ``disruption_cost`` is not money, but measures how disruptive the node's drain is: 1, plus about 1 per pod.
* ``job_rank`` sorts nodes with Job pods last, and ``disturbance`` breaks ties in favor of small and young pods.
"""

from collections.abc import Collection, Sequence
from functools import cached_property
from typing import Final

from msgspec.structs import replace

from agent.core.consolidation.fit_on_existing_nodes import PodMoveSimulator
from agent.core.consolidation.node_estimates import NodeEstimates
from agent.core.consolidation.node_rankings import in_drain_order
from agent.core.consolidation.objections import Objection, ObjectionCause
from agent.core.consolidation.pod_restrictions import PodRestrictions
from agent.core.consolidation.price_on_new_nodes import NewNodePrices
from agent.core.consolidation.replacement_planner import (
    PlanOutcome,
    ReplacementFinder,
    ReplacementPlanner,
    ValidationCheck,
)
from agent.core.consolidation.savings import ConsolidationCommand, SavingsPolicy, total_price
from agent.core.consolidation.single_node_verdicts import SingleNodeEstimate, Verdict, estimate_single_node
from agent.core.consolidation.underutilized_nodes import NodeSetSearch
from agent.core.disruption_blockers.budget_tracker import BudgetTracker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.provisioning.scheduler_steps.run_setup import start_scheduling
from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.state.cluster import ClusterState
from agent.core.verification.pod_moves import check_replacements_cheaper
from agent.model.kubernetes import NodePool
from agent.model.names import ClaimName, PodKey

MAX_SINGLE_NODE_TRIES: Final = 10
"""This many nodes are tried one by one if no set of nodes can be removed. Each try takes as long as a decision."""
_MAX_UTILIZATION_TO_SHRINK: Final = 0.75
"""The next smaller node has half the size. One that is fuller than this would have to give away too many pods."""


class ConsolidationSearch:
    """One search for nodes to consolidate. It changes its own simulation as it runs, so it cannot be repeated.

    Call either ``find_command`` or ``nodes_to_phase_out``.
    """

    def __init__(
        self,
        cluster: ClusterState,
        inputs: SchedulingInput,
        candidates: Sequence[Candidate],
        budgets: BudgetTracker,
        find_replacement: ReplacementFinder,
        *,
        validation_objection: ValidationCheck | None = None,
        ignore_preferences: bool = False,
    ) -> None:
        """Group the candidates' pods, and prepare the price estimates.

        Args:
            cluster: The current state.
            inputs: The scheduler's input, which must have all pods of the candidates.
            candidates: The nodes whose disruption nothing blocks. Each must have a pod to reschedule.
            budgets: The NodePools' disruption budgets.
            find_replacement: Runs the scheduler.
            validation_objection: A command that this rejects is not proposed. None skips validation.
            ignore_preferences: Lets pods lose their met preferences, and replicas share a node. This is only for
                finding out what those two rules cost.
        """
        self._cluster = cluster
        self._budgets = budgets
        self._find_replacement = find_replacement
        self.savings = cluster.once(SavingsPolicy.of)

        self._original_inputs = inputs
        self._original_candidates = candidates
        self._planner = ReplacementPlanner(
            cluster=cluster,
            savings=self.savings,
            find_replacement=find_replacement,
            validation_objection=None if ignore_preferences else validation_objection,
            original_candidates={candidate.claim.name: candidate for candidate in candidates},
        )

        self.restrictions = None if ignore_preferences else PodRestrictions(cluster, candidates)
        if restrictions := self.restrictions:
            inputs = replace(inputs, pods=restrictions.apply(inputs.pods))
            candidates = [replace(candidate, pods=restrictions.apply(candidate.pods)) for candidate in candidates]
        self.inputs = inputs
        self.candidates = candidates

        self._scheduling = start_scheduling(inputs, inputs.pods, PodMoveSimulator)
        self.estimates = NodeEstimates(cluster, candidates, NewNodePrices.of(self._scheduling))

        self.rejected_claims: set[ClaimName] = set()
        """The nodes that were tried alone and rejected. The caller may search again without them as candidates."""
        self.objections: dict[ClaimName, str] = {}
        """The latest objection to each node that was tried alone, for ``why_unconsolidated``."""

    def find_command(self) -> ConsolidationCommand | None:
        """Return the nodes to remove now and their replacement, or None if no consolidation is worthwhile.

        Raises:
            PlanInvalid: The final check found that the replacement is not cheaper, which is a bug.
        """
        set_search = NodeSetSearch(
            self.candidates,
            self.estimates,
            self.savings,
            allowed_disruptions=self._allowed_disruptions,
            find_drainable_nodes=lambda: self._drainable_nodes,
            plan=self._plan_and_record_rejection,
        )
        command = set_search.find_command() or self._try_single_nodes()
        if command is not None:
            to_remove, replacement = command
            check_replacements_cheaper(self._cluster, total_price(to_remove), replacement.launches)
        return command

    def command_without_restrictions(self) -> ConsolidationCommand | None:
        """Return what could be consolidated if preferences and replicas did not matter. None if they block nothing."""
        if not self.restrictions:
            return None
        search = ConsolidationSearch(
            self._cluster,
            self._original_inputs,
            self._original_candidates,
            self._budgets,
            self._find_replacement,
            ignore_preferences=True,
        )
        return search.find_command()

    @cached_property
    def _drainable_nodes(self) -> list[Candidate]:
        return self.simulate_drains(in_drain_order(self.candidates))

    @cached_property
    def drainable_claims(self) -> set[ClaimName]:
        """The NodeClaims of the nodes whose pods fit on other nodes. The first use runs ``simulate_drains``."""
        return {candidate.claim.name for candidate in self._drainable_nodes}

    def _try_single_nodes(self) -> ConsolidationCommand | None:
        """Try to replace single nodes, most promising first. Return the first command that works, or None.

        This is the fallback after the search for sets of nodes, in which one irreplaceable node can spoil a whole set.
        """
        estimate_by_node = {candidate: self.estimate_alone(candidate) for candidate in self.candidates}
        promising = [node for node, estimate in estimate_by_node.items() if estimate.verdict is Verdict.PROMISING]
        promising.sort(key=lambda node: (node.job_rank, -estimate_by_node[node].saving, node.disturbance))
        # The estimate does not cover splitting a node's pods between existing nodes and a smaller new one.
        shrinkable = [
            node
            for node, estimate in estimate_by_node.items()
            if estimate.verdict is Verdict.NO_CHEAPER_NODE and self._might_shrink(node)
        ]
        shrinkable.sort(key=lambda node: (self.estimates.utilization(node), node.disturbance))

        for candidate in (promising + shrinkable)[:MAX_SINGLE_NODE_TRIES]:
            outcome = self._plan_and_record_rejection((candidate,), may_launch=True, excluded_targets=())
            if isinstance(outcome, ConsolidationCommand):
                return outcome
            self.objections[candidate.claim.name] = outcome.message
        return None

    def _might_shrink(self, candidate: Candidate) -> bool:
        """Return whether a cheaper node might do if other nodes took some of the pods. No Job is restarted for that."""
        if len(candidate.pods) <= 1 or candidate.has_job_pods:
            return False
        return self.estimates.utilization(candidate) <= _MAX_UTILIZATION_TO_SHRINK

    def estimate_alone(self, candidate: Candidate) -> SingleNodeEstimate:
        """Return whether the node is worth trying by itself, and what its removal could save."""
        is_drainable = candidate.claim.name in self.drainable_claims
        return estimate_single_node(candidate, self.estimates, self.savings, fits_on_other_nodes=is_drainable)

    def nodes_to_phase_out(self) -> list[Candidate]:
        """Return the nodes that should take no new pods, so that they can be removed once their pods have finished.

        A node qualifies if its pods would fit on other nodes, or on a new node of at most half the size and price.
        For a smaller gain it is cheaper to keep filling the node than to launch other nodes for new pods.
        """
        # The nodes that are already tainted for this come first, and then those with the highest price per pod.
        ordered = sorted(
            self.candidates,
            key=lambda node: (not node.is_finishing, -node.price / node.disruption_cost, node.disturbance),
        )
        oversized = [
            candidate
            for candidate in ordered
            if self.estimates.utilization(candidate) <= 1 / 2
            and self.estimates.single_node_price([candidate]) <= candidate.price / 2
        ]

        # The oversized nodes will be removed, so the drains of the others cannot count on them. Taking them out of the
        # simulator also makes ``simulate_drains`` skip them, so that none is returned twice.
        oversized_names = {candidate.node.name for candidate in oversized}
        simulator = self._scheduling.placer
        simulator.nodes = [node for node in simulator.nodes if node.name not in oversized_names]
        return [*oversized, *self.simulate_drains(ordered)]

    def _allowed_disruptions(self, pool: NodePool) -> int:
        return self._budgets.allowed(pool, "Underutilized")[0]

    def simulate_drains(self, ordered: Sequence[Candidate]) -> list[Candidate]:
        """Drain the nodes in the simulation, in this order. Return those whose pods all fit on the remaining nodes.

        Each successful drain uses up capacity. Affinities and topology spread constraints are respected. The drains
        are not undone, so call this only once per search.
        """
        simulator = self._scheduling.placer
        assert isinstance(simulator, PodMoveSimulator)
        # The fullest nodes are filled first. Sort before any drain, because the simulator then caches its node lists.
        simulator.nodes = sorted(
            simulator.nodes, key=lambda node: (node.free.cpu_milli, node.free.memory_bytes, node.name)
        )
        node_by_name = {node.name: node for node in simulator.nodes}

        current_nodes: dict[PodKey, ExistingNode] = {}
        for candidate in self.candidates:
            if (node := node_by_name.get(candidate.node.name)) is not None:
                for pod in candidate.pods:
                    current_nodes[pod.key] = node
        simulator.start_from(current_nodes)

        drained = []
        for candidate in ordered:
            node = node_by_name.get(candidate.node.name)
            if node is not None and simulator.try_drain(node):
                drained.append(candidate)
        return drained

    def _plan_and_record_rejection(
        self, to_remove: Sequence[Candidate], *, may_launch: bool, excluded_targets: Collection[str]
    ) -> PlanOutcome:
        """Plan a replacement for the nodes. If it is for a single node and is rejected, record that for the node."""
        all_excluded = self.inputs.excluded_nodes.union(excluded_targets)
        outcome = self._planner.plan(to_remove, may_launch=may_launch, excluded_targets=all_excluded)
        if (
            isinstance(outcome, Objection)
            and outcome.cause is not ObjectionCause.NO_REPLACEMENT
            and len(to_remove) == 1
        ):
            claim_name = to_remove[0].claim.name
            self.rejected_claims.add(claim_name)
            last_objection = outcome.retry_objection or outcome
            if last_objection.cause is ObjectionCause.CPU_CREDITS:
                self.objections[claim_name] = last_objection.message
        return outcome
