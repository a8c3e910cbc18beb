"""Nodes that provide headroom drift and expire like any other, and never count as empty."""

from typing import Any

import pytest

from agent.core.decide import decide
from agent.core.explanations.nodes import explain_node
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.capacity_buffers import CapacityBuffer
from agent.model.kubernetes import Headroom
from tests.build import amounts, meta, pod, pool
from tests.core.disruption.rules_disruption_helpers import going, own, world

KEEPERS: list[dict[str, Any]] = [
    {"pools": (pool(headroom=(Headroom(2, amounts("500m", "1Gi")),)),)},
    {"buffers": (CapacityBuffer(meta("spare", namespace="default"), pod=pod(cpu="500m"), replicas=2),)},
]
OUTDATED: dict[str, dict[str, Any]] = {
    "Drifted": {"annotations": {names.NODEPOOL_HASH: "0", names.NODEPOOL_HASH_VERSION: "v"}},
    "Expired": {"expire_after_seconds": 45},
}


@pytest.mark.parametrize("keeper", KEEPERS)
@pytest.mark.parametrize("reason", OUTDATED)
def test_outdated_node_with_headroom_is_removed_after_its_replacement_is_ready(
    keeper: dict[str, Any], reason: str
) -> None:
    plan = decide(world(own(1, **OUTDATED[reason]), **keeper))
    (launch,) = plan.launches
    (action,) = (a for a in plan.actions if isinstance(a, DisruptNode))
    assert (action.reason.code, action.waits_for, len(launch.pods)) == (reason, (launch.draft.name,), 2)
    assert not going(decide(world(own(1, **OUTDATED[reason]), provision=False, **keeper)))


@pytest.mark.parametrize("keeper", KEEPERS)
def test_a_node_with_headroom_is_not_empty_and_explain_says_why(keeper: dict[str, Any]) -> None:
    asked = world(own(1), **keeper)
    plan = decide(asked)
    found = explain_node(asked, plan, "workers-1")
    assert not going(plan)
    assert found is not None
    assert "it reserves capacity for" in next(cause.message for cause in found.causes if cause.reason == "Empty")
