"""The status document built from a snapshot and a plan: costs, nodes, pending pods and problems."""

from datetime import timedelta

import msgspec
import pytest

from agent.aws.price_table import PriceTable
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Condition
from agent.model.names import InstanceTypeName
from agent.report.costs import cost_text
from agent.report.costs.optimal_fleet_price import PackingComparison
from agent.report.status import status_text
from agent.report.status.document_builder import build_status_document
from agent.report.status.status_text import Screen
from agent.report.status_document import FleetNode, StatusDocument
from agent.report.status_problems import status_and_headline
from tests.build import NOW, claim, failed_claim, failed_instance, machine, meta, node, pod, pool, snapshot
from tests.core.disruption.rules_disruption_helpers import guard, own, running, small, world
from tests.report.fleets import drawn, joined


def by_name(fleet: StatusDocument) -> dict[str, FleetNode]:
    return {node.node_claim or node.name: node for node in fleet.nodes}


def test_each_node_has_a_phase_from_launch_on_and_a_draining_node_has_a_reason() -> None:
    _, _, fleet = drawn()
    nodes = by_name(fleet)
    assert {name: node.phase for name, node in nodes.items()} == {
        "workers-1": "Ready",
        "workers-2": "Draining",
        "workers-3": "Joining",
        "database": "Ready",
    }
    assert nodes["workers-2"].reason == "node i-2 has been empty for 31 s"
    assert nodes["workers-3"].name == "workers-3", "it has no node yet"
    assert nodes["workers-3"].since == NOW - timedelta(seconds=40)


def test_a_node_that_waits_for_its_replacement_is_not_draining() -> None:
    old = own(1, running("a", cpu="1900m", memory="3Gi"), annotations={names.NODEPOOL_HASH: "0"})
    why = Condition("DisruptionReason", "True", "Drifted", "its NodePool has changed", NOW)
    about = msgspec.structs.replace(old.claim.meta, annotations={names.REPLACED_BY: '["workers-7"]'})
    marked = msgspec.structs.replace(old.claim, meta=about, conditions=(*old.claim.conditions, why))
    new = claim("workers-7", instance=machine(7, claim="workers-7"))
    seen = world(old)
    seen = msgspec.structs.replace(
        seen, claims=(marked, new), instances=(*seen.instances, machine(7, claim="workers-7"))
    )
    node = by_name(drawn(seen)[2])[old.claim.name]
    assert node.phase == "Replacing"
    assert node.reason.startswith("is removed once workers-7 can run its pods: its NodePool has changed")


def test_launch_of_replacement_node_is_described_as_a_replacement() -> None:
    drifted = own(
        1,
        running("a", cpu="1900m", memory="3Gi"),
        annotations={names.NODEPOOL_HASH: "0", names.NODEPOOL_HASH_VERSION: "v"},
    )
    steps = drawn(world(drifted))[2].plan
    [launch] = [step.message for step in steps if step.action == "launch"]
    assert launch.startswith("replaces")


def test_nodeclaim_without_instance_is_launching_and_costs_nothing_yet() -> None:
    _, _, fleet = drawn(snapshot(claims=(claim(),)))
    assert [(n.phase, n.price_per_hour) for n in fleet.nodes] == [("Launching", 0.104)]
    assert fleet.money.per_hour == 0


def test_cost_covers_all_nodes_and_includes_spot_savings_and_idle_cost() -> None:
    _, _, fleet = drawn()
    money = fleet.money
    assert money.per_hour == pytest.approx(0.034 + 2 * 0.104 + 0.052)
    assert money.own_per_hour == pytest.approx(money.per_hour - 0.052)
    assert money.spot_saves_per_hour == pytest.approx(0.104 - 0.034)
    used = money.namespaces["default"]
    assert 0 < used < 0.034
    assert money.idle_per_hour == pytest.approx(money.per_hour - used)
    assert money.unpriced_nodes == 0


