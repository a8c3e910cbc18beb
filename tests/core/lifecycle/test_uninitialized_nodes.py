"""A node that is not ready while its NodeClaim is not initialized: it may be old, or have data."""

import pytest

from agent.core.decide import decide
from agent.model import actions as a
from agent.model import names
from agent.model.kubernetes import Taint
from agent.model.scheduling_constraints import Requirement
from tests.build import conditions
from tests.core.disruption.methods.repair_helpers import reporting
from tests.core.disruption.rules_disruption_helpers import OLD, guard, own, running, world
from tests.core.disruption.stuck_nodes_helpers import with_local_volume

REGISTERED = {"conditions": conditions("Launched", "Registered", at=OLD)}
SILENT = REGISTERED | reporting("Ready", "Unknown", minutes=60)


def steps(plan):
    return [type(action) for action in plan.actions if isinstance(action, (a.DeleteClaim, a.InitializeNode))]


def with_pinned_pod():
    one = own(1, **SILENT)
    return world(own(1, running("files", node_selector={names.HOSTNAME: one.node.name}), **SILENT))


def with_longhorn(**fields):
    one = own(1, **fields)
    return world(one, pdbs=(guard(selector=(Requirement("longhorn.io/node", "In", (one.node.name,)),)),))


def with_volume(**fields):
    there = with_local_volume(1, **SILENT, **fields)
    return world(there.pop("node"), **there)


@pytest.mark.parametrize(
    "there",
    [
        pytest.param(with_volume(), id="a local volume"),
        pytest.param(with_pinned_pod(), id="a pinned pod"),
        pytest.param(with_longhorn(**SILENT), id="Longhorn's budget"),
        pytest.param(with_longhorn(**REGISTERED, taints=(Taint(names.UNREGISTERED_TAINT, "NoExecute"),)), id="tainted"),
    ],
)
def test_uninitialized_node_with_data_is_not_deleted_and_causes_a_warning(there):
    plan = decide(there)
    assert steps(plan) == []
    assert [notice.reason.code for notice in plan.notices if notice.kind == "Node"] == ["NodeKept"]


def test_the_warning_names_what_is_wrong_with_the_node():
    [warning] = (notice.reason for notice in decide(with_volume()).notices if notice.kind == "Node")
    assert "counts as failed because after 30 minutes it is not ready. Fix its instance" in warning.message


def test_disposable_volume_does_not_block_deleting_an_uninitialized_node():
    assert steps(decide(with_volume(is_disposable=True))) == [a.DeleteClaim]


@pytest.mark.parametrize(
    ("is_rebuilt", "was_initialized", "step"),
    [(True, True, a.InitializeNode), (True, False, a.DeleteClaim), (False, True, a.DeleteClaim)],
)
def test_rebuilt_nodeclaim_of_a_once_initialized_node_is_initialized_and_left_to_repair(
    is_rebuilt, was_initialized, step
):
    annotations = {names.ADOPTED_INSTANCE: own(1).machine.id} if is_rebuilt else {}
    labels = {names.INITIALIZED: "true"} if was_initialized else {}
    assert steps(decide(world(own(1, labels=labels, annotations=annotations, **SILENT)))) == [step]
