"""Launches nodes for all pods of a gang, or for none.

A *gang* is a group of pods that their scheduler starts together, such as a distributed training job. Half of its nodes
would cost money and run nothing. A gang is *complete* in a scheduling result if at least ``Gang.needed`` of its pods
have a placement. The scheduler knows nothing of gangs, so this module calls it repeatedly:

1. All pods are scheduled together. If every gang is complete, that is the result.
2. Otherwise gangs are left out until the remaining ones are complete.
3. The gangs that were left out are retried one by one. If only the launch rate delays a gang, it gets its nodes over
   several cycles.
4. A gang that has some nodes and cannot get the others backs off, and loses those nodes (``gang_backoffs``).

A gang is *contested* if it is incomplete only because capacity is scarce, so that it might fit without other gangs.
It is *partial* if it already has some of its nodes (``Gang.claims``). ``PoolReasons`` are (NodePool name, reason)
pairs, in which the name is "" for a reason that concerns no pool.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from agent.core.provisioning.gang_backoffs import (
    PoolReasons,
    must_release_nodes,
    next_backoff,
    next_decision_time,
    why_blocked,
)
from agent.core.provisioning.limits import LAUNCH_RATE_WINDOW
from agent.core.provisioning.pod_priority import LIMIT_REASON_CODES, schedule_by_priority
from agent.core.provisioning.scheduler import schedule
from agent.core.scheduling.gangs import GANG_INCOMPLETE, Gang, pending_gangs
from agent.core.scheduling.input_and_result import SchedulingInput, SchedulingResult
from agent.core.scheduling.preference_relaxation import node_constraints_key
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind, Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.verification.gangs import check_gangs_can_start
from agent.model.inputs.stored_state import Backoff
from agent.model.names import PodKey
from agent.model.reasons import Reason, SchedulingFailure, pluralize
from agent.model.resources import Resources

_MAX_ESTIMATES: Final = 2
"""How often one decision estimates which incomplete gangs would fit. After that, all incomplete ones are left out."""
_MAX_RETRIES: Final = 8
"""How many gangs are retried alone in one decision. Each retry is a full scheduling run."""
_MANY_PLACEMENTS: Final = 1_000
"""With more placed pods than this, a retry is slow, so a decision makes at most one."""
_UNLIMITED_LAUNCH_RATE: Final = 1 << 30
_CONTESTED_CODES: Final = LIMIT_REASON_CODES | {"InsufficientCapacity"}
"""Reason codes which mean that a gang might fit if other gangs did not take the capacity."""


def schedule_gangs(cluster: ClusterState, inputs: SchedulingInput) -> tuple[SchedulingResult, Backoffs]:
    """Schedule all pods, in gangs or not, but leave out each gang that would not be complete.

    Returns the result, and a new back-off for each gang that got only some of its nodes.

    Raises:
        PlanInvalid: as ``schedule``, or if the result launches nodes for only a part of a gang.
    """
    gangs = pending_gangs(cluster, inputs.pods)
    if not gangs:
        return schedule_by_priority(inputs), {}

    blocked: dict[Gang, PoolReasons] = {}
    for gang in gangs:
        if (reason := why_blocked(cluster.snapshot, gang)) is not None:
            blocked[gang] = (("", reason),)
    schedulable_gangs = [gang for gang in gangs if gang not in blocked]
    result, incomplete = _schedule_whole_gangs(_without_gangs(inputs, blocked), schedulable_gangs)
    incomplete |= blocked
    result = _with_gang_failures(result, incomplete)
    check_gangs_can_start(gangs, result)

    new_backoffs: dict[str, Backoff] = {}
    # While nothing may be launched, it is not known whether a gang could be completed.
    if inputs.may_launch:
        for gang, reasons in incomplete.items():
            if must_release_nodes(cluster, gang, reasons):
                new_backoffs[gang.name] = next_backoff(cluster, gang, reasons)

    next_at = next_decision_time(cluster, result, gangs, incomplete, new_backoffs)
    return msgspec.structs.replace(result, next_at=next_at), backoffs.by_stored_key(BackoffKind.GANG, new_backoffs)


def _schedule_whole_gangs(
    inputs: SchedulingInput, gangs: Sequence[Gang]
) -> tuple[SchedulingResult, dict[Gang, PoolReasons]]:
    """Schedule the pods so that each gang gets nodes for all its pods or for none.

    The exception is a gang that launchesPerMinute spreads over several cycles. Returns the result, and the reasons
    why each incomplete gang is incomplete.
    """
    first_result = schedule_by_priority(inputs)
    if not inputs.may_launch:
        return first_result, {}

    result = first_result
    remaining_gangs = list(gangs)
    left_out: dict[Gang, PoolReasons] = {}
    estimates_left = _MAX_ESTIMATES
    # The loop ends because, once the estimates are used up, each round leaves out at least one more gang.
    while incomplete := _find_incomplete_gangs(remaining_gangs, result):
        incomplete = _find_overtaking_gangs(remaining_gangs, incomplete, result) | incomplete
        # Leaving out every incomplete gang is wasteful if they only got in each other's way, so some get another run.
        likely_to_fit = _estimate_fitting_gangs(incomplete, result) if estimates_left > 0 else set()
        estimates_left -= 1
        left_out |= {gang: reasons for gang, reasons in incomplete.items() if gang not in likely_to_fit}
        remaining_gangs = [gang for gang in remaining_gangs if gang not in left_out]
        result = schedule_by_priority(_input_for_retry(inputs, left_out))

    result, incomplete = _retry_one_by_one(inputs, result, left_out)
    # If the first run hit the launch rate, the gangs that were left out need another decision when the rate allows it.
    next_at = result.next_at or first_result.next_at
    return msgspec.structs.replace(result, next_at=next_at), incomplete


def _find_overtaking_gangs(
    gangs: Iterable[Gang], incomplete: Mapping[Gang, PoolReasons], result: SchedulingResult
) -> dict[Gang, PoolReasons]:
    """Return the gangs without nodes that would take capacity from a contested gang that has some of its nodes.

    They must wait, and each is returned with the reason.
    """
    partial_gangs = [gang for gang, reasons in incomplete.items() if gang.claims and _is_contested(reasons)]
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
    code = next(reason.code for _, reason in incomplete[first_gang] if reason.code in _CONTESTED_CODES)
    message = (
        f"new nodes go first to gang {first_gang.name} (pods that must start together), which already has some of the "
        "nodes that it needs"
    )
    reasons = (("", Reason(code, message)),)
    return {gang: reasons for gang in gangs if not gang.claims and gang.count_placed(competing_pods) > 0}


def _estimate_fitting_gangs(incomplete: Mapping[Gang, PoolReasons], result: SchedulingResult) -> set[Gang]:
    """Estimate which incomplete gangs would fit if the other incomplete gangs were left out.

    The capacity that ``result`` gave to all incomplete gangs is handed out again, one whole gang at a time, in order
    of rank.
    """
    placed_keys = {placement.pod for placement in result.placements}
    placed_requests = []
    for gang in incomplete:
        placed_requests += [pod.requests for key, pod in gang.pods.items() if key in placed_keys]
    total_capacity = Resources.total(placed_requests)

    contested_gangs = _contested_gangs_by_rank(incomplete)
    is_rate_limited = result.next_at is not None  # the scheduler sets it only if launchesPerMinute blocked a launch
    # Gangs that are too large for the limits would use up all retries, in every decision, and starve smaller ones.
    skip_oversized = len(contested_gangs) > _MAX_RETRIES and not is_rate_limited

    fitting_gangs: list[Gang] = []
    remaining_capacity = total_capacity
    for gang in contested_gangs:
        requests = Resources.total(pod.requests for pod in gang.pods.values())
        if skip_oversized and not requests.fits_in(total_capacity):
            continue
        if not requests.fits_in(remaining_capacity):
            break
        remaining_capacity -= requests
        fitting_gangs.append(gang)

    if is_rate_limited:
        # The launch rate counts nodes, and fewer pods are often packed onto smaller ones. So leave a margin of 25%.
        fitting_gangs = fitting_gangs[: len(fitting_gangs) * 3 // 4]
    return set(fitting_gangs)


def _retry_one_by_one(
    inputs: SchedulingInput, result: SchedulingResult, left_out: Mapping[Gang, PoolReasons]
) -> tuple[SchedulingResult, dict[Gang, PoolReasons]]:
    """Try to add each contested gang in ``left_out`` to ``result``. Return the new result and the incomplete gangs.

    Two limits only delay launches: launchesPerMinute, and protected mode, in which a pool whose nodes have failed to
    join launches one at a time. A gang is added if it would fit without these two. It then gets as many nodes as they
    allow now, and later gangs wait until it is complete.
    """
    left_out = dict(left_out)
    delayed: dict[Gang, PoolReasons] = {}  # added, but still incomplete because of those two limits
    failures_by_shape: dict[object, PoolReasons] = {}
    retries_left = _retry_budget(inputs, result)
    recent_launch_count = sum(inputs.now - launched_at < LAUNCH_RATE_WINDOW for launched_at in inputs.launch_times)
    allowed_launch_count = inputs.settings.launches_per_minute - recent_launch_count

    for gang in _contested_gangs_by_rank(left_out):
        shape = _gang_shape(gang)
        if shape in failures_by_shape:
            left_out[gang] = failures_by_shape[shape]
            continue
        must_wait_for_delayed_gang = bool(delayed) and len(result.launches) >= allowed_launch_count
        if not retries_left or must_wait_for_delayed_gang:
            break
        retries_left -= 1

        # ``decided`` keeps all that is placed so far, so the gang gets only what is left.
        retry_inputs = msgspec.structs.replace(_input_for_retry(inputs, left_out.keys() - {gang}), decided=result)
        outcome = _try_gang(retry_inputs, gang, allowed_launch_count)
        if isinstance(outcome, SchedulingResult):
            result = outcome
            del left_out[gang]
            delayed = _find_incomplete_gangs([*delayed, gang], result)
        else:
            left_out[gang] = failures_by_shape[shape] = outcome
    return result, left_out | delayed


def _try_gang(inputs: SchedulingInput, gang: Gang, allowed_launch_count: int) -> SchedulingResult | PoolReasons:
    """Return the result with the gang, or why it would not fit even without launchesPerMinute and protected mode."""
    unlimited_settings = msgspec.structs.replace(inputs.settings, launches_per_minute=_UNLIMITED_LAUNCH_RATE)
    undelayed_result = schedule(msgspec.structs.replace(inputs, settings=unlimited_settings, protected_pools={}))
    if reasons := _find_incomplete_gangs([gang], undelayed_result).get(gang):
        return reasons
    may_be_delayed = bool(inputs.protected_pools) or len(undelayed_result.launches) > allowed_launch_count
    return schedule(inputs) if may_be_delayed else undelayed_result


def _retry_budget(inputs: SchedulingInput, result: SchedulingResult) -> int:
    """Return how many gangs may be retried alone. A large result gets one retry, or none if it launches nodes."""
    if len(result.placements) <= _MANY_PLACEMENTS:
        return _MAX_RETRIES
    has_new_launches = len(result.launches) != len(inputs.decided.launches)
    return 0 if has_new_launches else 1


def _without_gangs(inputs: SchedulingInput, gangs: Iterable[Gang]) -> SchedulingInput:
    """Return the input without the pods of these gangs."""
    excluded_keys: set[PodKey] = set()
    for gang in gangs:
        excluded_keys.update(gang.pods)
    pods = tuple(pod for pod in inputs.pods if pod.key not in excluded_keys) if excluded_keys else inputs.pods
    return msgspec.structs.replace(inputs, pods=pods)


def _input_for_retry(inputs: SchedulingInput, left_out: Iterable[Gang]) -> SchedulingInput:
    """Return the input without these gangs. A launch then counts against limits only as its cheapest instance type."""
    return msgspec.structs.replace(_without_gangs(inputs, left_out), restricts_fallbacks=True)


def _is_contested(reasons: PoolReasons) -> bool:
    return any(reason.code in _CONTESTED_CODES for _, reason in reasons)


def _contested_gangs_by_rank(incomplete: Mapping[Gang, PoolReasons]) -> list[Gang]:
    contested_gangs = (gang for gang, reasons in incomplete.items() if _is_contested(reasons))
    return sorted(contested_gangs, key=_gang_rank)


def _gang_rank(gang: Gang) -> tuple[bool, int, int, str]:
    """Return the gang's sort key: gangs that have nodes come first, then higher priorities, then smaller gangs."""
    priority = max(pod.priority for pod in gang.pods.values())
    return not gang.claims, -priority, gang.needed, gang.name


