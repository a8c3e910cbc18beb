"""Maintains the *stored state*: what has to survive a restart of the daemon, and is therefore kept in a ConfigMap.

It has back-offs, offerings that are *at risk* because EC2 has recommended a rebalance, recent evictions, and the
orphans that await a user's decision. (An orphan is an instance that Joinery launched, but that has no NodeClaim.) Names
that are saved, such as that of the action ``WriteHolds``, call this state "holds".

A write takes time and can fail, so a change passes through three steps:

1. A decision computes the next state. If that differs enough (see ``state_to_write``), it is kept in
   ``InProcessState.state_being_stored``.
2. The daemon calls ``plan_state_write``, and carries out the action that it returns.
3. Until the ConfigMap shows the change, ``with_unwritten_state`` lets later decisions see it anyway.
"""

from collections.abc import Collection
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.core.memory_usage.peak_history import peaks_to_store
from agent.core.state.backoff_kinds import BackoffKind, kind_of
from agent.model.actions import WriteHolds
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StoredState
from agent.model.plan import Plan
from agent.model.reasons import Reason

STORED_STATE_BUSY_NAME: Final = "holds"
"""The name under which the stored state appears in ``Snapshot.busy`` while it is being written."""


def with_unwritten_state(snapshot: Snapshot) -> Snapshot:
    """Return the snapshot with the latest stored state, even if that has not reached the ConfigMap yet."""
    if snapshot.in_process_state.state_being_stored is None:
        return snapshot
    return replace(snapshot, configmap=replace(snapshot.configmap, stored=snapshot.in_process_state.state_being_stored))


def must_store_orphans_first(snapshot: Snapshot, desired: StoredState) -> bool:
    """Return whether launches must wait until newly found orphans are recorded in the ConfigMap.

    ``orphans_awaiting_user`` lists them, and a crash would lose what is not written yet. Launches wait for only one
    attempt to write it, so that a missing permission cannot keep pods pending.
    """
    new_orphans = set(desired.orphans_awaiting_user) - set(snapshot.configmap.stored.orphans_awaiting_user)
    if not new_orphans:
        return False
    last_attempt = snapshot.in_process_state.state_being_stored
    if last_attempt is None or not new_orphans.issubset(last_attempt.orphans_awaiting_user):
        return True  # No write has included them yet.
    is_write_in_progress = STORED_STATE_BUSY_NAME in snapshot.busy
    return is_write_in_progress


def state_to_write(in_configmap: StoredState, desired: StoredState) -> StoredState | None:
    """Return ``desired`` if it differs from the ConfigMap in more than the removal of expired entries, else None."""
    return None if _with_expired_entries(desired, in_configmap) == in_configmap else desired


def _with_expired_entries(desired: StoredState, earlier: StoredState) -> StoredState:
    """Return ``desired`` plus the earlier entries whose removal is not worth a write. Other fields stay as desired."""
    # A failing pool's record never expires. If its removal were not written, the record would apply again once the node
    # that proved the pool healthy is gone.
    expiring_backoffs = {
        key: backoff
        for key, backoff in earlier.backoffs.items()
        if kind_of(key, backoff) is not BackoffKind.FAILING_POOL
    }
    return replace(
        desired,
        backoffs=expiring_backoffs | desired.backoffs,
        at_risk=(*earlier.at_risk, *set(desired.at_risk).difference(earlier.at_risk)),
        recent_moves=earlier.recent_moves | desired.recent_moves,
        replicas_before_drain=earlier.replicas_before_drain | desired.replicas_before_drain,
    )


def plan_state_write(plan: Plan) -> tuple[WriteHolds, ...]:
    """Return the action that saves the plan's stored state, and the workloads' peak memory usage, in the ConfigMap.

    Returns an empty tuple if neither has changed.
    """
    if plan.in_process_state.state_being_stored is None and not plan.in_process_state.is_peak_memory_unwritten:
        return ()

    # For the peaks, "" leaves the stored value unchanged, and "{}" clears it.
    peaks = ""
    if plan.in_process_state.is_peak_memory_unwritten:
        peaks = _to_json(peaks_to_store(plan.in_process_state.peak_memory)) or "{}"
    action = WriteHolds(
        reason=Reason("StatusChanged", "the stored back-offs or pending decisions have changed"),
        instances=plan.stored.orphans_awaiting_user,
        backoffs=_to_json(plan.stored.backoffs),
        at_risk=_to_json(plan.stored.at_risk),
        recent_moves=_to_json(plan.stored.recent_moves),
        replicas_before_drain=_to_json(plan.stored.replicas_before_drain),
        peak_memory=peaks,
    )
    return (action,)


def _to_json(entries: Collection[object]) -> str:
    """Return the entries as JSON, or "" if there are none."""
    return msgspec.json.encode(entries).decode() if entries else ""
