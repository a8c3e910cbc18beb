"""`joinery explain node` says why a node is or is not removed, from the same decision that the daemon executes."""

import json
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.core.explanations.nodes import NodeExplanation, explain_node
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Condition, DisruptionBudget
from agent.report.plans.explain import node_json, node_text
from tests.build import NOW, conditions, machine, meta, node, pod, pool
from tests.core.disruption.rules_disruption_helpers import ANY, OPEN, going, guard, own, running, small, world


def explained(seen: Snapshot, name: str = "workers-1") -> NodeExplanation:
    """The answer, which never says of a node that it goes unless the plan lets it go."""
    plan = decide(seen)
    found = explain_node(seen, plan, name)
    assert found is not None
    assert (found.state == "Goes") == (found.claim in going(plan))
    assert {(c.reason, c.message) for c in found.causes if c.applies} >= {
        (b.reason, b.message) for b in plan.blocked if b.node == found.node and found.causes
    }
    return found


def causes(found: NodeExplanation) -> dict[str, tuple[bool, str]]:
    return {cause.reason: (cause.applies, cause.message) for cause in found.causes}


def test_blocking_pdb_is_named_with_the_pod_that_it_protects() -> None:
    found = explained(world(own(1, small("a")), own(2, small("b")), pdbs=(guard(),)))
    applies, message = causes(found)["Underutilized"]
    assert applies
    assert message == "PodDisruptionBudget default/web does not allow pod default/a to be evicted"
    assert (found.state, found.message) == ("Stays", f"not consolidated: {message}")


def test_blocking_scheduled_budget_is_named_with_its_node_count() -> None:
    closed = msgspec.structs.replace(ANY, budgets=(DisruptionBudget("0", "0 9 * * *", 8 * 3600),))
    found = explained(world(own(1), pools=(closed,)))
    assert "nodes: 0" in causes(found)["Empty"][1]


def test_savings_too_small_for_consolidation_are_shown_in_dollars() -> None:
    found = explained(world(own(1, running("a", cpu="1900m", memory="3Gi"), kind="t3.medium")))
    assert causes(found)["Underutilized"][1].startswith("it costs $0.0520/h, the other nodes lack free capacity")
    text = node_text(found)
    assert text.startswith(f"node {found.node} is not removed: not consolidated: it costs $0.0520/h")
    assert "  on-demand t3.medium ap-northeast-2a, NodePool workers, $0.0520/h, 1 pod to reschedule\n" in text
    assert "  x Empty: no, default/a would need another node\n" in text
    assert "  x Drifted: no, it matches its NodePool and EC2NodeClass\n" in text


def test_reasons_that_do_not_apply_say_why() -> None:
    found = explained(world(own(1, small("a"), expire_after_seconds=10 * 3600), pools=(pool(budgets=OPEN),)))
    assert found.message == "there is no reason to disrupt it"
    assert causes(found)["Underutilized"] == (False, "consolidationPolicy is WhenEmpty")
    assert causes(found)["Expired"] == (False, "not before 2026-11-25 13:00 UTC")


def test_node_being_disrupted_says_so_and_the_next_nodes_wait_for_it() -> None:
    there = world(own(1), own(2, small("a")), own(3, small("b")))
    found = explained(there)
    assert found.state == "Goes"
    assert found.message.startswith(f"node {found.node} has been empty for ")
    waiting = explained(there, "workers-2")
    assert causes(waiting)["Underutilized"] == (
        True,
        "another node is being removed first (Empty); it is checked again after that",
    )


@pytest.mark.parametrize(
    ("changed", "state", "message"),
    [
        ({"of": {"conditions": conditions("Launched", at=NOW)}}, "Starting", "it is not in use yet"),
        (
            {"pools": ()},
            "Stays",
            (
                "its NodePool workers no longer exists, so Joinery never replaces or consolidates the node; "
                "to remove the node, delete its NodeClaim"
            ),
        ),
        ({"pools": (pool(faults=("spec.x: wrong",)),)}, "Stays", "NodePool workers cannot be used: spec.x: wrong"),
        ({"configmap": StateConfigMap(paused=True)}, "Stays", "Joinery is paused; to continue: `joinery resume`"),
        ({"pods": (pod("new", cpu="100m"),)}, "Stays", "default/new needs it"),
        (
            {"pods": (pod("new", nominated_node="i-00000000000000001"),)},
            "Stays",
            "a pod is about to be scheduled on it",
        ),
    ],
)
def test_node_that_is_not_a_disruption_candidate_says_why(changed: dict[str, Any], state: str, message: str) -> None:
    found = explained(world(own(1, **changed.pop("of", {})), **changed))
    assert (found.state, found.message) == (state, message)


def test_disruption_blocked_by_a_pause_is_explained_from_the_nodepool_condition() -> None:
    halted = pool(budgets=OPEN, conditions=(Condition("Ready", "False", "Paused", "", NOW),))
    seen = world(own(1), pools=(halted,))
    found = explain_node(seen, decide(seen), "workers-1")
    assert found is not None
    assert (found.state, found.message[:17]) == ("Stays", "Joinery is paused")
    assert f"After that, it is removed: node {found.node} has been empty for " in found.message


def test_terminating_node_says_since_when_and_why() -> None:
    leaving = meta("workers-1", deleted_at=NOW - timedelta(minutes=2), finalizers=(names.TERMINATION_FINALIZER,))
    first = own(1, small("a"))
    seen = world(first._replace(claim=msgspec.structs.replace(first.claim, meta=leaving)))
    assert explained(seen).message.startswith("since 11:58:00 UTC")


def test_a_node_that_joinery_did_not_launch_is_left_alone() -> None:
    fixed = node(machine(9), meta=meta("database"))
    found = explained(msgspec.structs.replace(world(own(1)), nodes=(own(1).node, fixed)), "database")
    assert node_text(found).startswith("node database is not removed: Joinery did not launch it")


def test_json_output_contains_the_same_explanation() -> None:
    body = json.loads(node_json(explained(world(own(1, small("a")), own(2, small("b")), pdbs=(guard(),)))))
    assert (body["kind"], body["state"], body["nodeClaim"], body["price"]) == (
        "Explanation",
        "Stays",
        "workers-1",
        0.104,
    )
    assert body["reasons"][0]["blocker"] == "PodDisruptionBudget default/web"
    assert explain_node(world(), decide(world()), "nobody") is None