def test_type_that_no_nodeclass_offers_uses_list_price_or_counts_as_unpriced() -> None:
    fixed = machine(8, tags={names.TAG_CLUSTER: "team", names.TAG_ROLE: "base"})
    nodes = (node(fixed, taints=()), node(machine(9), meta=meta("strange"), provider_id=None, taints=()))
    seen, plan, without = drawn(snapshot(nodes=nodes, instances=(fixed,), instance_types={}))
    assert (without.money.per_hour, without.money.unpriced_nodes) == (0, 2)
    said = status_text.format_status(without, Screen())
    assert "not known, since no price was found for 2 nodes" in said
    assert "/month" not in said
    table = PriceTable(
        "ap-northeast-2", "2026-11", "a list", exact=True, on_demand={InstanceTypeName("t3.large"): 10**8}
    )
    listed = build_status_document(seen, plan, table).money
    assert (listed.per_hour, listed.unpriced_nodes, listed.estimated_nodes) == (0.1, 1, 0)
    other = build_status_document(seen, plan, msgspec.structs.replace(table, exact=False))
    assert "counting 1 node at prices of us-east-1" in status_text.format_status(other, Screen())


def test_a_pool_without_any_known_price_is_not_shown_as_free() -> None:
    strange = node(machine(9), meta=meta("strange"), provider_id=None, taints=())
    seen = world(own(1))
    _, _, fleet = drawn(msgspec.structs.replace(seen, nodes=(*seen.nodes, strange)))
    _, priced, unpriced, *_ = cost_text.format_current_cost(fleet, PackingComparison(0, 0, 0, 0, 0)).splitlines()
    assert priced.endswith("/month")
    assert unpriced.endswith("not known")


def test_pending_pod_has_a_message_with_its_new_node_or_why_it_gets_none() -> None:
    _, _, fleet = drawn(snapshot(pods=(pod("a"), pod("huge", cpu="64"))))
    told = {p.name: (p.state, p.message) for p in fleet.pending_pods}
    assert told["default/a"] == (
        "Launching",
        "gets a new node: on-demand t3.medium ap-northeast-2a of NodePool workers ($0.052/h), or one of 2 other types",
    )
    state, sentence = told["default/huge"]
    assert state == "Refused"
    assert "NodePool workers" in sentence
    assert status_and_headline(fleet) == (False, "Pod default/huge cannot get a node")


def test_a_paused_pool_says_why_it_launches_nothing_although_it_is_ready() -> None:
    ready = Condition("Ready", "True", "Paused", "Joinery is paused")
    _, _, fleet = drawn(snapshot(pools=(pool(conditions=(ready,)),), configmap=StateConfigMap(paused=True)))
    assert [shown.trouble for shown in fleet.pools] == ["Joinery is paused"]
    assert "NodeClassNotReady" not in {trouble.code for trouble in fleet.trouble}


def test_pending_pod_says_if_it_waits_for_batching_a_resume_or_ec2() -> None:
    batch = drawn(snapshot(pods=(pod(),), provision=False))[2].pending_pods[0]
    assert "for all of them together" in batch.message
    paused = drawn(snapshot(pods=(pod(),), configmap=StateConfigMap(paused=True)))[2]
    assert paused.paused
    assert "joinery resume" in paused.pending_pods[0].message
    assert "Paused" in status_and_headline(paused)[1]
    blind = drawn(snapshot(pods=(pod(),), instances=None))[2]
    assert "EC2 cannot be queried" in blind.pending_pods[0].message
    assert [t.code for t in blind.trouble] == ["Unreadable"]


def test_pool_shows_its_limits_and_allowed_disruptions() -> None:
    _, _, fleet = drawn()
    [workers] = fleet.pools
    assert (workers.ready, workers.coming, workers.going) == (1, 1, 1)
    [limit] = workers.limits
    assert (limit.resource, limit.used, limit.limit) == ("cpu", 4.0, 20.0)
    empty = next(d for d in workers.disruptions if d.reason == "Empty")
    assert empty.allowed == 0
    assert "budget" in empty.message


