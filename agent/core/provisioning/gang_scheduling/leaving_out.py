"""Leaves gangs out of the scheduler's input until the remaining ones are complete.

A *gang* is a group of pods that must start together. It is *complete* if at least ``Gang.needed`` of its pods fit, and
*contested* if it is incomplete only because capacity is scarce. It is *partial* if it already has some of its nodes
(``Gang.claims``). ``ReasonsByGang`` has (NodePool name, reason) pairs, with "" for a reason that concerns no pool.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from agent.core.provisioning.gang_scheduling.incomplete import (
    CONTESTED_CODES,
    ReasonsByGang,
    contested_gangs_by_rank,
    find_incomplete_gangs,
    input_for_retry,
    is_contested,
)
from agent.core.provisioning.gang_scheduling.retries import MAX_RETRIES
from agent.core.provisioning.pod_priority import schedule_by_priority
from agent.core.scheduling.gangs import Gang
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.model.reasons import Reason
from agent.model.resources import Resources

_MAX_ESTIMATES: Final = 2
"""How often one decision estimates which incomplete gangs would fit. After that, all incomplete ones are left out."""


def leave_out_until_complete(
    inputs: SchedulingInput, gangs: Sequence[Gang], result: SchedulingResult
) -> tuple[SchedulingResult, ReasonsByGang]:
    """Return a result with only complete gangs, and the gangs that it leaves out. ``result`` is that with all gangs."""
    left_out: ReasonsByGang = {}
    estimates_left = _MAX_ESTIMATES
    # The loop ends because, once the estimates are used up, each round leaves out at least one more gang.
    while waiting := _gangs_that_must_wait([gang for gang in gangs if gang not in left_out], result):
        # Leaving out all of them is wasteful if they only got in each other's way, so some get another run.
        likely_to_fit = _estimate_fitting_gangs(waiting, result) if estimates_left > 0 else set()
        estimates_left -= 1
        left_out |= {gang: reasons for gang, reasons in waiting.items() if gang not in likely_to_fit}
        result = schedule_by_priority(input_for_retry(inputs, left_out))
    return result, left_out


def _gangs_that_must_wait(gangs: Sequence[Gang], result: SchedulingResult) -> ReasonsByGang:
    """Return the overtaking and the incomplete gangs. One that is both gets the reasons why it is incomplete."""
    incomplete = find_incomplete_gangs(gangs, result)
    return _find_overtaking_gangs(gangs, incomplete, result) | incomplete


def _find_overtaking_gangs(gangs: Iterable[Gang], incomplete: ReasonsByGang, result: SchedulingResult) -> ReasonsByGang:
    """Return the gangs without nodes that would take capacity from a contested gang that has some of its nodes.

    They must wait, and each is returned with the reason.
    """
    partial_gangs = [gang for gang, reasons in incomplete.items() if gang.claims and is_contested(reasons)]
    if not partial_gangs:
        return {}

    # A pod competes with the partial gangs if it gets a new node, or one of theirs.
    partial_gang_nodes: set[str] = set()
    for gang in partial_gangs:
        for claim in gang.claims:
            partial_gang_nodes.update(name for name in (claim.name, claim.node_name) if name)
    competing_pods = {
        placement.pod
        for placement in result.placements
        if placement.launch is not None or (placement.node or placement.claim) in partial_gang_nodes
    }

    first_gang = partial_gangs[0]
    code = next(reason.code for _, reason in incomplete[first_gang] if reason.code in CONTESTED_CODES)
    message = (
        f"new nodes go first to gang {first_gang.name} (pods that must start together), which already has some of the "
        "nodes that it needs"
    )
    reasons = (("", Reason(code, message)),)
    return {gang: reasons for gang in gangs if not gang.claims and gang.count_placed(competing_pods) > 0}


def _estimate_fitting_gangs(waiting: ReasonsByGang, result: SchedulingResult) -> set[Gang]:
    """Estimate which waiting gangs would fit if the other ones were left out.

    The capacity that ``result`` gave to all waiting gangs is handed out again, one whole gang at a time, in order
    of rank.
    """
    placed_keys = {placement.pod for placement in result.placements}
    placed_requests = []
    for gang in waiting:
        placed_requests += [pod.requests for key, pod in gang.pods.items() if key in placed_keys]
    total_capacity = Resources.total(placed_requests)

    contested_gangs = contested_gangs_by_rank(waiting)
    is_rate_limited = result.next_at is not None  # the scheduler sets it only if launchesPerMinute blocked a launch
    # Gangs that are too large for the limits would use up all retries, in every decision, and starve smaller ones.
    skip_oversized = len(contested_gangs) > MAX_RETRIES and not is_rate_limited

    fitting_gangs: list[Gang] = []
    remaining_capacity = total_capacity
    for gang in contested_gangs:
        requests = Resources.total(pod.requests for pod in gang.pods.values())
        if skip_oversized and not requests.fits_in(total_capacity):
            continue
        if not requests.fits_in(remaining_capacity):
            break  # the rest of the capacity must not go to a gang of lower rank
        remaining_capacity -= requests
        fitting_gangs.append(gang)

    if is_rate_limited:
        # The launch rate counts nodes, and fewer pods are often packed onto smaller ones. So leave a margin of 25%.
        fitting_gangs = fitting_gangs[: len(fitting_gangs) * 3 // 4]
    return set(fitting_gangs)
