"""Assigns all waiting pods, one group of identical pods at a time, with the most constrained groups first.

A *level* says which of a group's preferences apply: level 0 has all of them, and the last level has none.
A *selector* is the number that stands for a pod selector.
"""

from collections import defaultdict
from enum import IntEnum

from agent.core.provisioning.pod_assignment.domain_choice import place_group
from agent.core.provisioning.pod_assignment.placer import Assignment, PodPlacer
from agent.core.provisioning.topology_domains.finder import DomainFinder


class _Phase(IntEnum):
    """The order in which groups are placed."""

    SELF_AFFINITY = 0
    """The pods have affinity to each other."""
    TOPOLOGY_RULES = 1
    """They have anti-affinity or topology spread by zone, or by any other key but the host name."""
    SELECTED_BY_OTHERS = 2
    """They have no such rules, but other pods' rules select them."""
    AFFINITY_TO_OTHERS = 3
    """They have affinity to other pods, which have to be placed first."""
    UNCONSTRAINED = 4


def assign_waiting_pods(placer: PodPlacer, domains: DomainFinder) -> list[Assignment]:
    """Assign the waiting pods to existing nodes, or to domains in which nodes can be launched.

    Returns the assignments to new nodes. Pods that can go nowhere stay in ``placer.waiting``.
    """
    assignments: list[Assignment] = []
    # Pods that were just placed may meet the affinity of an earlier group, so all are tried again.
    made_progress = True
    while made_progress:
        made_progress = False
        for group_index in _groups_in_order(placer):
            waiting_before = len(placer.waiting[group_index])
            for level in range(len(placer.groups[group_index].levels)):
                if placer.waiting[group_index]:
                    place_group(placer, group_index, level, domains, assignments)
            if len(placer.waiting[group_index]) < waiting_before:
                made_progress = True
    return assignments


def _groups_in_order(placer: PodPlacer) -> list[int]:
    """Return the indexes of the groups that have waiting pods, sorted by ``_Phase`` and then by index."""
    # Only each group's first affinity term is considered here.
    pods_by_affinity: defaultdict[int, int] = defaultdict(int)
    for group_index, keys in placer.waiting.items():
        affinities = placer.groups[group_index].levels[0].affinity
        if affinities:
            pods_by_affinity[affinities[0].selector] += len(keys)

    def sort_key(group_index: int) -> tuple[int, ...]:
        group = placer.groups[group_index]
        constraints = group.levels[0]
        if constraints.affinity:
            selector = constraints.affinity[0].selector
            if selector in group.matching_selectors:
                # The largest set of pods that must be together comes first, and its groups are kept adjacent.
                return (_Phase.SELF_AFFINITY, -pods_by_affinity[selector], selector, group_index)
            return (_Phase.AFFINITY_TO_OTHERS, group_index)
        if constraints.keys:  # the topology keys of its own rules
            return (_Phase.TOPOLOGY_RULES, group_index)
        if placer.topology_rules(group_index, 0).keys:  # these include the topology keys of other pods' rules
            return (_Phase.SELECTED_BY_OTHERS, group_index)
        return (_Phase.UNCONSTRAINED, group_index)

    return sorted((group_index for group_index, keys in placer.waiting.items() if keys), key=sort_key)