def _gang_shape(gang: Gang) -> object:
    """Return a key that is equal for gangs with the same needs. If one of them does not fit, neither do the others."""
    # A gang that already has nodes needs less than its pods suggest, so it equals no other.
    identity = gang.name if gang.claims else ""
    pod_shapes = tuple(
        (pod.requests, pod.tolerations, pod.priority, node_constraints_key(pod)) for pod in gang.pods.values()
    )
    return identity, gang.needed, pod_shapes


def _find_incomplete_gangs(gangs: Iterable[Gang], result: SchedulingResult) -> dict[Gang, PoolReasons]:
    """Return the gangs that are incomplete in ``result``, each with the reasons of its first unschedulable pod."""
    reasons_by_pod = {failure.pod: failure.reasons for failure in result.failures}
    incomplete: dict[Gang, PoolReasons] = {}
    for gang in gangs:
        unschedulable_keys = [key for key in gang.pods if key in reasons_by_pod]
        fitting_count = len(gang.pods) - len(unschedulable_keys)
        if fitting_count < gang.needed:
            # There is such a pod, because ``why_blocked`` has taken out the gangs with fewer pods than they need.
            reasons = reasons_by_pod[unschedulable_keys[0]]
            incomplete[gang] = tuple(
                (pool, _with_fitting_count(reason, fitting_count, gang)) for pool, reason in reasons
            )
    return incomplete


