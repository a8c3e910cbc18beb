"""Nodes that 0.12.0 cordoned remain cordoned after an upgrade, and are uncordoned once the reason is gone."""

from datetime import timedelta
from pathlib import Path

from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import CordonNode
from agent.report.plans import snapshot_file

SAVED = Path(__file__).parent / "b58ee012"


def cordons(snapshot):
    return [action for action in decide(snapshot).actions if isinstance(action, CordonNode)]


def test_node_that_fails_its_network_test_remains_cordoned():
    assert cordons(snapshot_file.decode((SAVED / "snapshot.json").read_bytes())) == []


def test_worker_cordoned_for_a_returning_pod_is_uncordoned_afterwards():
    saved = snapshot_file.decode((SAVED / "snapshot-return.json").read_bytes())
    [closed] = (node for node in saved.nodes if node.unschedulable)
    assert cordons(saved) == []
    [opening] = cordons(replace(saved, now=saved.now + timedelta(hours=1)))
    assert (opening.node.name, opening.is_cordoned) == (closed.name, False)
    assert opening.annotations[names.LEGACY_CORDONED_FOR_RETURN] is None
