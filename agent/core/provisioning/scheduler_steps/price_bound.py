"""Computes a lower bound on the price of a scheduling run's new nodes, in nano-dollars per hour.

A *group* is a set of identical pods. A *mask* is a set of offerings, as the bits of an int.
"""

from collections import Counter
from collections.abc import Collection

from agent.core.provisioning.bin_packing.lower_bound import price_lower_bound
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, union
from agent.core.provisioning.bin_packing.problem import PodDemand
from agent.core.provisioning.scheduling_run import SchedulingRun
from agent.core.provisioning.topology_domains.finder import DomainFinder
from agent.core.scheduling.equivalent_pods import PodGroup, PodRules
from agent.model.names import PodKey


def run_lower_bound(run: SchedulingRun, launched_pods: Collection[PodKey]) -> int:
    """Return the bound for those of ``launched_pods`` whose node this run has planned.

    A pod may only move to a pool of the same weight. Rules between pods are ignored, which can only lower the bound.
    """
    all_domains = run.all_domains()
    bound = 0
    for weight_rank, offerings in enumerate(run.offering_indexes):  # one index for the pools of each weight
        demands = []
        mask_by_rules: dict[PodRules, OfferingMask] = {}
        for group_index, pod_count in sorted(_pod_count_by_group(run, offerings, launched_pods).items()):
            group = run.placer.groups[group_index]
            if group.rules not in mask_by_rules:
                mask_by_rules[group.rules] = _allowed_mask(group, offerings, weight_rank, all_domains)
            demands.append(PodDemand(offerings.to_vector(group.requests), pod_count, mask_by_rules[group.rules]))
        bound += price_lower_bound(offerings, demands)
    return bound


def _pod_count_by_group(
    run: SchedulingRun, offerings: OfferingIndex, launched_pods: Collection[PodKey]
) -> dict[int, int]:
    """Return, by group index, how many of ``launched_pods`` have a planned node from these offerings."""
    counts: Counter[int] = Counter()
    for planned in run.planned_nodes:
        if planned.offerings is offerings:
            for assignment, keys in planned.pods:
                counts[assignment.group_index] += sum(key in launched_pods for key in keys)
    return {group_index: count for group_index, count in counts.items() if count}


def _allowed_mask(group: PodGroup, offerings: OfferingIndex, weight_rank: int, domains: DomainFinder) -> OfferingMask:
    """Return the offerings whose labels and taints meet the required part of ``group.rules``. Size is ignored."""
    selected = union(offerings.mask_matching(alternative) for alternative in group.alternatives)
    return selected & domains.tolerated_mask(weight_rank, group.rules, group.required_level)
