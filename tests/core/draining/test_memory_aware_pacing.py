"""A drain evicts pods that use more memory than they request a few at a time."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import EvictPod
from agent.model.kubernetes import DISRUPTED
from tests.build import NOW, conditions
from tests.core.disruption.rules_disruption_helpers import OLD, READY, own, world
from tests.core.memory_usage.used_memory_helpers import replica, using

MINUTE = timedelta(minutes=1)
EXCLUDED = {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}
APPS = "abcd"


def evictions(*, began=NOW, opened=OLD, **fields):
    """Return how many of four pods leave at once. Each of two destinations has room for two."""
    old = own(
        1, *(replica(f"{app}-v1-0") for app in APPS), kind="t3.xlarge", taints=(DISRUPTED,), labels=EXCLUDED, **fields
    )
    old = old._replace(
        claim=replace(
            old.claim, meta=replace(old.claim.meta, deleted_at=began, finalizers=(names.TERMINATION_FINALIZER,))
        )
    )
    new = own(2), own(3, conditions=conditions(*READY, at=opened))
    plan = decide(world(old, *new, used_memory=using(**{f"{app}_v1_0": 2500 for app in APPS})))
    assert not plan.internal_errors
    return sum(isinstance(action, EvictPod) for action in plan.actions)


@pytest.mark.parametrize(("minutes", "at_once"), [(0, 2), (9, 2), (10, 4)])
def test_eviction_pacing_stops_after_ten_minutes(minutes, at_once):
    assert evictions(began=NOW - minutes * MINUTE) == at_once


@pytest.mark.parametrize(("minutes", "at_once"), [(1, 2), (9, 2), (10, 4)])
def test_pacing_timeout_starts_when_a_late_target_node_becomes_schedulable(minutes, at_once):
    assert evictions(began=NOW - 30 * MINUTE, opened=NOW - minutes * MINUTE) == at_once


def test_evictions_are_not_paced_after_a_spot_notice():
    deadline = {names.TERMINATION_TIMESTAMP: (NOW + 2 * MINUTE).isoformat()}
    assert evictions(interruption=NOW, annotations=deadline) == 4
