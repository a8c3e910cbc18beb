"""Explains for each node why a search has not consolidated it.

The search tries only a few nodes with the real scheduler, and records its objections to those. For the other nodes,
the message comes from the estimates that ruled them out. Prices and savings are in nano-dollars per hour.

* *Restrictions* keep a search from breaking pods' scheduling preferences, and from putting all replicas on one node.
* The *forgone command* is the consolidation that a search would have found without the restrictions.
* A node is *drainable* if its pods fit on the other existing nodes.
"""

from collections.abc import Iterator, Sequence
from math import inf

from agent.core.consolidation.find_commands import MAX_SINGLE_NODE_TRIES, ConsolidationSearch, NothingFound
from agent.core.consolidation.savings import MIN_SAVING_FRACTION, ConsolidationCommand, hourly_saving
from agent.core.consolidation.search_space import SearchSpace
from agent.core.consolidation.single_node_verdicts import Verdict
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.model.names import ClaimName, PodKey
from agent.model.reasons import pluralize


def explain_unconsolidated(
    search: ConsolidationSearch, result: NothingFound
) -> Iterator[tuple[Candidate, DisruptionBlocker]]:
    """Yield each candidate with the reason why it is not consolidated."""
    space = result.space
    forgone_command = search.command_without_restrictions() if space.restrictions else None
    message_by_claim = _explain_forgone_command(space, forgone_command) if forgone_command is not None else {}
    for candidate in space.candidates:
        message = message_by_claim.get(candidate.claim.name) or _explain_no_saving(result, candidate)
        yield candidate, DisruptionBlocker(f"Node {candidate.node.name}", message, kind=BlockerKind.NO_SAVING)


def _explain_forgone_command(space: SearchSpace, command: ConsolidationCommand) -> dict[ClaimName, str]:
    """Return a message for each node that the forgone command would remove.

    Example: "it costs $0.1000/h and is kept so that pod default/web-1 and its workload's other replicas stay on two
    nodes; without that rule, removing it would save $0.1000/h".
    """
    if replica := _first_barred_replica(space, command.to_remove):
        purpose = f"so that pod {replica} and its workload's other replicas stay on two nodes"
    else:
        purpose = "so that pods' scheduling preferences are still met"
    other_count = len(command.to_remove) - 1
    removed = f"it and {pluralize(other_count, 'other node')}" if other_count else "it"
    saving = _per_hour(hourly_saving(command.to_remove, command.replacement))
    kept = f"is kept {purpose}; without that rule, removing {removed} would save {saving}"
    return {node.claim.name: f"it costs {_per_hour(node.price)} and {kept}" for node in command.to_remove}


def _explain_no_saving(result: NothingFound, candidate: Candidate) -> str:
    """Return the message for any other node: its price, whether its pods fit elsewhere, and the objection.

    Example: "it costs $0.1000/h, the other nodes lack free capacity for its pods, and no cheaper nodes were found for
    them".
    """
    space = result.space
    price = _per_hour(candidate.price)
    objection = result.objections.get(candidate.claim.name) or _why_not_tried(space, candidate)
    if candidate.claim.name in space.drainable_claims:
        return f"it costs {price}, its pods would fit on other nodes, but {objection}"

    other_nodes = "the nodes that accept pods now" if space.excluded_targets else "the other nodes"
    if replica := _first_barred_replica(space, [candidate]):
        obstacle = f"{other_nodes} lack free capacity for its pods or run other replicas of {replica}'s workload"
    else:
        obstacle = f"{other_nodes} lack free capacity for its pods"
    return f"it costs {price}, {obstacle}, and {objection}"


def _why_not_tried(space: SearchSpace, candidate: Candidate) -> str:
    """Return the estimates' objection, as a clause such as "no cheaper nodes were found for them" (its pods)."""
    needs_new_nodes = candidate.claim.name not in space.drainable_claims
    if needs_new_nodes and (objection := _price_objection(space, candidate)):
        return objection

    verdict, saving = space.estimate_alone(candidate)
    match verdict:
        case Verdict.LOWER_BOUND_TOO_HIGH:
            pods = pluralize(len(candidate.pods), "pod")
            return f"replacing or removing it would save at most {_per_hour(saving)}, which is not worth moving {pods}"
        case Verdict.NO_CHEAPER_NODE:
            return "no cheaper nodes were found for them"
        case Verdict.SAVING_TOO_SMALL:
            return space.savings_policy.amount_objection([candidate], saving)
        case Verdict.PROMISING:
            return (
                f"saving up to {_per_hour(saving)} was not tried, because Joinery tries only the "
                f"{MAX_SINGLE_NODE_TRIES} most promising nodes at a time, and none of those could be removed"
            )


def _price_objection(space: SearchSpace, candidate: Candidate) -> str | None:
    """Return a clause if no new node fits the pods, or even the cheapest would save at most ``MIN_SAVING_FRACTION``.

    That leaves ``Verdict.LOWER_BOUND_TOO_HIGH`` for a larger saving that is still too small for the pods to be moved.
    """
    lower_bound = space.estimates.price_lower_bound(candidate)
    if lower_bound == inf:
        return "no NodePool can launch a node for those pods right now"
    if candidate.price - lower_bound <= candidate.price * MIN_SAVING_FRACTION:
        cost = _per_hour(lower_bound)
        return f"the cheapest nodes for its pods would cost {cost}, so a replacement is not worthwhile"
    return None


def _first_barred_replica(space: SearchSpace, candidates: Sequence[Candidate]) -> PodKey | None:
    """Return a pod on these nodes that the search keeps off the node of its other replicas, or None."""
    return space.restrictions.first_barred_replica(candidates) if space.restrictions else None


def _per_hour(nano_usd: float) -> str:
    return f"${nano_usd / 1e9:.4f}/h"
