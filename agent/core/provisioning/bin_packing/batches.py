"""Splits the pods into the batches that ``greedy_heuristic`` packs one after the other.

Pods that may use the same offerings form a *batch*. The batch with the fewest offerings is packed first, and the pods
of later batches fill the gaps on its nodes. For example, pods that need zone A come before pods that may run in any
zone, and those can then use what is left of the nodes in zone A.

A *demand* is a set of identical pods, referred to by its index in ``PackingProblem.demands``. A *unit* is one of its
pods, or several that must share a node. A *mask* is a set of offerings, as the bits of an int.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from math import ceil

from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.provisioning.bin_packing.problem import PackingProblem
from agent.core.scheduling.hostname_constraints import HostRule


def form_batches(problem: PackingProblem) -> list[list[int]]:
    """Return the batches in the order in which they are packed, each as a list of demand indexes."""
    demands_by_mask: defaultdict[OfferingMask, list[int]] = defaultdict(list)
    for index, demand in enumerate(problem.demands):
        if problem.mask_fitting(demand):
            demands_by_mask[demand.mask].append(index)

    # A demand whose affinity requires other pods on its node gets an extra batch at the front, when those pods are
    # still unplaced. It also stays in its mask's batch. All demands of a batch have the same mask; callers rely on it.
    batches = []
    for indexes in demands_by_mask.values():
        batches += [[index] for index in indexes if problem.demands[index].host_rule.affinity_selectors]
    for mask in sorted(demands_by_mask, key=lambda mask: (mask.bit_count(), mask)):
        batches.append(demands_by_mask[mask])
    return batches


def reserved_for_later_batches(
    problem: PackingProblem, remaining_units: Sequence[int], batches: Sequence[list[int]]
) -> dict[int, int]:
    """Return how many units of each demand the first of the batches must leave for the later ones.

    Suppose that 90 pods each need a node of their own in any zone, and that each of three zones has a batch of other
    pods. If the first zone took all 90, the other zones would need further nodes. So each batch gets a share of such
    pods, in proportion to its own size: with equal batches, the first zone may use 30, and 60 are reserved.

    ``batches`` begins with the batch that is packed next. Both ``remaining_units`` and the result are by demand index.
    """
    demands = problem.demands
    # A pod that needs other pods on its node must be able to get any of them.
    if any(remaining_units[index] and demands[index].host_rule.affinity_selectors for index in batches[0]):
        return {}

    masks = [demands[batch[0]].mask for batch in batches]
    units_per_batch = [sum(remaining_units[index] for index in batch) for batch in batches]
    own_mask, own_units = masks[0], units_per_batch[0]

    reserved: dict[int, int] = {}
    for later in range(1, len(batches)):
        if not own_units or not own_mask & masks[later]:
            continue
        capped = {
            index: remaining_units[index]
            for index in batches[later]
            if remaining_units[index] and _caps_own_pods(demands[index].host_rule)
        }
        if capped:
            # The batches that could take these pods before their turn. The first is among them, so the sum is not 0.
            all_units = sum(units_per_batch[earlier] for earlier in range(later) if masks[earlier] & masks[later])
            reserved |= _beyond_share(capped, own_units, all_units)
    return reserved


def _beyond_share(units_by_demand: Mapping[int, int], own_units: int, all_units: int) -> dict[int, int]:
    """Return the units of each demand that are left after taking the share ``own_units / all_units``.

    Many demands have a single unit, so what one gains by rounding up is taken from the next. With a share of a third,
    the first of three such demands is taken, which is 2/3 too much, and the other two are left.
    """
    left: dict[int, int] = {}
    excess = 0.0  # less than one unit, so ``taken`` is not negative
    for index, units in units_by_demand.items():
        entitled = units * own_units / all_units - excess
        taken = min(units, ceil(entitled))
        excess = taken - entitled
        left[index] = units - taken
    return left


def _caps_own_pods(rule: HostRule) -> bool:
    """Return whether the rule limits how many of its own pods share a node, as anti-affinity among replicas does."""
    return any(selector in rule.matching_selectors for selector, _ in (*rule.caps, *rule.preferred_caps))
