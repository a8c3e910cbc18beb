"""Decides when a gang gives up the nodes that it has, and when it is tried again.

A *gang* is a group of pods that their scheduler starts together (see ``all_or_nothing_gangs``). A gang that has only
some of its nodes keeps them while it may get the others soon. Otherwise it backs off, and
``disruption.methods.partial_gangs`` removes those nodes.

``all_or_nothing_gangs`` asks ``why_blocked`` before it schedules a gang. If the gang then stays incomplete, it asks
``must_release_nodes``, and if so stores ``next_backoff``. ``Gang.claims`` are the unused NodeClaims that were launched
for the gang.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Final

from agent.core.draining.waiting_drains import waits_only_for_work
from agent.core.scheduling.gangs import GANG_INCOMPLETE, Gang, gang_deadline, gang_timeout
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.scheduling.pod_classification import PREEMPTION_TIMEOUT, is_expendable
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Pod
from agent.model.reasons import Reason, format_duration

_TOO_FEW_PODS: Final = "GangTooSmall"
_TEMPORARY_CODES: Final = frozenset({"BackOff", "LaunchRate", "ProtectedMode", _TOO_FEW_PODS})
"""Reason codes that usually end soon, so that a gang keeps the nodes that it has."""

PoolReasons = tuple[tuple[str, Reason], ...]
"""Pairs of NodePool name and reason, as in a ``SchedulingFailure``.

The name is "" if the reason is not about a pool.
"""


def next_decision_time(
    cluster: ClusterState,
    result: SchedulingResult,
    gangs: Iterable[Gang],
    incomplete_gangs: Iterable[Gang],
    new_backoffs: Mapping[str, Backoff],
) -> datetime | None:
    """Return the next time at which a back-off, a deadline or the launch rate changes the outcome, or None."""
    snapshot = cluster.snapshot
    times = [result.next_at]
    for gang in gangs:
        backoff = new_backoffs.get(gang.name) or backoffs.find_active(snapshot, BackoffKind.GANG, gang.name)
        if backoff is not None:
            times.append(backoff.until)
        times.append(gang_deadline(snapshot, gang))
    times += [_preemption_deadline(cluster, gang) for gang in incomplete_gangs]
    return min((time for time in times if time is not None and time > snapshot.now), default=None)


def why_blocked(snapshot: Snapshot, gang: Gang) -> Reason | None:
    """Return why the gang must not be scheduled in this cycle, or None if it may be."""
    if (backoff := backoffs.find_active(snapshot, BackoffKind.GANG, gang.name)) is not None:
        return backoff.reason
    if len(gang.pods) < gang.needed:
        return Reason(_TOO_FEW_PODS, f"only {len(gang.pods)} of the {gang.needed} required pods exist so far")
    if _is_overdue(snapshot, gang) and not all(claim.is_true("Initialized") for claim in gang.claims):
        timeout = format_duration(gang_timeout(snapshot).total_seconds())
        cause = f"some of the nodes launched for the pods are still not ready after {timeout} without progress"
        return Reason("RegistrationTimeout", f"{cause}; check the Events of their NodeClaims", brief=cause)
    return None


def _is_overdue(snapshot: Snapshot, gang: Gang) -> bool:
    """Return whether the gang has nodes, and the deadline for its next node to become ready has passed."""
    deadline = gang_deadline(snapshot, gang)
    return deadline is not None and snapshot.now >= deadline


def must_release_nodes(cluster: ClusterState, gang: Gang, reasons: PoolReasons) -> bool:
    """Return whether an incomplete gang has nodes that it should not keep any longer. False if it backs off already."""
    snapshot = cluster.snapshot
    if not gang.claims or backoffs.find_active(snapshot, BackoffKind.GANG, gang.name) is not None:
        return False

    # A deleted NodeClaim counts against maxNodes and maxPricePerHour only until its instance has terminated. That is
    # soon, unless its drain waits for work to finish.
    will_free_capacity = any(
        claim.meta.deleted_at is not None and not waits_only_for_work(cluster, claim) for claim in snapshot.claims
    )
    temporary_codes = _TEMPORARY_CODES
    if will_free_capacity:
        temporary_codes = _TEMPORARY_CODES | {"MaxNodes", "MaxPricePerHour"}

    preemption_deadline = _preemption_deadline(cluster, gang)
    may_still_preempt = preemption_deadline is not None and snapshot.now < preemption_deadline
    may_complete_soon = may_still_preempt or any(reason.code in temporary_codes for _, reason in reasons)
    return _is_overdue(snapshot, gang) or not may_complete_soon


def _preemption_deadline(cluster: ClusterState, gang: Gang) -> datetime | None:
    """Return until when the gang's scheduler may preempt the expendable pods on its nodes, or None if there are none.

    The time counts from when all its nodes are ready, because a scheduler need not preempt for a gang that could not
    start.
    """
    if _find_expendable_pod(cluster, gang) is None:
        return None
    ready_times = []
    for claim in gang.claims:
        ready_at = claim.changed_at("Initialized") if claim.is_true("Initialized") else None
        ready_times.append(ready_at or cluster.snapshot.now)
    return max(ready_times) + PREEMPTION_TIMEOUT  # not empty, because the expendable pod is on one of these nodes


def _find_expendable_pod(cluster: ClusterState, gang: Gang) -> Pod | None:
    """Return a pod below expendablePodsPriorityCutoff that uses a node which was launched for the gang, or None."""
    for claim in gang.claims:
        node = cluster.node_of(claim)
        if node is None:
            continue
        for pod in cluster.pods_by_node.get(node.name, ()):
            if is_expendable(cluster.snapshot, pod) and not pod.is_tied_to_node and not pod.is_finished:
                return pod
    return None


def next_backoff(cluster: ClusterState, gang: Gang, reasons: PoolReasons) -> Backoff:
    """Return the next back-off for a gang that got only some of its nodes."""
    previous = backoffs.find_last(cluster.snapshot, BackoffKind.GANG, gang.name)
    retry_at = backoffs.end_after_failure(cluster.snapshot.now, BackoffKind.GANG, previous)

    # Pools that the gang has no node from rarely explain anything.
    own_pools = {claim.pool for claim in gang.claims}
    relevant_reasons = [reason for pool, reason in reasons if pool in own_pools]
    if not relevant_reasons:
        relevant_reasons = [reason for _, reason in reasons]
    causes = [reason.brief or reason.message for reason in relevant_reasons]
    if (pod := _find_expendable_pod(cluster, gang)) is not None:
        causes.append(
            f"low-priority pod {pod.key} uses capacity on those nodes, and the gang's scheduler has not preempted it"
        )

    message = (
        f"gang {gang.name} could not start on its nodes ({'; '.join(causes)}). The gang's pods must all start "
        f"together, so Joinery removes those nodes, and retries at {retry_at:%H:%M} UTC, or immediately after "
        "`joinery resume`"
    )
    first_pod_key = next(iter(gang.pods))
    return backoffs.after_failure(
        cluster, BackoffKind.GANG, previous, Reason(GANG_INCOMPLETE, message), pod=first_pod_key
    )