def _with_fitting_count(reason: Reason, fitting_count: int, gang: Gang) -> Reason:
    """Return the reason with a prefix such as "capacity for 5 of 8, then", or unchanged if no pod of the gang fits."""
    if not fitting_count:
        return reason
    prefix = f"capacity for {fitting_count} of {gang.needed}, then"
    brief = reason.brief or reason.message
    # The figures in a limit's full message count the gang's nodes as used, although they are not launched.
    message = brief if reason.code == "LimitExceeded" else reason.message
    return Reason(reason.code, f"{prefix} {message}", brief=f"{prefix} {brief}", mismatch=reason.mismatch)


def _with_gang_failures(result: SchedulingResult, incomplete: Mapping[Gang, PoolReasons]) -> SchedulingResult:
    """Return the result with a ``SchedulingFailure`` for each unplaced pod of these gangs.

    Its reasons name the gang.
    """
    if not incomplete:
        return result
    placed_keys = {placement.pod for placement in result.placements}
    failure_by_pod = {failure.pod: failure for failure in result.failures}
    for gang, reasons in incomplete.items():
        gang_reasons = tuple((pool, _reason_for_whole_gang(reason, gang)) for pool, reason in reasons)
        failure_by_pod |= {key: SchedulingFailure(key, gang_reasons) for key in gang.pods if key not in placed_keys}
    return msgspec.structs.replace(result, failures=tuple(failure_by_pod[key] for key in sorted(failure_by_pod)))


def _reason_for_whole_gang(reason: Reason, gang: Gang) -> Reason:
    """Reword the reason why one pod is unschedulable, so that it fits every pod of its gang."""
    if reason.code == GANG_INCOMPLETE:
        return reason  # it comes from ``next_backoff``, and names the gang already
    prefix = f"waits with {pluralize(len(gang.pods) - 1, 'other')}" if len(gang.pods) > 1 else "waits"
    message = f"{prefix}: {reason}; the pods of gang {gang.name} must start together"
    return Reason(reason.code, message, quoted=reason, mismatch=reason.mismatch)
