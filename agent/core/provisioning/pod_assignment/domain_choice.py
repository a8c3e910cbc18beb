"""Chooses a topology domain, such as a zone, for each waiting pod of one group of identical pods.

* A *level* says which of a group's preferences apply: level 0 has all of them, and the last level has none.
* A *turn* is one call of ``place_group``: one group at one level.
* A *candidate* is a domain with its existing ``nodes``, and its ``offerings`` for new ones (None if it may get none).
* A *host rule* holds the constraints on pods that share a node.
* An affinity is *waived* while it matches the pod itself and no placed pod, so that the first such pod can go anywhere.
  ``waived`` has the numbers of these affinities' pod selectors.
"""

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from agent.core.provisioning.pod_assignment.candidate_domains import CandidateDomain, GroupTurn, candidate_domains
from agent.core.provisioning.pod_assignment.placer import Assignment, PodPlacer
from agent.core.provisioning.pod_assignment.self_affinity import place_on_one_node, with_affinity_capacities
from agent.core.provisioning.topology_domains.finder import DomainFinder
from agent.core.scheduling.hostname_constraints import without_affinity


def place_group(
    placer: PodPlacer, group_index: int, level: int, domains: DomainFinder, assignments: list[Assignment]
) -> None:
    """Place the group's waiting pods, until none is left or the rules of this preference level allow no more.

    Each goes to the best allowed domain. There it takes an existing node if one has capacity. Otherwise it is
    recorded in ``assignments``, to get a new node.
    """
    turn = GroupTurn.of(placer, group_index, level, domains, assignments)
    candidates = candidate_domains(turn)
    if not candidates:
        return
    if waived := turn.topology_rules.waived_selectors():
        candidates = with_affinity_capacities(turn, candidates, waived)  # ``_rank`` then prefers where most pods fit
    must_share_node = not waived.isdisjoint(turn.host_rule.affinity_selectors)
    if must_share_node and place_on_one_node(turn, candidates):
        # That has placed as many pods as fit. The others get no new node, because it would separate them from those.
        candidates = [replace(domain, offerings=None) for domain in candidates]
    _place_in_best_domains(turn, candidates)


def _place_in_best_domains(turn: GroupTurn, candidates: Sequence[CandidateDomain]) -> None:
    """Place waiting pods until no domain can take one. Each pass of the loop places at least one pod."""
    placer = turn.placer
    rules = turn.topology_rules
    while waiting_count := turn.waiting_count:
        thresholds = rules.thresholds()
        waived = thresholds.waived_selectors
        host_rule = without_affinity(turn.host_rule, waived)
        usable = []
        for domain in candidates:
            if not rules.allows(domain.values, thresholds):
                continue
            domain.drop_full_nodes(turn.group, host_rule)  # from ``domain.nodes``, for the rest of this turn
            if domain.nodes or domain.offerings is not None:
                usable.append(domain)
        if not usable:
            return
        best = usable[0] if len(usable) == 1 else min(usable, key=partial(_rank, turn))

        # With a spread or an affinity, each pod changes where the next one may go.
        is_one_by_one = bool(waived) or not rules.can_place_in_bulk
        pod_count = 1 if is_one_by_one else waiting_count
        if best.nodes:
            node = best.nodes[-1]  # after drop_full_nodes, at least one pod fits here
            placer.place_next(turn.group_index, turn.level, node, node.count_fitting(turn.group, host_rule, pod_count))
        else:
            placer.assign_next(turn.get_or_add_assignment(best), pod_count)


def _rank(turn: GroupTurn, domain: CandidateDomain) -> tuple[int, int, int, int, float, int, int, list[str]]:
    """Return the criteria for choosing a domain, in order of importance. Lower is better.

    This runs for each pod and domain, so it builds a plain tuple.
    """
    broken_spreads, matching_pods = turn.topology_rules.crowding(domain.values)
    if domain.nodes or domain.offerings is None:
        source_rank = 0
        term_index = 0
        price = 0.0
    else:
        source_rank = 1 + domain.offerings.weight_rank
        term_index = domain.offerings.term_index
        price = domain.offerings.relative_price
    return (
        -domain.affinity_capacity,  # pods that must be together go where most of them fit
        source_rank,  # an existing node, then the NodePools from the highest weight down
        broken_spreads,  # the spread constraints, also of other pods, that the pod would violate
        term_index,  # earlier terms of the pod's node affinity are preferred
        price,
        matching_pods,  # the emptiest domain, as the spread constraints count it
        turn.placer.new_node_tally[domain.values],  # domains that are equal so far take turns in getting new nodes
        [value or "" for value in domain.values],  # only to make the choice deterministic
    )
