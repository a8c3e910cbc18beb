"""Runs the search of ``core.consolidation`` on the plan so far, or checks the result of an earlier, background search.

A *command* is a set of nodes to remove, with their replacement. ``run_search`` finds one, usually in the background,
and ``revalidate_background_command`` *validates* it in a later cycle. The search knows nothing of the plan, so it gets
two callbacks: one simulates a replacement, and one predicts the validation, so that no doomed command is proposed.

``excluded_targets`` and ``removed_soon`` hold the names of Nodes and NodeClaims that must take no pods.
"""

from collections.abc import Collection, Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from agent.core.consolidation.find_commands import ConsolidationSearch
from agent.core.consolidation.objections import Objection, ObjectionCause
from agent.core.consolidation.phase_out import nodes_to_phase_out
from agent.core.consolidation.pods_without_requests import with_assumed_memory
from agent.core.consolidation.savings import ConsolidationCommand, Replacement
from agent.core.consolidation.search_space import SearchInput
from agent.core.consolidation.validation import predict_validation_objection, revalidate_consolidation
from agent.core.consolidation.why_unconsolidated import explain_unconsolidated
from agent.core.disruption.consolidation_targets import nodes_expecting_pods
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.blocker import DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.rules.tied_replica_rules import blocked_by_returning_pods
from agent.core.disruption_blockers.unused_local_volumes import describe_reserved_capacity, find_unused_pvcs
from agent.core.provisioning.launch_drafts.cheaper_fallbacks import with_cheaper_fallbacks
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import UNDERUTILIZED
from agent.model.names import ClaimName
from agent.model.reasons import BlockedNode, format_price_per_hour

_MAX_SEARCHES: Final = 3
"""The most searches in one decision. Each leaves out the nodes whose removal failed validation in the one before."""


class SearchOutcome(NamedTuple):
    command: ConsolidationCommand | None
    """The nodes to remove and their replacement, or None if no consolidation is worthwhile."""
    unconsolidatable: tuple[BlockedNode, ...] = ()
    """If there is no command, why each node is not removed."""


def run_search(
    plan: DisruptionPlanBuilder, candidates: Sequence[Candidate], excluded_targets: frozenset[str]
) -> SearchOutcome:
    """Search for a consolidation. If there is none, the first search explains why, because only it saw all nodes."""
    if not candidates:
        return SearchOutcome(command=None)
    first_search = _create_search(plan, candidates, excluded_targets)
    first_result = first_search.find_command()
    if isinstance(first_result, ConsolidationCommand):
        return SearchOutcome(first_result)
    # ``first_result`` is a ``NothingFound``, which names the nodes that failed validation or the CPU credit check.
    command = _retry_without_rejected(plan, candidates, first_result.rejected_claims, excluded_targets)
    if command is not None:
        return SearchOutcome(command)
    unconsolidatable = tuple(
        _unconsolidatable_entry(plan.cluster, candidate, blocker)
        for candidate, blocker in explain_unconsolidated(first_search, first_result)
    )
    return SearchOutcome(command=None, unconsolidatable=unconsolidatable)


def _retry_without_rejected(
    plan: DisruptionPlanBuilder,
    candidates: Sequence[Candidate],
    rejected: Collection[ClaimName],
    excluded_targets: frozenset[str],
) -> ConsolidationCommand | None:
    """Search again without the nodes whose removal failed validation.

    A search assumes that its best nodes are removed. If they stay, their free capacity may allow other removals.
    """
    for _ in range(_MAX_SEARCHES - 1):
        candidates = [c for c in candidates if c.claim.name not in rejected]
        if not rejected or not candidates:
            break
        result = _create_search(plan, candidates, excluded_targets).find_command()
        if isinstance(result, ConsolidationCommand):
            return result
        rejected = result.rejected_claims
    return None


def claims_worth_removing_later(
    plan: DisruptionPlanBuilder, deferred: Sequence[Candidate], removed_soon: frozenset[str]
) -> tuple[ClaimName, ...]:
    """Return the NodeClaims of the ``deferred`` (blocked for now) nodes that a search would remove if it could."""
    # The free capacity of these nodes will be gone by the time that the deferred nodes can be removed.
    search_input = _search_input(plan, deferred, removed_soon | nodes_expecting_pods(plan))
    return tuple(c.claim.name for c in nodes_to_phase_out(search_input))


