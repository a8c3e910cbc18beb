"""A scheduled disruption budget of zero nodes (a freeze) blocks the removal of drifted nodes during its window."""

from datetime import timedelta

import pytest

from agent.model import names
from agent.model.kubernetes import DisruptionBudget
from tests.build import NOW, pool
from tests.core.disruption.rules_disruption_helpers import HASHED, OPEN, gone, own, small

DRIFTED = own(1, small("a"), annotations=HASHED | {names.NODEPOOL_HASH: "0"})


def gone_with_freeze(began_minutes_ago, **fields):
    start = NOW - timedelta(minutes=began_minutes_ago)
    freeze = DisruptionBudget(nodes="0", schedule=f"{start.minute} {start.hour} * * *", duration_seconds=3600, **fields)
    return gone(DRIFTED, pools=(pool(budgets=(*OPEN, freeze)),))


@pytest.mark.parametrize("began_minutes_ago", [0, 59])
def test_drifted_node_is_not_removed_during_a_freeze(began_minutes_ago):
    assert gone_with_freeze(began_minutes_ago) == {}


@pytest.mark.parametrize("began_minutes_ago", [-1, 61])
def test_drifted_node_is_removed_before_and_after_a_freeze(began_minutes_ago):
    assert gone_with_freeze(began_minutes_ago) == {"workers-1": "Drifted"}


def test_freeze_applies_only_to_the_reasons_that_it_lists():
    assert gone_with_freeze(30, reasons=("Drifted",)) == {}
    assert gone_with_freeze(30, reasons=("Empty", "Underutilized")) == {"workers-1": "Drifted"}
