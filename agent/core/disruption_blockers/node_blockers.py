"""Finds what blocks the disruption of a node, such as a do-not-disrupt annotation, a PodDisruptionBudget or data.

It applies the rules that ``blocking_rules`` lists for the disruption's reason. Two more things can block a node, and
are checked later because they depend on the rest of the plan: its NodePool's budgets (``budget_tracker``), and a pod
that fits on no other node (``simulation``).

*Disposable* data is data that the user has allowed Joinery to lose.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from agent.core.disruption_blockers.blocker import ALSO_BLOCKED_BY, BlockerKind, DisruptionBlocker, format_time
from agent.core.disruption_blockers.blocking_rules import pod_rules_for, rules_for
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.override_deadlines import blocker_override_deadline, time_to_drain
from agent.core.disruption_blockers.rules.longhorn_rules import (
    is_left_to_drain,
)
from agent.core.draining.workloads.disposable_pods import as_disposable
from agent.core.draining.workloads.pod_storage import has_pod_or_host_data
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import policy_of
from agent.model.reasons import ReasonCode


def find_blockers(cluster: ClusterState, candidate: Candidate, reason: ReasonCode) -> Iterator[DisruptionBlocker]:
    """Yield every blocker of the node's disruption for this reason, in the order of ``blocking_rules.RULES``."""
    for rule in rules_for(reason):
        blocker = rule.find(cluster, candidate)
        if blocker is None or is_left_to_drain(cluster, candidate, blocker, reason):
            continue
        if not rule.ends_at_deadline:
            yield blocker
        elif (limited_blocker := _limited_by_deadline(cluster, candidate, blocker, reason)) is not None:
            yield limited_blocker


def _limited_by_deadline(
    cluster: ClusterState, candidate: Candidate, blocker: DisruptionBlocker, reason: ReasonCode
) -> DisruptionBlocker | None:
    """Return the blocker with the end that the node's deadline sets, if any. None if it is overridden already."""
    deadline = blocker_override_deadline(cluster, candidate, reason)
    if deadline is None:
        return blocker

    now = cluster.snapshot.now
    # The blocker is overridden early, so that the replacement and the drain meet the deadline.
    overridden_at = deadline - time_to_drain(candidate)
    if now >= overridden_at:
        return None
    message = f"{blocker.message}; {policy_of(reason).deadline_name} ends that wait at {format_time(deadline, now)}"
    return replace(blocker, message=message, until=min(overridden_at, blocker.until or overridden_at))


def find_first_blocker(cluster: ClusterState, candidate: Candidate, reason: ReasonCode) -> DisruptionBlocker | None:
    """Return the first blocker of the node's disruption for this reason, or None if it may be disrupted."""
    first = next(find_blockers(cluster, candidate, reason), None)
    if first is None or first.kind is not BlockerKind.DATA:
        return first
    # The message says how to allow the loss of the data. Warn if the node would still be blocked after that, so that
    # the user does not risk data for nothing.
    remaining = _blocker_once_data_is_disposable(cluster, candidate, reason, first)
    if remaining is None:
        return first
    return replace(first, message=f"{first.message}; {ALSO_BLOCKED_BY}: {remaining.message}")


def _blocker_once_data_is_disposable(
    cluster: ClusterState, candidate: Candidate, reason: ReasonCode, data_blocker: DisruptionBlocker
) -> DisruptionBlocker | None:
    """Return another blocker that the node's pods would cause even if they were marked as disposable, or None.

    For reasons other than consolidation, only other data is reported.
    """
    pods = tuple(as_disposable(pod) if has_pod_or_host_data(cluster, pod) else pod for pod in candidate.pods)
    disposable_candidate = replace(candidate, pods=pods)
    for rule in pod_rules_for(reason):
        blocker = rule.find(cluster, disposable_candidate)
        if blocker is None:
            continue
        # Rules that read the node's real pods or volumes find ``data_blocker`` again. The user has read that already.
        says_something_new = blocker.message != data_blocker.message
        if says_something_new and (policy_of(reason).is_consolidation or blocker.kind is BlockerKind.DATA):
            return blocker
    return None
