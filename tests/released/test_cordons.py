"""Nodes that an earlier release cordoned remain cordoned after an upgrade, until the reason is gone."""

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


def test_node_cordoned_for_a_drain_is_uncordoned_once_nothing_drains_it():
    saved = snapshot_file.decode((SAVED.with_name("9a71c851") / "snapshot.json").read_bytes())
    [cordoned] = (node for node in saved.nodes if node.unschedulable)
    assert cordoned.meta.annotations[names.CORDON_REASON] == "drain"
    assert cordons(saved) == []

    claims = tuple(replace(claim, meta=replace(claim.meta, deleted_at=None)) for claim in saved.claims)
    [uncordon] = cordons(replace(saved, claims=claims))
    assert (uncordon.node.name, uncordon.is_cordoned) == (cordoned.name, False)
    assert uncordon.annotations[names.CORDON_REASON] is None
