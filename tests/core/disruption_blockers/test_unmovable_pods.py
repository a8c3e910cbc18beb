"""Warnings and advice for pods that can run only on a node that is about to be removed."""

import msgspec

from agent.core.decide import decide
from agent.core.explanations.nodes import explain_node
from agent.model import names
from agent.snapshot.server_defaults import decode_node_with_taints
from tests.build import NOW
from tests.core.disruption.rules_disruption_helpers import own, running, world
from tests.core.disruption.stuck_nodes_helpers import HOUR, with_local_volume


def test_explain_gives_advice_for_a_pod_without_a_target_node() -> None:
    there = with_local_volume(1, is_disposable=True, expire_after_seconds=HOUR)
    asked = world(there.pop("node"), **there)
    found = explain_node(asked, decide(asked), "workers-1")
    assert found is not None
    assert "what would help pod default/es-0: copy the volume's data first" in found.message


def test_notice_comes_a_day_before_a_node_expires_with_a_pod_without_a_controller() -> None:
    """Of a fleet that is nine hours old."""
    for hours, told_of in ((8, False), (10, True), (34, False)):
        by_hand = own(1, running("job", owner_kind=""), expire_after_seconds=hours * HOUR)
        found = [n.reason.message for n in decide(world(by_hand)).notices if n.reason.code == "ExpiresSoon"]
        said = "expires at 2026-11-25 13:00 UTC, and its pod default/job would be lost with the node"
        assert [said in message for message in found] == ([True] if told_of else [])


def test_not_ready_node_read_from_a_file_gets_the_matching_taint() -> None:
    """Where the file lacks the taint that a cluster gives it; without conditions nobody has said that it is not."""
    for status, taints in (("True", []), ("False", ["not-ready"]), ("Unknown", ["unreachable"]), (None, [])):
        said = [{"type": "Ready", "status": status, "lastTransitionTime": "2026-12-20T08:00:00Z"}] if status else []
        raw = msgspec.json.encode({"metadata": {"name": "base"}, "status": {"conditions": said}})
        assert [t.key.partition("/")[2] for t in decode_node_with_taints(raw).taints] == taints


def test_pending_pod_whose_volume_is_on_a_terminating_node_gets_that_reason() -> None:
    """Its node has been drained; nobody can buy it another one."""
    there = with_local_volume(1)
    node = there.pop("node")
    leaving = msgspec.structs.replace(node.claim, meta=msgspec.structs.replace(node.claim.meta, deleted_at=NOW))
    waiting = tuple(msgspec.structs.replace(p, node_name=None, phase="Pending", unschedulable=True) for p in node.pods)
    plan = decide(world(node._replace(claim=leaving, pods=waiting), **there))
    ((pool, reason),) = plan.scheduling_failures[0].reasons
    assert pool == ""
    assert f"its volume (PersistentVolumeClaim data) is on node {node.node.name}, which is being removed" in str(reason)
    assert "kubectl delete pvc -n default data" in str(reason)


def test_reason_names_the_volume_if_the_pod_also_selects_the_terminating_node() -> None:
    there = with_local_volume(1)
    node = there.pop("node")
    leaving = msgspec.structs.replace(node.claim, meta=msgspec.structs.replace(node.claim.meta, deleted_at=NOW))
    pending = {"node_name": None, "phase": "Pending", "unschedulable": True}
    selector = {names.HOSTNAME: node.node.name}
    waiting = tuple(msgspec.structs.replace(p, node_selector=selector, **pending) for p in node.pods)
    plan = decide(world(node._replace(claim=leaving, pods=waiting), **there))
    ((_, reason),) = plan.scheduling_failures[0].reasons
    assert reason.message.startswith("its volume")
