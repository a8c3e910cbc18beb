"""Packs as many pods onto new nodes as the NodePools' limits, maxNodes and maxPricePerHour allow.

If these limits do not allow nodes for all pods, the pods are put in a queue, by priority and fair shares. A binary
search then finds how many from the front of the queue can be served. Other limits, such as launchesPerMinute, are left
to ``node_planning``, which rejects whole nodes.

An *assignment* is a set of identical pods that are to get new nodes in one topology domain.
"""

from collections.abc import Callable, Iterable, Sequence

import msgspec

from agent.core.provisioning.bin_packing.offering_masks import lowest_bit
from agent.core.provisioning.fair_shares import order_pods_fairly
from agent.core.provisioning.pod_assignment.placer import Assignment
from agent.core.provisioning.scheduler_steps.packing import Packing, pack
from agent.core.provisioning.scheduling_run import SchedulingRun
from agent.model.names import PodKey


def pack_within_limits(run: SchedulingRun, assignments: Sequence[Assignment]) -> list[Packing]:
    """Pack the pods that the limits allow. The others are unassigned, and so wait again in ``run.placer``."""
    full_packings = pack(run, assignments)
    if not full_packings or _limits_allow(run, full_packings):
        return full_packings

    queue = _fair_queue(run, full_packings)
    served = _largest_allowed_part(run, assignments, queue)
    for assignment, served_part in zip(assignments, served, strict=True):
        run.placer.unassign(assignment, frozenset(assignment.keys).difference(served_part.keys))
    return pack(run, served)


def _limits_allow(run: SchedulingRun, packings: Iterable[Packing]) -> bool:
    """Return whether the limits allow all of the packed nodes together, each as its cheapest offering."""
    pools_and_offerings = []
    for packing in packings:
        offerings = packing.problem.offerings
        for node in packing.nodes:
            if node.mask:  # a bit for each offering that fits the node's pods; lower bits are cheaper
                cheapest = offerings.by_price[lowest_bit(node.mask)]
                pools_and_offerings.append((offerings.templates[cheapest.template_index].pool.name, cheapest))
    return run.limits.allows_all(pools_and_offerings)


def _fair_queue(run: SchedulingRun, packings: Iterable[Packing]) -> Sequence[PodKey]:
    """Return the pods of the packings in the order in which they are to be served."""
    cost_by_pod = _estimated_costs(packings)
    pod_by_key = {pod.key: pod for pod in run.inputs.pods}
    return order_pods_fairly(
        [(pod_by_key[key], cost_by_pod[key]) for key in run.placer.placement_order if key in cost_by_pod]
    )


def _estimated_costs(packings: Iterable[Packing]) -> dict[PodKey, float]:
    """Return each pod's share of the hourly price of a node."""
    cost_by_pod: dict[PodKey, float] = {}
    for packing in packings:
        for demand_index, assignments in enumerate(packing.assignments_by_demand):
            for assignment in assignments:
                cost = packing.problem.unit_cost(demand_index) / assignment.pods_per_unit
                cost_by_pod.update(dict.fromkeys(assignment.keys, cost))
    return cost_by_pod


def _largest_allowed_part(
    run: SchedulingRun, assignments: Sequence[Assignment], queue: Sequence[PodKey]
) -> list[Assignment]:
    """Return a copy of each assignment with only the pods that are served. The whole queue is known to be too many."""

    def is_allowed(pod_count: int) -> bool:
        return _limits_allow(run, pack(run, _restricted_to(assignments, queue[:pod_count])))

    # One pod is always allowed, because each pod was assigned only to offerings that the limits allow.
    served_count = _search_allowed_count(is_allowed, allowed=1, too_many=len(queue))
    return _restricted_to(assignments, queue[:served_count])


def _search_allowed_count(is_allowed: Callable[[int], bool], *, allowed: int, too_many: int) -> int:
    """Return an allowed count whose next larger one is too many, by binary search between two known counts.

    Packing is heuristic, so an even larger count may be allowed again. The search can miss that one.
    """
    while too_many - allowed > 1:
        middle = (allowed + too_many + 1) // 2
        if is_allowed(middle):
            allowed = middle
        else:
            too_many = middle
    return allowed


def _restricted_to(assignments: Iterable[Assignment], pod_keys: Iterable[PodKey]) -> list[Assignment]:
    """Return a copy of each assignment that has only these pods."""
    chosen = frozenset(pod_keys)
    copies = []
    for assignment in assignments:
        if assignment.pods_per_unit > 1 and assignment.keys:
            # These pods must share a node, so the first one decides for all.
            keys = list(assignment.keys) if assignment.keys[0] in chosen else []
        else:
            keys = [key for key in assignment.keys if key in chosen]
        copies.append(msgspec.structs.replace(assignment, keys=keys))
    return copies
