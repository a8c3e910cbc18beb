"""Leaves gangs out of the scheduler's input until the remaining ones are complete.

A *gang* is a group of pods that must start together. It is *complete* if at least ``Gang.needed`` of its pods fit, and
*contested* if it is incomplete only because capacity is scarce. It is *partial* if it already has some of its nodes
(``Gang.claims``). A gang without nodes is *overtaking* if it would take capacity that a contested partial gang needs.
By *rank*, partial gangs come first, then higher priorities, then smaller gangs.

``ReasonsByGang`` has (NodePool name, reason) pairs, with "" for a reason that concerns no pool.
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
_SHARE_KEPT_UNDER_RATE_LIMIT: Final = 0.75
"""A margin for the estimate: launchesPerMinute counts nodes, and fewer pods are often packed onto smaller ones."""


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
        result = schedule_by_priority(input_for_retry(inputs, excluded=left_out))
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

    The capacity that ``result`` gave to all waiting gangs is handed out again, one whole gang at a time, by rank.
    Overtaking gangs take part, behind the partial ones. A gang that gets nothing here may still be retried alone.
    """
    capacity = _placed_requests(waiting, result)
    gangs = contested_gangs_by_rank(waiting)
    if result.is_rate_limited:
        # ``capacity`` is only this minute's. A gang that exceeds it may fit over several minutes, so it keeps its rank.
        fitting = _first_gangs_that_fit(gangs, capacity)
        kept_count = int(len(fitting) * _SHARE_KEPT_UNDER_RATE_LIMIT)  # a single gang is left to ``retries``
        return set(fitting[:kept_count])

    # Suppose that gangs which can never fit rank before a small one. Behind two of them, it gets a retry of its own.
    # But ten would use up the ``MAX_RETRIES`` in every decision, so then they must not block it here.
    if len(gangs) > MAX_RETRIES:
        gangs = [gang for gang in gangs if _total_requests(gang).fits_in(capacity)]
    return set(_first_gangs_that_fit(gangs, capacity))


def _placed_requests(gangs: Iterable[Gang], result: SchedulingResult) -> Resources:
    """Return the total requests of the gangs' pods that have a node in ``result``."""
    placed_keys = {placement.pod for placement in result.placements}
    return Resources.total(pod.requests for gang in gangs for key, pod in gang.pods.items() if key in placed_keys)


def _first_gangs_that_fit(ranked_gangs: Iterable[Gang], capacity: Resources) -> list[Gang]:
    fitting = []
    for gang in ranked_gangs:
        requests = _total_requests(gang)
        if not requests.fits_in(capacity):
            break  # the rest of the capacity must not go to a gang of lower rank
        capacity -= requests
        fitting.append(gang)
    return fitting


def _total_requests(gang: Gang) -> Resources:
    return Resources.total(pod.requests for pod in gang.pods.values())
