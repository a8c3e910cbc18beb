"""A running gang is restarted once for all of its nodes, or not at all."""

from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from agent import wire
from agent.core.decide import decide
from agent.core.explanations.nodes import explain_node
from agent.core.state.cluster import ClusterState
from agent.core.verification import PlanInvalid
from agent.core.verification.gangs import check_gangs_not_split
from agent.model import names
from agent.model.actions import DisruptNode, UndisruptNode
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import DISRUPTED, Condition, DisruptionBudget, Pod
from agent.model.plan import Plan
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import ANY, Own, going, kept, own, running, small, world
from tests.core.disruption.terminate_first_helpers import REASONS, first, static

DRIFTED = {names.NODEPOOL_HASH: "0", names.NODEPOOL_HASH_VERSION: "v"}
HOURS = 3600
"""Nodes made by ``own`` are nine hours old."""


def worker(number: int, gang: str = "train", **fields: Any) -> Pod:
    """Return a pod that needs a node to itself."""
    return running(f"{gang}-{number}", cpu="3", gang=gang, **fields)


def workers(count: int, **fields: Any) -> list[Own]:
    return [own(number, worker(number), kind="t3.xlarge", **fields) for number in range(1, count + 1)]


def disruptions(plan: Plan) -> list[DisruptNode]:
    return [action for action in plan.actions if isinstance(action, DisruptNode)]


def with_budget(nodes: str) -> dict[str, Any]:
    return {"pools": (replace(ANY, budgets=(DisruptionBudget(nodes=nodes),)),)}


def test_gang_on_two_nodes_is_not_consolidated_and_explain_says_why() -> None:
    assert going(decide(world(own(1, small("a")), own(2, small("b")))))
    asked = world(own(1, small("a", gang="train")), own(2, small("b", gang="train")))
    plan = decide(asked)
    assert going(plan) == {}
    explained = explain_node(asked, plan, "workers-1")
    assert explained is not None
    assert explained.message == (
        "not consolidated: pod default/a belongs to gang default/train (pods that are scheduled all or nothing), "
        "which runs on 2 nodes; moving the pod would restart the whole gang"
    )


def test_gang_on_a_single_node_is_consolidated() -> None:
    assert going(decide(world(own(1, small("a", gang="g"), small("b", gang="g"), kind="t3.xlarge")))) != {}


def test_other_pods_are_consolidated_onto_the_nodes_of_a_gang() -> None:
    nodes = own(1, small("a", gang="train")), own(2, small("b", gang="train")), own(3, small("web"))
    assert going(decide(world(*nodes))) == {"workers-3": "Underutilized"}


def test_a_group_whose_pods_start_one_by_one_is_consolidated() -> None:
    nodes = own(1, small("a", gang="web")), own(2, small("b", gang="web"))
    assert going(decide(world(*nodes, min_counts={"default/web": 1}))) != {}


def test_the_pods_of_a_provisioning_request_are_a_gang() -> None:
    annotations = '{"autoscaling.x-k8s.io/consume-provisioning-request": "train-1"}'
    assert wire.pod(f'{{"metadata": {{"name": "p", "annotations": {annotations}}}}}'.encode()).gang == "train-1"


def test_plan_check_rejects_disrupting_only_some_nodes_of_a_gang() -> None:
    nodes = workers(3)
    cluster = ClusterState.of(world(*nodes))
    check_gangs_not_split(cluster, {one.node.name for one in nodes})
    with pytest.raises(PlanInvalid, match="would remove 1 of the 3 nodes of pod group default/train"):
        check_gangs_not_split(cluster, {nodes[0].node.name})


@pytest.mark.parametrize("cause", [{"annotations": DRIFTED}, {"expire_after_seconds": 8 * HOURS}])
def test_gang_nodes_are_disrupted_together_and_each_waits_for_all_replacements(cause: dict[str, Any]) -> None:
    plan = decide(world(*workers(3, **cause)))
    replacements = tuple(sorted(launch.draft.name for launch in plan.launches))
    assert len(replacements) == 3
    assert [action.waits_for for action in disruptions(plan)] == [replacements] * 3


@pytest.mark.parametrize("cause", [{"annotations": DRIFTED}, {"expire_after_seconds": 8 * HOURS}])
def test_no_gang_node_is_disrupted_if_only_some_can_be_replaced(cause: dict[str, Any]) -> None:
    plan = decide(world(*workers(3, **cause), settings=DecisionSettings(max_nodes=5)))
    assert (going(plan), plan.launches) == ({}, ())
    assert (
        "the 3 nodes of gang default/train (pods that must run together) are only removed together. "
        "One of them is blocked: its pod" in kept(plan)
    )


def test_disruption_budget_too_small_for_a_gang_blocks_it_but_not_other_nodes() -> None:
    web = own(9, small("web"), annotations=DRIFTED)
    plan = decide(world(*workers(3, annotations=DRIFTED), web, **with_budget("2")))
    assert going(plan) == {"workers-9": "Drifted"}
    assert (
        "are only removed together. One of them is blocked: "
        "a disruption budget of NodePool workers (nodes: 2) allows 2 nodes at a time" in kept(plan)
    )


