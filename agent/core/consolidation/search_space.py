"""Holds the nodes among which a consolidation search chooses, with quick estimates of what their removal could save.

*Restrictions* are requirements that consolidation adds to copies of the pods: preferences that are met now must stay
met, and replicas must not end up on one node.
"""

from collections.abc import Sequence
from functools import cached_property

import msgspec
from msgspec.structs import replace

from agent.core.consolidation.fit_on_existing_nodes import simulate_drains
from agent.core.consolidation.node_estimates import NodeEstimates
from agent.core.consolidation.node_rankings import in_drain_order
from agent.core.consolidation.pod_restrictions import PodRestrictions
from agent.core.consolidation.price_on_new_nodes import NewNodePrices
from agent.core.consolidation.savings import SavingsPolicy
from agent.core.consolidation.single_node_verdicts import SingleNodeEstimate, estimate_single_node
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.provisioning.scheduler_steps.run_setup import start_scheduling
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.state.cluster import ClusterState
from agent.model.names import ClaimName


class SearchInput(msgspec.Struct, frozen=True):
    """The nodes to search, and what is needed to reschedule their pods."""

    cluster: ClusterState
    scheduling: SchedulingInput
    """The scheduler's input, with all pods of the candidates."""
    candidates: Sequence[Candidate]
    """The nodes that may be removed. Each has a pod to reschedule."""

    def restricted_by(self, restrictions: PodRestrictions | None) -> SearchInput:
        """Return the input with the same nodes, and with the restrictions applied to their pods."""
        if not restrictions:
            return self
        return SearchInput(
            self.cluster,
            replace(self.scheduling, pods=restrictions.apply(self.scheduling.pods)),
            [replace(candidate, pods=restrictions.apply(candidate.pods)) for candidate in self.candidates],
        )


class SearchSpace:
    """The candidates with the ``restrictions`` applied to their pods, and the estimates for them."""

    def __init__(self, unrestricted: SearchInput, restrictions: PodRestrictions | None) -> None:
        restricted = unrestricted.restricted_by(restrictions)
        self.restrictions = restrictions
        self.candidates = restricted.candidates
        self.excluded_targets = restricted.scheduling.excluded_nodes
        """The names of the nodes that take no pods."""
        self.savings_policy = restricted.cluster.once(SavingsPolicy.of)
        run = start_scheduling(restricted.scheduling, restricted.scheduling.pods)  # only indexes pods and offerings
        self.estimates = NodeEstimates(restricted.cluster, self.candidates, NewNodePrices.of(run))
        self._placer = run.placer

    @cached_property
    def drainable_nodes(self) -> list[Candidate]:
        """The nodes that can all be drained together onto the remaining nodes.

        The simulation is slow, so it runs only on first use. It uses up the placer, which the estimates do not read.
        """
        return simulate_drains(self._placer, in_drain_order(self.candidates))

    @cached_property
    def drainable_claims(self) -> set[ClaimName]:
        return {candidate.claim.name for candidate in self.drainable_nodes}

    def estimate_alone(self, candidate: Candidate) -> SingleNodeEstimate:
        """Return whether the node is worth trying by itself, and what its removal could save."""
        is_drainable = candidate.claim.name in self.drainable_claims
        return estimate_single_node(candidate, self.estimates, self.savings_policy, fits_on_other_nodes=is_drainable)
