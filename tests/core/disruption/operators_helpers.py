"""Helpers that test_operators.py shares with other tests."""

from datetime import timedelta

from agent.core.draining.workloads.moves import MAX_JOB_BACKOFF
from agent.model.inputs.stored_state import MovePeriod, ReplicasBeforeDrain, StateConfigMap, StoredState
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import OLD, small


def instance(name, role="replica", owner="pg", **of_meta):
    about = meta(name, namespace="default", labels={"role": role}, created_at=OLD, **of_meta)
    return small(name, meta=about, owner_kind="Cluster", owner_uid=owner, ready_since=OLD)


def after_move(replicas, seconds_ago=5):
    """Return the stored state after the last of the database's pods has left a node."""
    left = NOW - timedelta(seconds=seconds_ago)
    period = (left - timedelta(minutes=1), left + MAX_JOB_BACKOFF)
    return StateConfigMap(
        stored=StoredState(
            recent_moves={"pg": MovePeriod(*period)},
            replicas_before_drain={"pg": ReplicasBeforeDrain(replicas, is_operator=True)},
        )
    )
