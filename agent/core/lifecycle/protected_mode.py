"""Decides when a NodePool enters or leaves *protected mode*, a circuit breaker for its launches.

If a pool's nodes keep failing to join, for example because of a typo in userData, launching more of them only costs
money. So after ``JOIN_FAILURES_UNTIL_PROTECTED`` failures in a row, the pool makes only one *trial launch* at a time,
at growing intervals, until a node joins.
"""

from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.core.state.pool_versions import pool_and_class_generations
from agent.model import names
from agent.model.actions import Action, SetProtectedMode, object_ref
from agent.model.kubernetes import NodePool
from agent.model.messages.quoting import shell_quote
from agent.model.names import PoolName
from agent.model.reasons import Reason

JOIN_FAILURES_UNTIL_PROTECTED: Final = 10
"""How many joins must fail in a row before a pool enters protected mode."""
_FIRST_TRIAL_DELAY: Final = timedelta(minutes=10)
_MAX_TRIAL_DELAY: Final = timedelta(hours=1)
"""The delay before a trial launch doubles with each failed one, up to this."""

_STATIC_POOL_BACKOFF: Final = 0
"""The ``ProtectedMode.trial`` that stands for a static pool's back-off. Real trial launches are numbered from 1."""


class ProtectedMode(msgspec.Struct, frozen=True):
    """The state of a pool's protected mode. It is stored as JSON in the annotation joinery.sh/protected-mode.

    Protected mode ends with a successful join, with `joinery resume`, or with an edit of the pool or its class.
    Removing the annotation ends it too, and leaves a `joinery pause` in force.
    """

    until: datetime
    """When the next trial launch is allowed."""
    trial: int
    """The number of that trial launch, from 1; or ``_STATIC_POOL_BACKOFF``."""
    pool_generation: int
    class_generation: int
    """The generations of the pool and its EC2NodeClass when this was written, by which an edit is detected."""


def protected_mode_of(cluster: ClusterState, pool: NodePool) -> ProtectedMode | None:
    """Return the state of the pool's protected mode, or None if the pool is not in that mode.

    A static pool (one with ``replicas``) also counts as protected while its launches are backing off.
    """
    annotation = pool.meta.annotations.get(names.PROTECTED_MODE)
    if not annotation:
        return _static_pool_backoff(cluster, pool)
    try:
        stored = msgspec.json.decode(annotation, type=ProtectedMode)
    except msgspec.DecodeError:
        return None
    is_edited = (stored.pool_generation, stored.class_generation) != pool_and_class_generations(cluster, pool)
    return None if is_edited else stored


def _static_pool_backoff(cluster: ClusterState, pool: NodePool) -> ProtectedMode | None:
    """Return a static pool's current launch back-off as a ``ProtectedMode``, or None if there is none.

    Back-offs normally apply to pending pods. A static pool launches without pods, so the pool itself has to wait.
    """
    backoff = backoffs.find_active(cluster.snapshot, BackoffKind.STATIC_POOL, pool.name)
    if pool.replicas is None or backoff is None:
        return None
    return _new_protection(cluster, pool, backoff.until, trial=_STATIC_POOL_BACKOFF)


def _new_protection(cluster: ClusterState, pool: NodePool, until: datetime, trial: int) -> ProtectedMode:
    pool_generation, class_generation = pool_and_class_generations(cluster, pool)
    return ProtectedMode(until, trial, pool_generation, class_generation)


def plan_protected_mode(
    cluster: ClusterState, failures_by_pool: dict[PoolName, int], joined_pools: frozenset[PoolName]
) -> tuple[Action, ...]:
    """Return the actions that start, extend or end protected mode.

    ``failures_by_pool`` has each pool's number of failed joins in a row, including those of this cycle.
    ``joined_pools`` are the pools in which a node has just joined.
    """
    actions: list[Action] = []
    for pool in cluster.snapshot.pools:
        current = protected_mode_of(cluster, pool)
        has_joined = pool.name in joined_pools
        # With the annotation present, ``current`` is None after an edit, or if the annotation is unreadable.
        if names.PROTECTED_MODE in pool.meta.annotations and (has_joined or current is None):
            cause = "a node joined the cluster" if has_joined else "the NodePool or its EC2NodeClass was changed"
            reason = Reason("ProtectedMode", f"NodePool {pool.name} has resumed launching nodes, because {cause}")
            actions.append(SetProtectedMode(reason=reason, pool=object_ref(pool.meta), until=None))
            continue

        failures = failures_by_pool.get(pool.name, 0)
        # Only a failure of this cycle counts, and the snapshot still has the last cycle's number. Otherwise the mode
        # would be back at once after `joinery resume` or an edit.
        if failures <= cluster.snapshot.in_process_state.join_failures.get(pool.name, 0):
            continue
        if current is None or current.trial == _STATIC_POOL_BACKOFF:
            if failures >= JOIN_FAILURES_UNTIL_PROTECTED:
                actions.append(_protect_until_trial(cluster, pool, trial=1, failures=failures))
        elif current.until <= cluster.snapshot.now:
            # The trial launch has failed. A failure before `until` belongs to an earlier launch, which an earlier
            # daemon process may have counted already, so it does not extend the wait.
            actions.append(_protect_until_trial(cluster, pool, trial=current.trial + 1, failures=failures))
    return tuple(actions)


def _protect_until_trial(cluster: ClusterState, pool: NodePool, trial: int, failures: int) -> SetProtectedMode:
    """Return the action that stops the pool's launches until its trial launch number ``trial`` is due."""
    until = cluster.snapshot.now + backoffs.exponential_delay(_FIRST_TRIAL_DELAY, _MAX_TRIAL_DELAY, trial)
    # The count of failures is lost when the daemon restarts, but the trial's number implies a minimum.
    total_failures = max(failures, JOIN_FAILURES_UNTIL_PROTECTED + trial - 1)
    message = (
        f"{total_failures} nodes of NodePool {pool.name} in a row have failed to join, so Joinery launches only one "
        f"trial node at a time; the next trial launch is at {until:%H:%M:%S} UTC; to see why they failed: `joinery "
        f"logs INSTANCE`; to end the wait: `joinery resume {shell_quote(pool.name)}`"
    )
    return SetProtectedMode(
        reason=Reason("ProtectedMode", message),
        pool=object_ref(pool.meta),
        until=until,
        trial=trial,
        annotation=msgspec.json.encode(_new_protection(cluster, pool, until, trial)).decode(),
    )
