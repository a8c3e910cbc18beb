"""Gives scarce capacity to pods of higher priority first, as kube-scheduler does.

Karpenter ignores pod priority. Here it matters only when a limit leaves a pod without a node, while a pod of lower
priority has one. Then the pods are scheduled again in *tiers*, highest priority first, and each tier fills the free
capacity on the nodes of the earlier ones. While there is enough for all, all pods are packed together, which is
cheaper.

``inputs.decided`` is the result so far. ``schedule`` extends it, so each result includes the earlier launches.
"""

from typing import Final

import msgspec

from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.model.reasons import SchedulingFailure

MAX_PRIORITY_TIERS: Final = 8
"""The maximum number of tiers, since each takes one or two scheduling runs. The lowest priorities share the last."""
LIMIT_REASON_CODES: Final = frozenset(
    {"LimitExceeded", "MaxNodes", "MaxPricePerHour", "LaunchRate", "ProtectedMode", "ReservationsFull"}
)
"""The reason codes which mean that a suitable node could be launched, but a limit forbids it."""


def schedule_by_priority(inputs: SchedulingInput) -> SchedulingResult:
    """Schedule all pods. If limits leave too little capacity, give it to pods of higher priority first.

    Raises:
        PlanInvalid: the result failed verification because of a bug.
    """
    result = schedule(inputs)
    blocked_pods = [failure.pod for failure in result.failures if _is_blocked_by_limit(failure)]
    if not blocked_pods or not result.placements:
        return result

    priority_by_pod = {pod.key: pod.priority for pod in inputs.pods}
    blocked_priorities = {priority_by_pod[key] for key in blocked_pods}
    lowest_placed_priority = min(priority_by_pod[placement.pod] for placement in result.placements)
    if max(blocked_priorities) > lowest_placed_priority:
        return _schedule_in_tiers(inputs, set(priority_by_pod.values()))

    # No blocked pod outranks a placed one, so the result is kept. But if this run added nodes, they may have free
    # capacity for blocked pods, which is handed out in tiers on top of the result.
    has_new_launches = len(result.launches) != len(inputs.decided.launches)
    if not has_new_launches:
        return result
    # The last tier must have the lowest priority of all, so that it includes every pod.
    tier_priorities = blocked_priorities | {min(priority_by_pod.values())}
    extended_result = _schedule_in_tiers(msgspec.structs.replace(inputs, decided=result), tier_priorities)
    return extended_result if len(extended_result.placements) > len(result.placements) else result


def _is_blocked_by_limit(failure: SchedulingFailure) -> bool:
    return any(reason.code in LIMIT_REASON_CODES for _, reason in failure.reasons)


def _schedule_in_tiers(inputs: SchedulingInput, priorities: set[int]) -> SchedulingResult:
    """Schedule the pods in one tier for each of these priorities, highest first.

    A tier has all pods of at least its priority. Those of earlier tiers keep their placements, through ``decided``.
    """
    *higher_priorities, lowest_priority = sorted(priorities, reverse=True)
    result = inputs.decided
    for min_priority in [*higher_priorities[: MAX_PRIORITY_TIERS - 1], lowest_priority]:
        pods = tuple(pod for pod in inputs.pods if pod.priority >= min_priority)
        # A launch's fallback types must not use up the limits that later tiers need.
        is_last_tier = min_priority == lowest_priority
        restricts_fallbacks = inputs.restricts_fallbacks or not is_last_tier
        result = _schedule_until_stable(
            msgspec.structs.replace(inputs, pods=pods, decided=result, restricts_fallbacks=restricts_fallbacks)
        )
    return result


def _schedule_until_stable(inputs: SchedulingInput) -> SchedulingResult:
    """Run the scheduler until it makes no more progress, and return the last result.

    Repeating helps because the nodes that one run plans may have free capacity for pods that it left unschedulable.
    """
    while True:
        previous = inputs.decided
        result = schedule(inputs)
        has_new_launches = len(result.launches) != len(previous.launches)
        has_new_placements = len(result.placements) != len(previous.placements)
        if not (has_new_launches and has_new_placements and result.failures):
            return result
        inputs = msgspec.structs.replace(inputs, decided=result)
