"""Chooses the nodes that should take no new pods, so that they can be removed once their pods have finished."""

from typing import Final

from agent.core.consolidation.fit_on_existing_nodes import simulate_drains
from agent.core.consolidation.node_estimates import NodeEstimates
from agent.core.consolidation.pod_restrictions import PodRestrictions
from agent.core.consolidation.price_on_new_nodes import NewNodePrices
from agent.core.consolidation.search_space import SearchInput
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.provisioning.scheduler_steps.run_setup import start_scheduling

_MAX_SHARE_IF_OVERSIZED: Final = 1 / 2
"""Of a node's size and of its price. For a smaller gain, filling the node is cheaper than launching others."""


def nodes_to_phase_out(unrestricted: SearchInput) -> list[Candidate]:
    """Return the candidates whose pods would fit on a much smaller and cheaper new node, or on the other nodes."""
    restricted = unrestricted.restricted_by(PodRestrictions(unrestricted.cluster, unrestricted.candidates))
    run = start_scheduling(restricted.scheduling, restricted.scheduling.pods)
    estimates = NodeEstimates(restricted.cluster, restricted.candidates, NewNodePrices.of(run))

    # The nodes that are already tainted for this come first, and then those with the highest price per pod.
    ordered = sorted(
        restricted.candidates,
        key=lambda node: (not node.is_finishing, -node.price / node.disruption_cost, node.disturbance),
    )
    oversized = [
        candidate
        for candidate in ordered
        if estimates.utilization(candidate) <= _MAX_SHARE_IF_OVERSIZED
        and estimates.single_node_price([candidate]) <= candidate.price * _MAX_SHARE_IF_OVERSIZED
    ]
    # The oversized nodes will be removed, so the drains of the others cannot count on them.
    drainable = simulate_drains(run.placer, ordered, excluded_nodes={candidate.node.name for candidate in oversized})
    return [*oversized, *drainable]
