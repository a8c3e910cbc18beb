"""Judges by estimates whether it is worth running the scheduler to replace one node by itself.

The search tries the nodes with a good verdict, and ``why_unconsolidated`` reports the verdicts of the others. Prices
and savings are in nano-dollars per hour.
"""

from enum import Enum, auto
from typing import NamedTuple

from agent.core.consolidation.node_estimates import NodeEstimates
from agent.core.consolidation.savings import SavingsPolicy
from agent.core.disruption_blockers.candidates import Candidate


class Verdict(Enum):
    LOWER_BOUND_TOO_HIGH = auto()
    """Even at the lower bound for the price of its pods on new nodes, too little would be saved."""
    NO_CHEAPER_NODE = auto()
    """The lower bound would save enough, but no single cheaper node fits all its pods."""
    SAVING_TOO_SMALL = auto()
    """Its pods fit on existing nodes or on one cheaper node, but that saves too little."""
    PROMISING = auto()


class SingleNodeEstimate(NamedTuple):
    verdict: Verdict
    saving: float
    """The saving on which the verdict rests. It may be negative, and is minus infinity if no new node fits."""


def estimate_single_node(
    candidate: Candidate, estimates: NodeEstimates, savings: SavingsPolicy, *, fits_on_other_nodes: bool
) -> SingleNodeEstimate:
    """Estimate the removal of a node whose pods all go to existing nodes, or all to one new node."""
    if fits_on_other_nodes:
        return _judge_saving(candidate, candidate.price, savings)
    # The lower bound is much cheaper to compute than the price of a single node.
    max_saving = candidate.price - estimates.price_lower_bound(candidate)
    if savings.amount_objection([candidate], max_saving):
        return SingleNodeEstimate(Verdict.LOWER_BOUND_TOO_HIGH, max_saving)
    return _judge_saving(candidate, candidate.price - estimates.single_node_price([candidate]), savings)


def _judge_saving(candidate: Candidate, saving: float, savings: SavingsPolicy) -> SingleNodeEstimate:
    if saving <= 0:
        return SingleNodeEstimate(Verdict.NO_CHEAPER_NODE, saving)
    if savings.amount_objection([candidate], saving):
        return SingleNodeEstimate(Verdict.SAVING_TOO_SMALL, saving)
    return SingleNodeEstimate(Verdict.PROMISING, saving)
