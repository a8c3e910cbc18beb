"""Gives scarce capacity to pods of higher priority first, as kube-scheduler does.

Karpenter ignores priority. Here it matters only when limits or brakes leave a pod without a node while a pod of lower
priority has one. Then the pods are scheduled again, highest priority first, and later ones fill the room left on the
earlier ones' nodes. While there is enough for all, all pods are packed together, which is cheaper.
"""

from typing import Final

import msgspec

from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult

TIERS: Final = 8
"""The most priority tiers; the lowest priorities share the last one. Each tier costs one or two scheduling runs."""
SCARCE: Final = frozenset(
    {"LimitExceeded", "MaxNodes", "MaxPricePerHour", "LaunchRate", "ProtectedMode", "ReservationsFull"}
)
"""The refusal codes which mean that a suitable node exists, but a limit or brake forbids it."""


def schedule_by_priority(inputs: SchedulingInput) -> SchedulingResult:
    """Schedule all pods; if limits leave too little capacity, give it to pods of higher priority first.

    Raises:
        PlanInvalid: as ``schedule``.
    """
    together = schedule(inputs)
    refused = [r.pod for r in together.refusals if any(reason.code in SCARCE for _, reason in r.reasons)]
    if not refused or not together.placements:
        return together
    priorities = {pod.key: pod.priority for pod in inputs.pods}
    waiting = {priorities[key] for key in refused}
    if max(waiting) > min(priorities[p.pod] for p in together.placements):
        return _schedule_in_tiers(inputs, set(priorities.values()))
    if len(together.launches) == len(inputs.decided.launches):
        return together
    # The new nodes may have spare room for refused pods.
    filled = _schedule_in_tiers(msgspec.structs.replace(inputs, decided=together), {*waiting, min(priorities.values())})
    return filled if len(filled.placements) > len(together.placements) else together


def _schedule_in_tiers(inputs: SchedulingInput, priorities: set[int]) -> SchedulingResult:
    """Schedule the pods in tiers of these ``priorities``, highest first; pods of earlier tiers keep their places."""
    *higher, lowest = sorted(priorities, reverse=True)
    result = inputs.decided
    for least in (*higher[: TIERS - 1], lowest):
        pods = tuple(pod for pod in inputs.pods if pod.priority >= least)
        narrow = inputs.narrow or least != lowest
        result = _schedule_until_stable(msgspec.structs.replace(inputs, pods=pods, decided=result, narrow=narrow))
    return result


def _schedule_until_stable(asked: SchedulingInput) -> SchedulingResult:
    """Run the scheduler repeatedly until no more pods get a place, and return the last result.

    Repeating helps because the nodes bought in one run may have spare room for pods that this run refused.
    """
    while True:
        before, result = asked.decided, schedule(asked)
        is_same = len(result.launches) == len(before.launches) or len(result.placements) == len(before.placements)
        if is_same or not result.refusals:
            return result
        asked = msgspec.structs.replace(asked, decided=result)
