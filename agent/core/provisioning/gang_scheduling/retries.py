"""Retries the gangs that were left out of a scheduling result, one by one, on the capacity that it leaves.

A *gang* is a group of pods that must start together. Only the *contested* ones are retried: those that lacked capacity.

Two limits only delay launches: launchesPerMinute, and protected mode, in which a pool whose nodes have failed to join
launches one at a time. A gang is added if it would fit without these two. It then gets as many nodes as they allow now,
and is *delayed* until it has them all.
"""

from typing import Final

import msgspec

from agent.core.provisioning.gang_backoffs import PoolReasons
from agent.core.provisioning.gang_scheduling.incomplete import (
    ReasonsByGang,
    contested_gangs_by_rank,
    find_incomplete_gangs,
    input_for_retry,
)
from agent.core.provisioning.limits import LAUNCH_RATE_WINDOW
from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.gangs import Gang
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.scheduling.preference_relaxation import node_constraints_key

MAX_RETRIES: Final = 8
"""How many gangs are retried alone in one decision. Each retry is a full scheduling run."""
_MANY_PLACEMENTS: Final = 1_000
"""With more placed pods than this, a retry is slow, so a decision makes at most one."""
_UNLIMITED_LAUNCH_RATE: Final = 1 << 30


def retry_one_by_one(
    inputs: SchedulingInput, result: SchedulingResult, left_out: ReasonsByGang
) -> tuple[SchedulingResult, ReasonsByGang]:
    """Try to add each contested gang in ``left_out`` to ``result``. Return the new result and the incomplete gangs."""
    retries = _Retries(inputs, result, left_out)
    for gang in contested_gangs_by_rank(left_out):
        if reasons := retries.failures_by_shape.get(_gang_shape(gang)):
            retries.left_out[gang] = reasons
        elif retries.may_retry():
            retries.retry(gang)
        else:
            break
    return retries.result, retries.left_out | retries.delayed


class _Retries:
    """The outcome of one decision's retries so far."""

    def __init__(self, inputs: SchedulingInput, result: SchedulingResult, left_out: ReasonsByGang) -> None:
        self.result = result
        self.left_out = dict(left_out)
        self.delayed: ReasonsByGang = {}
        self.failures_by_shape: dict[object, PoolReasons] = {}
        self._inputs = inputs
        self._retries_left = _retry_budget(inputs, result)
        recent_launch_count = sum(inputs.now - launched_at < LAUNCH_RATE_WINDOW for launched_at in inputs.launch_times)
        self._allowed_launch_count = inputs.settings.launches_per_minute - recent_launch_count

    def may_retry(self) -> bool:
        must_wait_for_delayed_gang = bool(self.delayed) and len(self.result.launches) >= self._allowed_launch_count
        return self._retries_left > 0 and not must_wait_for_delayed_gang

    def retry(self, gang: Gang) -> None:
        """Add the gang to the result, or record why it does not fit."""
        self._retries_left -= 1
        # ``decided`` keeps all that is placed so far, so the gang gets only what is left.
        other_gangs = self.left_out.keys() - {gang}
        inputs = msgspec.structs.replace(input_for_retry(self._inputs, other_gangs), decided=self.result)
        undelayed_result = schedule(_without_delays(inputs))
        if reasons := find_incomplete_gangs([gang], undelayed_result).get(gang):
            self.left_out[gang] = self.failures_by_shape[_gang_shape(gang)] = reasons
            return

        may_be_delayed = bool(inputs.protected_pools) or len(undelayed_result.launches) > self._allowed_launch_count
        self.result = schedule(inputs) if may_be_delayed else undelayed_result
        del self.left_out[gang]
        self.delayed = find_incomplete_gangs([*self.delayed, gang], self.result)


def _without_delays(inputs: SchedulingInput) -> SchedulingInput:
    settings = msgspec.structs.replace(inputs.settings, launches_per_minute=_UNLIMITED_LAUNCH_RATE)
    return msgspec.structs.replace(inputs, settings=settings, protected_pools={})


def _retry_budget(inputs: SchedulingInput, result: SchedulingResult) -> int:
    """Return how many gangs may be retried alone. A large result gets one retry, or none if it launches nodes."""
    if len(result.placements) <= _MANY_PLACEMENTS:
        return MAX_RETRIES
    has_new_launches = len(result.launches) != len(inputs.decided.launches)
    return 0 if has_new_launches else 1


def _gang_shape(gang: Gang) -> object:
    """Return a key that is equal for gangs with the same needs. If one of them does not fit, neither do the others."""
    # A gang that already has nodes needs less than its pods suggest, so it equals no other.
    identity = gang.name if gang.claims else ""
    pod_shapes = tuple(
        (pod.requests, pod.tolerations, pod.priority, node_constraints_key(pod)) for pod in gang.pods.values()
    )
    return identity, gang.needed, pod_shapes
