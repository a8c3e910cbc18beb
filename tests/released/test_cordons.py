"""Nodes that release 0.12.0 had closed when it was upgraded stay closed, and open once their reason is gone."""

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


def test_a_node_that_fails_the_test_of_its_network_stays_closed():
    assert cordons(snapshot_file.decode((SAVED / "snapshot.json").read_bytes())) == []


def test_a_worker_that_is_closed_for_a_return_opens_when_that_is_over():
    saved = snapshot_file.decode((SAVED / "snapshot-return.json").read_bytes())
    [closed] = (node for node in saved.nodes if node.unschedulable)
    assert cordons(saved) == []
    [opening] = cordons(replace(saved, now=saved.now + timedelta(hours=1)))
    assert (opening.node.name, opening.is_cordoned) == (closed.name, False)
    assert opening.annotations[names.LEGACY_CORDONED_FOR_RETURN] is None
