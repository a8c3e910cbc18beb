"""Maintains the *stored state*: what has to survive a restart of the daemon, and is therefore kept in a ConfigMap.

``StoredState`` has back-offs, offerings that are at risk of interruption, recent moves of pods, replica counts from
before drains, and the *orphans* (instances without a NodeClaim) that await a user's decision. A new field needs a line
in ``_is_worth_writing`` and in ``plan_state_write``. The workloads' peak memory usage is saved by the same action,
``WriteHolds``. ("Holds" is the stored state's name in saved data.)

A write takes time and can fail, so a change passes through three steps:

1. Each decision computes ``Plan.stored``, and puts the result of ``state_to_write`` in ``state_being_stored``. So the
   first decision that sees the change in the ConfigMap clears that field.
2. The daemon calls ``plan_state_write`` for each plan, and carries out the action that it returns.
3. Until the ConfigMap shows the change, ``with_unwritten_state`` lets later decisions see it anyway.
"""

from collections.abc import Collection, Mapping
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
    last_attempt = snapshot.in_process_state.state_being_stored  # what the previous plan asked the daemon to write
    if last_attempt is None or not new_orphans.issubset(last_attempt.orphans_awaiting_user):
        return True  # No write has included them yet.
    return STORED_STATE_BUSY_NAME in snapshot.busy  # That write is still in progress.


def state_to_write(in_configmap: StoredState, desired: StoredState) -> StoredState | None:
    """Return ``desired`` if the ConfigMap needs a write, else None."""
    return desired if _is_worth_writing(in_configmap, desired) else None


def _is_worth_writing(in_configmap: StoredState, desired: StoredState) -> bool:
    """Return whether an entry is new or has changed, or one that never expires was removed.

    Any other removal is taken for an expiry, and is saved only with the next write. Until then, decisions still see the
    entry. A removal that must take effect at once needs its own test here, as for failing pools.
    """
    return (
        desired.orphans_awaiting_user != in_configmap.orphans_awaiting_user
        or _has_new_or_changed(in_configmap.backoffs, desired.backoffs)
        or _has_pool_recovered(in_configmap, desired)
        or not set(desired.at_risk).issubset(in_configmap.at_risk)
        or _has_new_or_changed(in_configmap.recent_moves, desired.recent_moves)
        or _has_new_or_changed(in_configmap.replicas_before_drain, desired.replicas_before_drain)
    )


def _has_new_or_changed[K, V](earlier: Mapping[K, V], desired: Mapping[K, V]) -> bool:
    return any(earlier.get(key) != value for key, value in desired.items())


def _has_pool_recovered(in_configmap: StoredState, desired: StoredState) -> bool:
    """Return whether a failing pool's record was removed.

    Left in the ConfigMap, it would apply again once the node that proved the pool healthy is gone.
    """
    removed_keys = in_configmap.backoffs.keys() - desired.backoffs.keys()
    return any(kind_of(key, in_configmap.backoffs[key]) is BackoffKind.FAILING_POOL for key in removed_keys)


def plan_state_write(plan: Plan) -> tuple[WriteHolds, ...]:
    """Return the action that saves the plan's stored state, and the workloads' peak memory usage, in the ConfigMap.

    Returns an empty tuple if neither has changed.
    """
    if plan.in_process_state.state_being_stored is None and not plan.in_process_state.is_peak_memory_unwritten:
        return ()

    peaks = ""  # Unlike in the other fields, this keeps the stored value.
    if plan.in_process_state.is_peak_memory_unwritten:
        peaks = msgspec.json.encode(peaks_to_store(plan.in_process_state.peak_memory)).decode()
    action = WriteHolds(
        reason=Reason(
            "StatusChanged",
            (
                "Joinery saves its updated state (such as retry delays and pods' peak memory usage) in its ConfigMap, "
                "so that it survives a restart; this is routine and needs no action"
            ),
        ),
        instances=plan.stored.orphans_awaiting_user,
        backoffs=_to_json(plan.stored.backoffs),
        at_risk=_to_json(plan.stored.at_risk),
        recent_moves=_to_json(plan.stored.recent_moves),
        replicas_before_drain=_to_json(plan.stored.replicas_before_drain),
        peak_memory=peaks,
    )
    return (action,)


def _to_json(entries: Collection[object]) -> str:
    """Return the entries as JSON, or "" if there are none, which clears the stored value."""
    return msgspec.json.encode(entries).decode() if entries else ""
