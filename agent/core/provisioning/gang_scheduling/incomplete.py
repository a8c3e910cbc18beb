"""Finds and ranks the incomplete gangs of a scheduling result, and takes gangs out of the scheduler's input.

A *gang* is a group of pods that must start together. It is *incomplete* if fewer than ``Gang.needed`` of its pods fit,
and *contested* if that is because capacity is scarce, so that it might fit without other gangs.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from agent.core.provisioning.gang_backoffs import PoolReasons
from agent.core.provisioning.gang_scheduling.messages import with_fitting_count
from agent.core.provisioning.pod_priority import LIMIT_REASON_CODES
from agent.core.scheduling.gangs import Gang
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.model.names import PodKey

CONTESTED_CODES: Final = LIMIT_REASON_CODES | {"InsufficientCapacity"}
"""Reason codes which mean that a gang might fit if other gangs did not take the capacity."""

type ReasonsByGang = dict[Gang, PoolReasons]


def find_incomplete_gangs(gangs: Iterable[Gang], result: SchedulingResult) -> ReasonsByGang:
    """Return the gangs that are incomplete in ``result``, each with the reasons of its first unschedulable pod."""
    reasons_by_pod = {failure.pod: failure.reasons for failure in result.failures}
    incomplete: ReasonsByGang = {}
    for gang in gangs:
        unschedulable_keys = [key for key in gang.pods if key in reasons_by_pod]
        fitting_count = len(gang.pods) - len(unschedulable_keys)
        if fitting_count < gang.needed:
            # There is such a pod, because ``why_blocked`` has taken out the gangs with fewer pods than they need.
            reasons = reasons_by_pod[unschedulable_keys[0]]
            incomplete[gang] = tuple(
                (pool, with_fitting_count(reason, fitting_count, gang)) for pool, reason in reasons
            )
    return incomplete


def is_contested(reasons: PoolReasons) -> bool:
    return any(reason.code in CONTESTED_CODES for _, reason in reasons)


def contested_gangs_by_rank(incomplete: ReasonsByGang) -> list[Gang]:
    contested_gangs = (gang for gang, reasons in incomplete.items() if is_contested(reasons))
    return sorted(contested_gangs, key=_gang_rank)


def _gang_rank(gang: Gang) -> tuple[bool, int, int, str]:
    """Return the gang's sort key: gangs that have nodes come first, then higher priorities, then smaller gangs."""
    priority = max(pod.priority for pod in gang.pods.values())
    return not gang.claims, -priority, gang.needed, gang.name


def without_gangs(inputs: SchedulingInput, gangs: Iterable[Gang]) -> SchedulingInput:
    """Return the input without the pods of these gangs."""
    excluded_keys: set[PodKey] = set()
    for gang in gangs:
        excluded_keys.update(gang.pods)
    pods = tuple(pod for pod in inputs.pods if pod.key not in excluded_keys) if excluded_keys else inputs.pods
    return msgspec.structs.replace(inputs, pods=pods)


def input_for_retry(inputs: SchedulingInput, *, excluded: Iterable[Gang]) -> SchedulingInput:
    """Return the input without these gangs, and without fallback types that would use up more of the scarce limits."""
    return msgspec.structs.replace(without_gangs(inputs, excluded), restricts_fallbacks=True)
