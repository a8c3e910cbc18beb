"""Places the first of several pods that have an affinity to each other, which decides where the others can go.

As in kube-scheduler, an affinity is *waived* while it matches the pod itself and no placed pod. So the first pod could
go anywhere, and it is sent where most of the others can follow.

A *group* is a set of identical pods, a *selector* is the number that stands for a pod selector, and a *host rule* holds
the constraints on pods that share a node. A topology *counter* is the number of selected pods in one domain.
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
    """Return the candidates, each with the number of waiting pods with a ``waived`` affinity that it can take."""
    placer = turn.placer
    totals = [0] * len(candidates)
    # The pods that must be together may belong to several groups, for example because their requests differ.
    for group_index, keys in placer.waiting.items():
        last_level = placer.last_level(group_index)
        required_affinities = placer.groups[group_index].levels[last_level].affinity
        if not keys or not any(affinity.selector in waived for affinity in required_affinities):
            continue
        member = GroupTurn.of(placer, group_index, last_level, turn.domain_finder, [])
        capacities = [(other, _pod_capacity(member, other)) for other in candidate_domains(member)]
        for index, domain in enumerate(candidates):
            capacity_here = sum(capacity for other, capacity in capacities if domain.overlaps(other))
            totals[index] += min(len(keys), capacity_here)
    return [
        msgspec.structs.replace(domain, affinity_capacity=total)
        for domain, total in zip(candidates, totals, strict=True)
    ]


def _pod_capacity(turn: GroupTurn, domain: CandidateDomain) -> int:
    """Return for how many of the group's waiting pods the domain has resources: all, if nodes can be launched."""
    waiting_count = turn.waiting_count
    if domain.offerings is not None:
        return waiting_count
    return sum(node.count_fitting(turn.group, NO_HOST_RULE, waiting_count) for node in domain.nodes)


def place_on_one_node(turn: GroupTurn, candidates: list[CandidateDomain]) -> list[CandidateDomain]:
    """Place as many of the group's pods as possible on one node, and return the candidates for the others."""
    rules = turn.topology_rules
    host_rule = without_affinity(turn.host_rule, rules.waived_selectors())
    options = _shared_node_options(turn, host_rule, candidates)
    if not options:
        return candidates

    max_pods, domain, node = max(options, key=_SharedNodeOption.score)
    if node is not None:
        counters = rules.entries(domain.values, lambda spread: spread.includes_node(node))
        pod_count = _count_placeable_pods(rules, domain.values, counters, max_pods)
        turn.placer.place_next(turn.group_index, turn.level, node, pod_count)
    else:
        assignment = turn.get_or_add_assignment(domain)
        assignment.host_rule = host_rule
        assignment.pods_per_unit = _count_placeable_pods(rules, domain.values, assignment.counters, max_pods)
        turn.placer.assign_next(assignment, assignment.pods_per_unit)

    # A further new node would separate the pods.
    return [msgspec.structs.replace(candidate, offerings=None) for candidate in candidates]


def _shared_node_options(
    turn: GroupTurn, host_rule: HostRule, candidates: list[CandidateDomain]
) -> list[_SharedNodeOption]:
    """Return the nodes that can take at least one of the group's pods, existing or new."""
    group = turn.group
    rules = turn.topology_rules
    thresholds = rules.thresholds()
    waiting_count = turn.waiting_count

    options = []
    for domain in candidates:
        if not rules.allows(domain.values, thresholds):
            continue
        for node in reversed(domain.nodes):
            options.append(_SharedNodeOption(node.count_fitting(group, host_rule, waiting_count), domain, node))
        if domain.offerings is not None:
            allowed_by_rule = EMPTY_HOST.count_fitting(host_rule, waiting_count)
            pod_count = turn.domain_finder.pods_per_node(domain.offerings, group, allowed_by_rule)
            options.append(_SharedNodeOption(pod_count, domain))
    return [option for option in options if option.pod_count]


def _count_placeable_pods(
    rules: TopologyRules, values: NodeDomains, counters: Sequence[TableEntry], max_pods: int
) -> int:
    """Return how many pods in a row the topology rules allow in the domain ``values``, at most ``max_pods``.

    The caller must have checked that the first pod is allowed, so the result is at least 1.
    """
    # The pods are counted on trial, and subtracted again at the end.
    pod_count = 1
    add_to_counts(counters, 1)
    while pod_count < max_pods and rules.allows(values, rules.thresholds()):
        add_to_counts(counters, 1)
        pod_count += 1
    add_to_counts(counters, -pod_count)
    return pod_count
