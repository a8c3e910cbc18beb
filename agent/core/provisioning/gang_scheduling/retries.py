"""Retries the gangs that were left out of a scheduling result, one by one, on the capacity that it leaves.

A *gang* is a group of pods that must start together. Only the *contested* ones are retried: those that lacked capacity.

Two limits only delay launches: launchesPerMinute, and protected mode, in which a pool whose nodes have failed to join
launches one at a time. A gang is added if it would fit without these two. It then gets as many nodes as they allow now,
and is *delayed* until it has them all.
"""

from typing import Final, NamedTuple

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
from agent.model.kubernetes import Pod

MAX_RETRIES: Final = 8
"""How many gangs are retried alone in one decision. Each retry is a full scheduling run."""
_MANY_PLACEMENTS: Final = 1_000
"""With more placed pods than this, a retry is slow, so a decision makes at most one."""
_UNLIMITED_LAUNCH_RATE: Final = 1 << 30


class _GangShape(NamedTuple):
    """What a gang needs. If one gang does not fit, the others of its shape are taken not to fit, and get no retry.

    That is exact only as far as the shape covers what scheduling reads. It omits the pod selectors of affinity and
    spread: they usually name the gang's own job, so no two gangs would be alike, and a queue would use up the retries.
    """

    name_if_partial: str
    """A gang that already has nodes needs less than its pods suggest, so it equals no other."""
    needed_pods: int
    pod_shapes: tuple[object, ...]


def retry_one_by_one(
    inputs: SchedulingInput, result: SchedulingResult, left_out: ReasonsByGang
) -> tuple[SchedulingResult, ReasonsByGang]:
    """Try to add each contested gang in ``left_out`` to ``result``. Return the new result and the incomplete gangs."""
    retries = _Retries(inputs, result, left_out)
    for gang in contested_gangs_by_rank(left_out):
        if retries.reuse_failure(gang):
            continue
        if not retries.may_retry():
            break
        retries.retry(gang)
    return retries.result, retries.left_out | retries.delayed


class _Retries:
    """The outcome of one decision's retries so far. Each gang is in ``left_out``, in ``delayed``, or complete."""

    def __init__(self, inputs: SchedulingInput, result: SchedulingResult, left_out: ReasonsByGang) -> None:
        self.result = result
        """The latest result, with all gangs that were added."""
        self.left_out = dict(left_out)
        """The gangs that are not part of ``result``."""
        self.delayed: ReasonsByGang = {}
        """The gangs that are part of ``result``, but get some or all of their nodes later."""
        self._failures_by_shape: dict[_GangShape, PoolReasons] = {}
        self._inputs = inputs
        self._retries_left = _retry_budget(inputs, result)
        recent_launch_count = sum(inputs.now - launched_at < LAUNCH_RATE_WINDOW for launched_at in inputs.launch_times)
        self._allowed_launch_count = inputs.settings.launches_per_minute - recent_launch_count

    def reuse_failure(self, gang: Gang) -> bool:
        """If a gang of the same shape has failed, give this one its reasons. Return whether that is so."""
        if reasons := self._failures_by_shape.get(_gang_shape(gang)):
            self.left_out[gang] = reasons
        return bool(reasons)

    def may_retry(self) -> bool:
        """Return whether retries are left, and no delayed gang is waiting for the launch rate.

        A used-up rate alone does not stop them: one gang is still added, to be next in line. Nor does a delayed gang
        alone: if only protected mode delays it, other pools can still launch nodes for other gangs.
        """
        must_wait_for_delayed_gang = bool(self.delayed) and len(self.result.launches) >= self._allowed_launch_count
        return self._retries_left > 0 and not must_wait_for_delayed_gang

    def retry(self, gang: Gang) -> None:
        """Add the gang to the result, or record why it does not fit."""
        self._retries_left -= 1
        without_other_gangs = input_for_retry(self._inputs, excluded=self.left_out.keys() - {gang})
        # ``decided`` keeps all that is placed so far, so the gang gets only what is left.
        inputs = msgspec.structs.replace(without_other_gangs, decided=self.result)
        undelayed_result = schedule(_without_delays(inputs))
        if reasons := find_incomplete_gangs([gang], undelayed_result).get(gang):
            self.left_out[gang] = self._failures_by_shape[_gang_shape(gang)] = reasons
            return

        # The gang fits. If a delay may apply, a second run finds the nodes that can be launched now.
        may_be_delayed = bool(inputs.protected_pools) or len(undelayed_result.launches) > self._allowed_launch_count
        self.result = schedule(inputs) if may_be_delayed else undelayed_result
        del self.left_out[gang]
        self.delayed = find_incomplete_gangs([*self.delayed, gang], self.result)


def _without_delays(inputs: SchedulingInput) -> SchedulingInput:
    settings = msgspec.structs.replace(inputs.settings, launches_per_minute=_UNLIMITED_LAUNCH_RATE)
    return msgspec.structs.replace(inputs, settings=settings, protected_pools={})


def _retry_budget(inputs: SchedulingInput, result: SchedulingResult) -> int:
    """Return how many gangs may be retried alone.

    A large result gets one retry, or none if it launches nodes: the slow run would hold up those launches, and a later
    decision that has none makes the retry.
    """
    if len(result.placements) <= _MANY_PLACEMENTS:
        return MAX_RETRIES
    has_new_launches = len(result.launches) != len(inputs.decided.launches)
    return 0 if has_new_launches else 1


def _gang_shape(gang: Gang) -> _GangShape:
    return _GangShape(gang.name if gang.claims else "", gang.needed, tuple(map(_pod_shape, gang.pods.values())))


def _pod_shape(pod: Pod) -> object:
    return (
        pod.requests,
        pod.tolerations,
        pod.priority,
        node_constraints_key(pod),
        pod.host_ports,
        tuple(term.topology_key for term in pod.affinity),
        tuple(term.topology_key for term in pod.anti_affinity),
        tuple(msgspec.structs.replace(spread, selector=None) for spread in pod.spread),
    )
