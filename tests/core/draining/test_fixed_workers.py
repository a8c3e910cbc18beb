"""The Node of a drained fixed worker is deleted only once the instance recorded at the drain is terminated."""

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import DeleteNode, RelabelNode
from agent.model.inputs.snapshot import FixedInstance
from agent.model.kubernetes import Node
from tests.build import NOW, ZONE_A, meta, snapshot

CORDONED = {names.CORDONED_AT: NOW.isoformat()}


def worker(label=names.REPLACE_DRAINED, recorded="i-1", **fields):
    annotations = CORDONED | ({names.DRAINED_INSTANCE: recorded} if recorded else {})
    about = meta("old", labels={names.REPLACE_LABEL: label}, annotations=annotations)
    return replace(Node(about, unschedulable=True), **fields)


def actions(kind, node, **fields):
    return [action for action in decide(snapshot(nodes=(node,), **fields)).actions if isinstance(action, kind)]


@pytest.mark.parametrize(
    ("found", "recorded"), [({"old": FixedInstance("i-2", "t3.small", ZONE_A)}, "i-2"), ({}, None)]
)
def test_labeling_a_node_as_drained_records_its_current_instance_and_no_earlier_one(found, recorded):
    [write] = actions(RelabelNode, worker("", ready="True"), fixed_instances=found)
    assert (write.labels[names.REPLACE_LABEL], write.annotations[names.DRAINED_INSTANCE]) == (
        names.REPLACE_DRAINED,
        recorded,
    )


@pytest.mark.parametrize(
    ("node", "terminated", "is_deleted"),
    [
        pytest.param(worker(), ("i-1",), True, id="terminated"),
        pytest.param(worker(), (), False, id="stopped or unknown"),
        pytest.param(worker(), ("i-2",), False, id="another instance"),
        pytest.param(worker(ready="True"), ("i-1",), False, id="its kubelet reports"),
        pytest.param(worker(unschedulable=False), ("i-1",), False, id="uncordoned"),
        pytest.param(worker(""), ("i-1",), False, id="not drained"),
        pytest.param(worker(recorded="", provider_id="aws:///a/i-1"), ("i-1",), False, id="not recorded"),
    ],
)
def test_node_is_deleted_only_when_the_recorded_instance_is_terminated(node, terminated, is_deleted):
    assert bool(actions(DeleteNode, node, terminated_workers=terminated)) == is_deleted
