"""Places the first of several pods that have an affinity to each other, which decides where the others can go.

As in kube-scheduler, an affinity is *waived* while it matches the pod itself and no placed pod. So the first pod could
go anywhere, and it is sent where most of the others can follow.

For example, five pods must share a zone. Two fit in zone a and all in zone b, so ``with_affinity_capacities``
rates them 2 and 5, and the first pod goes to b. If the pods must also share a node, ``place_on_one_node`` runs next.

* A *turn* places one *group* of identical pods at one *level*, which says which of its preferences apply.
* A *candidate* is a domain, such as a zone, with the existing nodes and the offerings for new ones that suit the group.
* An *assignment* is a set of the group's pods that are to get new nodes in one domain.
* A *host rule* holds the constraints on pods that share a node.
* A topology *counter* is the number of pods in one domain that a spread or (anti-)affinity rule selects.
"""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from agent.core.provisioning.pod_assignment.candidate_domains import CandidateDomain, GroupTurn, candidate_domains
from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.core.scheduling.hostname_constraints import EMPTY_HOST, NO_HOST_RULE, HostRule, without_affinity
from agent.core.scheduling.topology.rules import NodeDomains, TopologyRules
from agent.core.scheduling.topology.tables import TableEntry, add_to_counts


class _SharedNodeOption(NamedTuple):
    """A possible node for pods that must share one, and how many of them fit there."""

    pod_count: int
    domain: CandidateDomain
    node: ExistingNode | None = None
    """The existing node, or None for a new one."""

    def score(self) -> tuple[int, int, bool]:
        """Return the criteria in order of importance. Higher is better."""
        is_existing_node = self.node is not None
        return self.domain.affinity_capacity, self.pod_count, is_existing_node


def with_affinity_capacities(
    turn: GroupTurn, candidates: Sequence[CandidateDomain], waived: frozenset[int]
) -> list[CandidateDomain]:
    """Return the candidates, each with the number of waiting pods with a waived affinity that it can take.

    ``waived`` has the numbers of these affinities' pod selectors.
    """
    placer = turn.placer
    totals = [0] * len(candidates)
    # The pods that must be together may belong to several groups, for example because their requests differ.
    for group_index, waiting_pods in placer.waiting.items():
        required_affinities = placer.groups[group_index].required_level.affinity
        if waiting_pods and any(affinity.selector in waived for affinity in required_affinities):
            for index, capacity in enumerate(_group_capacities(turn, group_index, candidates)):
                totals[index] += capacity
    return [
        msgspec.structs.replace(domain, affinity_capacity=total)
        for domain, total in zip(candidates, totals, strict=True)
    ]


def _group_capacities(turn: GroupTurn, group_index: int, candidates: Sequence[CandidateDomain]) -> list[int]:
    """Return, for each candidate, how many waiting pods of this group it can take if they give up all preferences."""
    level = turn.placer.last_level(group_index)
    group_turn = GroupTurn.of(turn.placer, group_index, level, turn.domain_finder, assignments=[])  # it assigns nothing
    # This group may use other topology keys than the candidates, so its domains are matched to them by overlap.
    own_domains = [(domain, _pod_capacity(group_turn, domain)) for domain in candidate_domains(group_turn)]
    capacities = []
    for candidate in candidates:
        overlapping_capacity = sum(capacity for domain, capacity in own_domains if candidate.overlaps(domain))
        capacities.append(min(overlapping_capacity, group_turn.waiting_count))
    return capacities


def _pod_capacity(turn: GroupTurn, domain: CandidateDomain) -> int:
    """Return for how many of the group's waiting pods the domain has resources: all, if nodes can be launched."""
    waiting_count = turn.waiting_count
    if domain.offerings is not None:
        return waiting_count
    return sum(node.count_fitting(turn.group, NO_HOST_RULE, waiting_count) for node in domain.nodes)


def place_on_one_node(turn: GroupTurn, candidates: list[CandidateDomain]) -> bool:
    """Place the turn's first pods, as many as possible, on one node. Return whether any node could take one.

    ``candidates`` is the result of ``with_affinity_capacities``.
    """
    host_rule = without_affinity(turn.host_rule, turn.topology_rules.waived_selectors())
    options = _shared_node_options(turn, host_rule, candidates)
    if not options:
        return False
    max_pods, domain, node = max(options, key=_SharedNodeOption.score)
    if node is not None:
        _place_on_existing_node(turn, domain, node, max_pods)
    else:
        _assign_to_new_node(turn, domain, host_rule, max_pods)
    return True


def _place_on_existing_node(turn: GroupTurn, domain: CandidateDomain, node: ExistingNode, max_pods: int) -> None:
    counters = turn.topology_rules.entries(domain.values, lambda spread: spread.includes_node(node))
    pod_count = _count_placeable_pods(turn.topology_rules, domain.values, counters, max_pods)
    turn.placer.place_next(turn.group_index, turn.level, node, pod_count)


def _assign_to_new_node(turn: GroupTurn, domain: CandidateDomain, host_rule: HostRule, max_pods: int) -> None:
    """Add an assignment whose pods form one *unit*, which bin packing never splits between nodes."""
    assignment = turn.get_or_add_assignment(domain)
    assert not assignment.keys, "each turn has its own assignments, and these are its first pods"
    pod_count = _count_placeable_pods(turn.topology_rules, domain.values, assignment.counters, max_pods)
    assignment.host_rule = host_rule
    assignment.pods_per_unit = pod_count
    turn.placer.assign_next(assignment, pod_count)


def _shared_node_options(
    turn: GroupTurn, host_rule: HostRule, candidates: list[CandidateDomain]
) -> list[_SharedNodeOption]:
    """Return the nodes that can take at least one of the group's pods, existing or new."""
    rules = turn.topology_rules
    thresholds = rules.thresholds()
    waiting_count = turn.waiting_count

    options = []
    for domain in candidates:
        if not rules.allows(domain.values, thresholds):
            continue
        for node in reversed(domain.nodes):  # the last node is the next to be used, so it should win a tie
            options.append(_SharedNodeOption(node.count_fitting(turn.group, host_rule, waiting_count), domain, node))
        if domain.offerings is not None:
            allowed_on_new_node = EMPTY_HOST.count_fitting(host_rule, waiting_count)
            pod_count = turn.domain_finder.pods_per_node(domain.offerings, turn.group, allowed_on_new_node)
            options.append(_SharedNodeOption(pod_count, domain))
    return [option for option in options if option.pod_count]


def _count_placeable_pods(
    rules: TopologyRules, values: NodeDomains, counters: Sequence[TableEntry], max_pods: int
) -> int:
    """Return how many pods in a row the topology rules allow in the domain ``values``, at most ``max_pods``.

    ``counters`` point into the tables that ``rules`` reads, so each pod that is added to them can change what is
    allowed for the next. They are restored at the end, because the placer counts the pods when it places them.
    """
    pod_count = 1  # ``_shared_node_options`` has checked that the first pod is allowed
    add_to_counts(counters, 1)
    while pod_count < max_pods and rules.allows(values, rules.thresholds()):
        add_to_counts(counters, 1)
        pod_count += 1
    add_to_counts(counters, -pod_count)
    return pod_count
