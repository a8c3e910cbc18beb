"""Explains for each node why a search has not consolidated it.

The search tries only a few nodes with the real scheduler, and records its objections to those. For the other nodes,
the message comes from the estimates that ruled them out. Prices and savings are in nano-dollars per hour.
"""

from collections.abc import Iterator, Sequence
from math import inf

from agent.core.consolidation.find_commands import MAX_SINGLE_NODE_TRIES, ConsolidationSearch
from agent.core.consolidation.savings import (
    MIN_SAVING_FRACTION,
    ConsolidationCommand,
    hourly_saving,
)
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.model.names import PodKey
from agent.model.reasons import pluralize


def explain_unconsolidated(search: ConsolidationSearch) -> Iterator[tuple[Candidate, DisruptionBlocker]]:
    """Yield each candidate with the reason why it is not consolidated. ``find_command`` must have returned None."""
    forgone_command = search.command_without_restrictions()
    forgone_nodes = forgone_command[0] if forgone_command is not None else ()
    forgone_names = {candidate.claim.name for candidate in forgone_nodes}

    for candidate in search.candidates:
        if forgone_command is not None and candidate.claim.name in forgone_names:
            message = _restriction_message(candidate, forgone_command, _first_barred_replica(search, forgone_nodes))
        else:
            message = (
                f"it costs ${candidate.price / 1e9:.4f}/h, "
                f"{_describe_existing_nodes(search, candidate)} {_describe_objection(search, candidate)}"
            )
        yield candidate, DisruptionBlocker(f"Node {candidate.node.name}", message, kind=BlockerKind.NO_SAVING)


def _describe_existing_nodes(search: ConsolidationSearch, candidate: Candidate) -> str:
    """Return the part of the message that says whether the node's pods fit elsewhere. It ends in a conjunction."""
    if candidate.claim.name in search.drainable_claims:
        return "its pods would fit on other nodes, but"
    other_nodes = "the nodes that accept pods now" if search.inputs.excluded_nodes else "the other nodes"
    if replica := _first_barred_replica(search, [candidate]):
        return f"{other_nodes} lack free capacity for its pods or run the other replicas of pod {replica}, and"
    return f"{other_nodes} lack free capacity for its pods, and"


def _describe_objection(search: ConsolidationSearch, candidate: Candidate) -> str:
    """Return the objection recorded for the node. If it was never tried, return what the estimates say.

    The estimates repeat the filters of the search's ``_try_single_nodes``, so a new filter there needs a message here.
    """
    if candidate.claim.name in search.objections:
        return search.objections[candidate.claim.name]

    if candidate.claim.name not in search.drainable_claims:
        lower_bound = search.estimates.price_lower_bound(candidate)
        if lower_bound == inf:
            return "no new node could be launched for those pods at present"
        max_saving = candidate.price - lower_bound
        if max_saving <= candidate.price * MIN_SAVING_FRACTION:
            return (
                f"the cheapest nodes for its pods would cost ${lower_bound / 1e9:.4f}/h, so a replacement is not "
                "worthwhile"
            )
        if not search.savings.has_enough_gain((candidate,), max_saving):
            pods = pluralize(len(candidate.pods), "pod")
            return f"at most ${max_saving / 1e9:.4f}/h could be saved, which is not worth moving {pods}"

    saving = search.best_possible_saving(candidate)
    if saving <= 0:
        return "no cheaper nodes were found for them"
    if objection := search.savings.amount_objection((candidate,), saving):
        return objection
    return (
        f"saving up to ${saving / 1e9:.4f}/h was not tried, because Joinery tries only the {MAX_SINGLE_NODE_TRIES} "
        "most promising nodes at a time, and none of those could be removed"
    )


def _first_barred_replica(search: ConsolidationSearch, candidates: Sequence[Candidate]) -> PodKey | None:
    return search.restrictions.first_barred_replica(candidates) if search.restrictions else None


def _restriction_message(candidate: Candidate, forgone_command: ConsolidationCommand, replica: PodKey | None) -> str:
    """Return the message for a node that only the search's stricter rules keep, with the saving that is forgone.

    ``replica`` is a pod that is kept apart from its other replicas. None means that preferences are the cause.
    """
    nodes, replacement = forgone_command
    saved_dollars = hourly_saving(nodes, replacement) / 1e9
    removed = "it" if len(nodes) == 1 else f"it and {pluralize(len(nodes) - 1, 'other node')}"
    if replica:
        purpose = f"so that the replicas of pod {replica} stay on two nodes"
    else:
        purpose = "so that pods' scheduling preferences are still met"
    return (
        f"it costs ${candidate.price / 1e9:.4f}/h and is kept {purpose}; removing {removed} would save "
        f"${saved_dollars:.4f}/h"
    )
