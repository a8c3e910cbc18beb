"""Words the reasons why the pods of a gang, which must all start together, get no nodes.

``PoolReasons`` are (NodePool name, reason) pairs.
"""

from collections.abc import Mapping

import msgspec

from agent.core.provisioning.gang_backoffs import PoolReasons
from agent.core.scheduling.gangs import GANG_INCOMPLETE, Gang
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.model.reasons import Reason, SchedulingFailure


def with_fitting_count(reason: Reason, fitting_count: int, gang: Gang) -> Reason:
    """Return the reason with a prefix such as "only 5 of 8 pods can get a node, because", unless no pod fits."""
    if not fitting_count:
        return reason
    prefix = f"only {fitting_count} of {gang.needed} pods can get a node, because"
    brief = reason.brief or reason.message
    # The figures in a limit's full message count the gang's nodes as used, although they are not launched.
    message = brief if reason.code == "LimitExceeded" else reason.message
    return Reason(reason.code, f"{prefix} {message}", brief=f"{prefix} {brief}", mismatch=reason.mismatch)


def with_gang_failures(result: SchedulingResult, incomplete: Mapping[Gang, PoolReasons]) -> SchedulingResult:
    """Return the result with a failure for each unplaced pod of these gangs, whose reasons name the gang."""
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
    message = f"the pods of gang {gang.name} must start together, but {reason}"
    return Reason(reason.code, message, quoted=reason, mismatch=reason.mismatch)