def revalidate_background_command(
    plan: DisruptionPlanBuilder, unblocked: Sequence[Candidate], excluded_targets: frozenset[str]
) -> ConsolidationCommand | None:
    """Return the part of the background search's command that is still valid in the current cluster, or None."""
    search_result = plan.cluster.snapshot.search_result
    if search_result is None or not search_result.claims_to_remove:
        return None

    proposed = set(search_result.claims_to_remove)
    chosen = plan.budgets.select_within_budgets([c for c in unblocked if c.claim.name in proposed], UNDERUTILIZED)
    # A search goes through `plan.simulate`, which leaves out the disrupted nodes by itself. This check does not.
    return revalidate_consolidation(
        plan.cluster, chosen, plan.pods_to_schedule, plan.scheduled, excluded_targets | plan.disrupted
    )


def _search_input(
    plan: DisruptionPlanBuilder, candidates: Sequence[Candidate], excluded_targets: frozenset[str]
) -> SearchInput:
    """Return the input of a search among these nodes, in which the nodes named in ``excluded_targets`` take no pods."""
    # The input is built with all pods of the plan, so that none counts as bound to a node that it is leaving. Then only
    # the pods that the search may move are kept.
    inputs = build_scheduling_input(plan.cluster, plan.with_pods_of(candidates), excluded_nodes=excluded_targets)
    movable_pods: set[str] = set()
    for candidate in candidates:
        movable_pods.update(pod.key for pod in candidate.pods)
    inputs = msgspec.structs.replace(inputs, pods=tuple(pod for pod in inputs.pods if pod.key in movable_pods))
    return SearchInput(plan.cluster, with_assumed_memory(inputs), candidates)  # for pods that request no memory


def _create_search(
    plan: DisruptionPlanBuilder, candidates: Sequence[Candidate], excluded_targets: frozenset[str]
) -> ConsolidationSearch:
    find_replacement = partial(_cheaper_replacement, plan)
    validate = partial(predict_validation_objection, plan.cluster, plan.pods_to_schedule, plan.scheduled)
    return ConsolidationSearch(
        _search_input(plan, candidates, excluded_targets), plan.budgets, find_replacement, validate
    )


def _cheaper_replacement(
    plan: DisruptionPlanBuilder, nodes: Sequence[Candidate], *, may_launch: bool, excluded_targets: Collection[str]
) -> Replacement | Objection:
    """Return a cheaper replacement for the nodes, or why there is none. The search calls this.

    ``may_launch`` allows new nodes. In ``excluded_targets``, the search passes back the exclusions of its input,
    together with any that it adds for this attempt.
    """
    if (blocker := blocked_by_returning_pods(plan.cluster, *nodes)) is not None:
        return Objection(ObjectionCause.NO_REPLACEMENT, blocker.message)
    simulation = plan.simulate(nodes, UNDERUTILIZED, launch=may_launch, excluded_targets=excluded_targets)
    if simulation.stuck:
        return Objection(ObjectionCause.NO_REPLACEMENT, simulation.first_blocker().message)

    # EC2 may deliver any of a launch's fallback types, so those that would cost more than the old nodes are dropped.
    replacement = simulation.replacement
    old_price = sum(c.price for c in nodes)
    new_launches = with_cheaper_fallbacks(replacement.launches, plan.cluster.snapshot.instance_types, old_price)
    if new_launches is None:  # a launch has too few types left
        price = format_price_per_hour(replacement.price)
        message = f"the nodes that can be launched for the pods now would cost {price}"
        return Objection(ObjectionCause.NO_REPLACEMENT, message)
    return replacement.with_launches(new_launches)


def _unconsolidatable_entry(cluster: ClusterState, candidate: Candidate, blocker: DisruptionBlocker) -> BlockedNode:
    """Return the search's explanation as a plan entry. It mentions capacity that is reserved beside a local volume."""
    if reserved_capacity := describe_reserved_capacity(cluster, candidate.pods, cluster.once(find_unused_pvcs)):
        blocker = msgspec.structs.replace(blocker, message=f"{blocker.message}; {reserved_capacity}")
    return blocker.as_blocked_node(candidate.node.name, UNDERUTILIZED)