def test_do_not_disrupt_pod_blocks_all_drifted_nodes_of_its_gang() -> None:
    pinned = worker(3, meta=meta("train-3", namespace="default", annotations={names.DO_NOT_DISRUPT: "true"}))
    plan = decide(world(*workers(2, annotations=DRIFTED), own(3, pinned, kind="t3.xlarge", annotations=DRIFTED)))
    assert going(plan) == {}
    assert sum("pod default/train-3 is annotated" in b.message for b in plan.blocked if b.reason == "Drifted") == 3


def test_gang_is_not_disrupted_while_an_action_runs_on_one_of_its_nodes() -> None:
    plan = decide(world(*workers(3, annotations=DRIFTED), busy=("workers-3",)))
    assert going(plan) == {}
    assert "gang default/train also runs on node" in kept(plan)


def test_gang_nodes_that_have_not_drifted_are_not_disrupted() -> None:
    plan = decide(world(*workers(2, annotations=DRIFTED), own(3, worker(3), kind="t3.xlarge")))
    assert going(plan) == {"workers-1": "Drifted", "workers-2": "Drifted"}


def test_two_gangs_that_share_a_node_are_disrupted_together() -> None:
    pods = [small("a-1", gang="a")], [small("b-1", gang="b")], [small("a-2", gang="a"), small("b-2", gang="b")]
    nodes = [own(number, *on, annotations=DRIFTED) for number, on in enumerate(pods, 1)]
    assert going(decide(world(*nodes, **with_budget("2")))) == {}
    assert len(going(decide(world(*nodes, **with_budget("3"))))) == 3


def test_gang_nodes_that_expire_within_an_hour_are_disrupted_with_the_expired_one() -> None:
    lifetimes = (9 * HOURS, 9 * HOURS + 600, 11 * HOURS)
    nodes = [own(n, worker(n), kind="t3.xlarge", expire_after_seconds=life) for n, life in enumerate(lifetimes, 1)]
    web = own(9, running("web", cpu="3"), kind="t3.xlarge", expire_after_seconds=9 * HOURS + 600)
    assert going(decide(world(*nodes, web))) == {"workers-1": "Expired", "workers-2": "Expired"}
    assert going(decide(world(*nodes[1:], web))) == {}


def test_interruption_disrupts_only_the_affected_node_of_a_gang() -> None:
    noticed = own(3, worker(3), kind="t3.xlarge", interruption=NOW)
    plan = decide(world(*workers(2), noticed))
    assert (going(plan), len(plan.launches)) == ({"workers-3": "Interrupted"}, 1)


def half_replaced(asked: Snapshot, plan: Plan) -> Snapshot:
    """Return the cluster in which the plan's nodes are marked, and EC2 had no instance for the last replacement."""
    waits = '["' + '","'.join(disruptions(plan)[0].waits_for) + '"]'
    marked = Condition("DisruptionReason", "True", "Drifted", "", asked.now)
    claims = tuple(
        replace(
            claim,
            meta=replace(claim.meta, annotations=claim.meta.annotations | {names.REPLACED_BY: waits}),
            conditions=(*claim.conditions, marked),
        )
        for claim in asked.claims
    )
    bought = tuple(launch.draft.to_nodeclaim(asked.now) for launch in plan.launches[:-1])
    return replace(asked, claims=claims + bought, nodes=tuple(replace(n, taints=(DISRUPTED,)) for n in asked.nodes))


def test_incomplete_gang_replacements_are_removed_and_the_back_off_grows() -> None:
    asked = world(*workers(3, annotations=DRIFTED))
    for minutes in (10, 20):
        failed = half_replaced(asked, decide(asked))
        plan = decide(failed)
        assert sum(isinstance(action, UndisruptNode) for action in plan.actions) == 3
        asked = replace(asked, configmap=StateConfigMap(stored=plan.stored))
        plan = decide(replace(asked, claims=(*asked.claims, *failed.claims[3:])))
        assert going(plan) == {claim.name: "GangIncomplete" for claim in failed.claims[3:]}
        plan = decide(replace(asked, now=asked.now + timedelta(minutes=minutes, seconds=-1)))
        assert (going(plan), plan.launches) == ({}, ())
        assert "only some of the replacements for the nodes of gang default/train (pods that must run" in kept(plan)
        asked = replace(asked, now=asked.now + timedelta(minutes=minutes))


@pytest.mark.parametrize(("reason", "goes"), [("Drifted", False), ("Expired", False), ("Unhealthy", True)])
def test_gang_node_is_removed_before_its_replacement_only_if_unhealthy(reason: str, goes: bool) -> None:
    nodes = own(1, small("a", gang="train"), **REASONS[reason]), own(2, small("b", gang="train"))
    assert first(static(*nodes)) == ([reason] if goes else [])