def test_failed_join_needs_attention_and_has_a_command_but_capacity_error_is_handled() -> None:
    memory = InProcessState(
        capacity_errors=(CapacityError("spot", NOW + timedelta(minutes=3), "t3.large", "a"),),
    )
    failed = failed_instance()
    _, _, fleet = drawn(
        snapshot(pods=(pod(),), claims=(failed_claim(failed),), instances=(failed,), in_process_state=memory)
    )
    told = {t.code: t.message for t in fleet.trouble}
    assert told["JoinFailed"].startswith(f"the last join of NodePool workers failed: instance {failed.id} did not join")
    assert f"to see why: `joinery logs {failed.id}`" in told["JoinFailed"]
    assert told["InsufficientCapacity"].startswith("EC2 has no capacity for spot t3.large a")
    assert status_and_headline(fleet) == (False, "Nodes of NodePool workers fail to join"), (
        "of capacity the daemon sees to itself"
    )
    assert {t.code for t in fleet.trouble if not t.handled} == {"JoinFailed"}


def test_reached_limit_is_one_problem_for_all_waiting_pods() -> None:
    pods = tuple(pod(f"p{n}") for n in range(3))
    _, _, fleet = drawn(snapshot(pods=pods, settings=DecisionSettings(max_price_nano_usd=1)))
    [trouble] = fleet.trouble
    assert trouble.code == "MaxPricePerHour"
    assert trouble.message.startswith("3 pods are pending: ")


def test_instance_without_nodeclaim_is_listed_as_orphaned_with_its_cost() -> None:
    _, _, fleet = drawn(snapshot(instances=(machine(5),)))
    [orphan] = fleet.nodes
    assert (orphan.phase, orphan.price_per_hour) == ("Orphaned", 0.104)
    assert "to keep it: `joinery adopt`" in orphan.reason
    assert [(row.name, row.ready) for row in fleet.pools] == [(orphan.node_pool, 0)]
    assert fleet.money.per_hour == pytest.approx(0.104)


def test_status_document_round_trips_through_json() -> None:
    _, _, fleet = drawn()
    text = msgspec.json.encode(fleet)
    assert msgspec.json.decode(text, type=StatusDocument) == fleet
    body = msgspec.json.decode(text)
    assert (body["apiVersion"], body["kind"]) == ("joinery.sh/v1alpha1", "Status")
    assert body["money"]["perHour"] == fleet.money.per_hour


def test_cordoned_and_not_ready_nodes_have_different_phases() -> None:
    first, second = joined(1), joined(2)
    nodes = (
        msgspec.structs.replace(first[1], unschedulable=True),
        msgspec.structs.replace(second[1], ready="Unknown"),
    )
    _, _, fleet = drawn(snapshot(claims=(first[0], second[0]), nodes=nodes, instances=(first[2], second[2])))
    assert [n.phase for n in fleet.nodes] == ["Cordoned", "NotReady"]


def test_protected_mode_is_reported_with_time_of_next_trial_launch() -> None:
    held = (
        f'{{"until":"{(NOW + timedelta(minutes=7)).isoformat()}","trial":1,"pool_generation":1,"class_generation":1}}'
    )
    stuck = pool()
    stuck = msgspec.structs.replace(
        stuck, meta=msgspec.structs.replace(stuck.meta, annotations={names.PROTECTED_MODE: held})
    )
    _, _, fleet = drawn(snapshot(pools=(stuck,)))
    assert fleet.trouble[0].code == "ProtectedMode"
    assert "next trial launch is at 12:07 UTC; to see why they fail: `joinery logs" in fleet.pools[0].trouble
    _, _, later = drawn(snapshot(pools=(stuck,), now=NOW + timedelta(minutes=8)))
    assert "Joinery launches one trial node at a time" in later.pools[0].trouble


def test_plan_lists_nodes_with_a_disruption_blocker_but_not_well_packed_nodes() -> None:
    packed = own(1, running("a", cpu="1900m", memory="3Gi"), kind="t3.medium")
    assert drawn(world(packed))[2].plan == ()
    guarded = own(1, small("a")), own(2, small("b"))
    held = drawn(world(*guarded, pdbs=(guard(),)))[2].plan
    assert [(step.action, step.object) for step in held] == [("keep", n.node.name) for n in guarded]
    assert "PodDisruptionBudget default/web" in held[0].message
