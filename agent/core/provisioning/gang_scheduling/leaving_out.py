"""Leaves gangs out of the scheduler's input until the remaining ones are complete.

A *gang* is a group of pods that must start together. It is *complete* if at least ``Gang.needed`` of its pods fit, and
*contested* if it is incomplete only because capacity is scarce. It is *partial* if it already has some of its nodes
(``Gang.claims``). A gang without nodes is *overtaking* if it would take capacity that a contested partial gang needs.
By *rank*, partial gangs come first, then higher priorities, then smaller gangs.

Afterwards, ``retries`` tries up to ``MAX_RETRIES`` of the contested gangs that were left out, one by one and by rank.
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
from agent.model.names import PodKey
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
    """Return the gangs without nodes that would take capacity from a contested partial gang, with that as reason."""
    partial_gangs = [gang for gang, reasons in incomplete.items() if gang.claims and is_contested(reasons)]
    if not partial_gangs:
        return {}
    competing_pods = _pods_competing_with(partial_gangs, result)

    # The message names one partial gang as an example. Being contested, it has one of ``CONTESTED_CODES``.
    first_gang = partial_gangs[0]
    code = next(reason.code for _, reason in incomplete[first_gang] if reason.code in CONTESTED_CODES)
    message = (
        f"new nodes go first to gang {first_gang.name} (pods that must start together), which already has some of the "
        "nodes that it needs"
    )
    reasons = (("", Reason(code, message)),)  # "" in place of a NodePool's name, because it concerns no pool
    return {gang: reasons for gang in gangs if not gang.claims and gang.count_placed(competing_pods) > 0}


def _pods_competing_with(gangs: Iterable[Gang], result: SchedulingResult) -> set[PodKey]:
    """Return the pods that get a new node, or a node of one of these gangs."""
    gang_nodes: set[str] = set()
    for gang in gangs:
        for claim in gang.claims:
            gang_nodes.update(name for name in (claim.name, claim.node_name) if name)
    return {p.pod for p in result.placements if p.launch is not None or (p.node or p.claim) in gang_nodes}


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

    # An oversized gang holds up those of lower rank, which then depend on a retry. If there are too few retries for
    # all gangs, those might never get one, so the oversized gangs are skipped.
    if len(gangs) > MAX_RETRIES:
        gangs = [gang for gang in gangs if _total_requests(gang).fits_in(capacity)]
    return set(_first_gangs_that_fit(gangs, capacity))


def _placed_requests(gangs: Iterable[Gang], result: SchedulingResult) -> Resources:
    """Return the total requests of the gangs' pods that have a node in ``result``."""
    placed_keys = {placement.pod for placement in result.placements}
    requests: list[Resources] = []
    for gang in gangs:
        requests.extend(pod.requests for key, pod in gang.pods.items() if key in placed_keys)
    return Resources.total(requests)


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
