"""Drift drains no node with pods while its pool's class cannot launch nodes."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import UndisruptNode
from agent.model.kubernetes import Condition, Taint
from tests.build import NOW, node_class
from tests.core.disruption.rules_disruption_helpers import HASHED, going, gone, kept, own, small, world

OUTDATED = HASHED | {names.NODEPOOL_HASH: "0"}
NOT_READY = Condition("Ready", "False", "InstanceProfileNotFound", "there is no such profile")


@pytest.mark.parametrize(
    ("fields", "state"),
    [
        ({"classes": (), "instance_types": {}}, "does not exist"),
        ({"classes": (node_class(resolving=True),)}, "is still being resolved"),
        ({"classes": (node_class(conditions=(NOT_READY,)),)}, "is not ready"),
    ],
    ids=["missing", "resolving", "not ready"],
)
def test_unready_nodeclass_blocks_drift_even_if_the_pods_fit_on_another_node(fields, state):
    nodes = (own(1, small("a"), annotations=OUTDATED), own(2, small("b")))
    assert gone(*nodes, consolidate=False) == {"workers-1": "Drifted"}
    plan = decide(world(*nodes, consolidate=False, **fields))
    assert going(plan) == {}
    assert f"EC2NodeClass default {state}" in kept(plan)


def test_empty_and_interrupted_nodes_are_still_removed():
    fields = {"classes": (node_class(conditions=(NOT_READY,)),)}
    assert gone(own(1, annotations=OUTDATED), **fields) == {"workers-1": "Drifted"}
    interrupted = own(1, small("a"), annotations=OUTDATED, interruption=NOW)
    assert gone(interrupted, **fields) == {"workers-1": "Interrupted"}


@pytest.mark.parametrize(("minutes", "is_cancelled"), [(2, False), (11, True)])
def test_node_with_a_ready_replacement_waits_a_limited_time_for_its_nodeclass(minutes, is_cancelled):
    annotations = OUTDATED | {names.REPLACED_BY: '["workers-2"]'}
    old = own(1, small("a"), annotations=annotations, taints=(Taint(names.DISRUPTED_TAINT, "NoSchedule"),))
    disrupted = Condition("DisruptionReason", "True", "Drifted", "", NOW - timedelta(minutes=minutes))
    old = old._replace(claim=replace(old.claim, conditions=(*old.claim.conditions, disrupted)))
    assert gone(old, own(2)) == {"workers-1": "Drifted"}

    plan = decide(world(old, own(2), classes=(node_class(resolving=True),)))
    assert "workers-1" not in going(plan)
    assert any(isinstance(action, UndisruptNode) for action in plan.actions) == is_cancelled
