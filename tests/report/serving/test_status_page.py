"""The status page is one self-contained document, and escapes all text that comes from the cluster."""

from datetime import timedelta

import msgspec
import pytest

from agent.report.records.daily_costs import with_cost_added
from agent.report.records.history_record import DAY, HistoryLine
from agent.report.records.replay_comparison import DailyCost, ReplaySummary
from agent.report.serving.status_page import build_hourly_cost_curve, render_status_page
from agent.report.status_document import DaemonStatus, FleetPool, NodeChange, PendingPod, PlanItem, PoolCost, Problem
from agent.report.status_problems import status_and_headline
from tests.build import NOW, pod, snapshot
from tests.report.fleets import drawn, world
from tests.report.serving.page_helpers import draw


def test_the_page_answers_the_questions_in_the_order_in_which_they_are_asked() -> None:
    shown = draw(drawn()[2])
    assert shown.open == []
    parts = [
        "Pod default/huge cannot get a node",
        "Cost",
        "NodePools",
        "1 pending pod",
        "4 nodes",
        "Plan of the last cycle",
    ]
    assert [shown.words.index(part) for part in parts] == sorted(shown.words.index(part) for part in parts)
    assert "$0.294 an hour at list price" in shown.words
    assert "cpu 4 of 20" in shown.words
    assert "Draining 90s workers t3.large" in shown.words
    assert "node i-2 has been empty for 31 s" in shown.words


def test_page_loads_no_other_resources() -> None:
    assert not draw(drawn()[2]).tags & {"iframe", "form", "img", "link", "object"}


def test_text_from_the_cluster_is_escaped() -> None:
    evil = "</p><script>alert(1)</script>\"' onclick=x `<script>`"
    fleet = drawn()[2]
    node = msgspec.structs.replace(fleet.nodes[0], name=evil, reason=evil, zone=evil, node_pool=evil)
    pod = msgspec.structs.replace(fleet.pending_pods[0], name=evil, message=evil)
    fleet = msgspec.structs.replace(
        fleet,
        cluster=evil,
        nodes=(node,),
        pending_pods=(pod,),
        trouble=(Problem(evil, evil, evil, evil),),
        changes=(NodeChange(NOW, "bought", evil, evil, evil, evil, 1, evil),),
        daemon=DaemonStatus(evil, evil, leader=evil, leading=False, faults=(evil,)),
    )
    hours = with_cost_added({}, NOW - 2 * DAY, NOW, (PoolCost(evil, evil, 1, 1, 0),))
    shown = draw(fleet, hours, ReplaySummary(evil, NOW - DAY, NOW, (DailyCost(NOW - DAY, 1, 1),)))
    assert shown.scripts == 1
    assert shown.words.count("alert(1)") > 10


@pytest.mark.parametrize("seen", [snapshot(), snapshot(pools=(), classes=(), instance_types={})])
def test_an_empty_cluster_has_a_page_too(seen) -> None:
    shown = draw(msgspec.structs.replace(drawn(seen)[2], daemon=DaemonStatus("1")))
    assert shown.open == []
    assert ("All is well" in shown.words, "joinery import node" in shown.words) == (bool(seen.pools), not seen.pools)


def test_unschedulable_reason_is_shown_once_and_empty_nodepools_share_a_line() -> None:
    fleet = drawn()[2]
    empty = tuple(FleetPool(name) for name in ("auth", "chat"))

    shown = draw(msgspec.structs.replace(fleet, pools=(*fleet.pools, *empty)))

    assert shown.words.count(fleet.pending_pods[0].message.partition(";")[0]) == 1
    assert "Without nodes: auth, chat." in shown.words


def test_cost_of_the_last_day_is_drawn_as_a_step_line() -> None:
    def entry(hours: float, price: float) -> HistoryLine:
        return HistoryLine(NOW - timedelta(hours=hours), (PoolCost("workers", "spot", 1, price, 0),))

    found = build_hourly_cost_curve([entry(30, 9), entry(12, 2), entry(6, 4)], NOW)
    assert found is not None
    assert found.points == "0.0,50.0 500.0,50.0 500.0,0.0 1000.0,0.0"
    assert found.since == NOW - timedelta(hours=12)
    assert (found.least, found.most) == (2, 4)
    assert build_hourly_cost_curve([], NOW) is None


def test_long_lists_end_with_how_many_more_there_are() -> None:
    fleet = drawn()[2]
    pods = tuple(msgspec.structs.replace(fleet.pending_pods[0], cpu=number // 2) for number in range(150))
    shown = draw(msgspec.structs.replace(fleet, pending_pods=pods))
    assert "150 pending pods" in shown.words
    assert "and 120 more: joinery pending" in shown.words


def test_last_weeks_are_shown_as_a_chart_with_a_table() -> None:
    day = NOW.replace(hour=0) - DAY
    hours = with_cost_added({}, day - DAY, NOW, (PoolCost("workers", "spot", 4, 1, 0),))
    shown = draw(drawn()[2], hours, ReplaySummary("with spot.yaml", day, day + DAY, (DailyCost(day, 24, 9),), 38, 2))
    assert "$60.00 for all nodes in 2 days, at list price" in shown.words
    assert "$9.00 instead of $24.00: 24 hours replayed with spot.yaml; pods wait 38 s longer" in shown.words
    assert "but 2 pods would have got no node" in shown.words
    assert "2026-11-24 4.0 $24.00 $0.00 $9.00" in shown.words
    assert "appear here once Joinery has recorded two days" in draw(drawn()[2]).words


def test_small_requests_are_exact_commands_are_code_and_a_change_names_its_node() -> None:
    fleet = drawn()[2]
    pods = tuple(
        PendingPod(f"default/p{cpu}", "Waiting", "see `joinery plan`, not ` this", cpu=cpu) for cpu in (0.01, 0.25)
    )
    change = NodeChange(NOW, "bought", "workers-7", "workers", "t3.large", "spot", 1, "", instance="i-0777")
    shown = draw(msgspec.structs.replace(fleet, pending_pods=pods, changes=(change,)))
    for words in ("0.01 CPU", "0.25 CPU", "see joinery plan , not ` this", "launched i-0777 t3.large spot"):
        assert words in shown.words


def test_unschedulable_pods_of_different_workloads_are_not_grouped() -> None:
    names = [f"app-{name}" for name in ("alpha", "beta", "gamma", "delta", "epsilon")]
    fleet = drawn(world(pods=tuple(pod(name, cpu="64", owner_kind="") for name in names)))[2]
    words = draw(fleet).words
    assert all(f"default/{name} " in words.partition("5 pending pods")[2] for name in names)
    assert "ods of 2 more workloads cannot get a node" in words
    assert "joinery pending" in words
    assert "like it" not in words
    assert words.count("see above") == 3


def test_group_of_unschedulable_pods_is_named_by_the_same_pod_throughout_the_page() -> None:
    fleet = drawn()[2]
    first = fleet.pending_pods[0]
    pods = (
        msgspec.structs.replace(first, name="default/young", created_at=NOW),
        msgspec.structs.replace(first, name="default/old", created_at=NOW - DAY),
    )
    words = draw(msgspec.structs.replace(fleet, pending_pods=pods)).words
    assert (words.count("default/old and 1 other pod"), words.count("default/old (+1)")) == (1, 1)
    assert ("default/young" in words, "see above" in words) == (False, True)


def test_plan_and_type_rows_have_keys_for_refresh_and_ids_in_commands_do_not_wrap() -> None:
    fleet = msgspec.structs.replace(drawn()[2], plan=(PlanItem("keep", "a", "", 0, "see `joinery logs i-0123`"),))
    html = render_status_page(fleet, status_and_headline(fleet), (), {}, None).decode()
    pair = html.partition('class="pair"')[2].partition("</div>")[0]
    assert pair.count("<tr") == pair.count("<tr data-key=") > 1
    assert "<code>joinery logs <span>i-0123</span></code>" in pair


def test_terminating_node_counts_in_the_totals_while_it_has_pods() -> None:
    seen = world()
    kept = drawn(world(pods=(*seen.pods, pod("redis", cpu="500m", node=seen.nodes[1].name))))[2]
    assert (drawn(seen)[2].resources["cpu"].requested, kept.resources["cpu"].requested) == (1, 1.5)
    assert kept.pools[0].resources["cpu"].requested == 1.5
    assert "1 (1 starting) (1 being removed)" in draw(kept).words


def test_monthly_rate_is_shown_directly_after_the_hourly_cost() -> None:
    fleet = drawn()[2]
    words = draw(msgspec.structs.replace(fleet, money=msgspec.structs.replace(fleet.money, max_per_hour=5))).words
    assert words.index("an hour at list price") < words.index("a month at this rate") < words.index("Joinery's nodes")


def test_only_commands_are_formatted_as_code_and_other_backticks_are_unchanged() -> None:
    message = "no node has the label team=a`b`c; see: `joinery pending`"
    fleet = msgspec.structs.replace(drawn()[2], pending_pods=(PendingPod("shop/web", "Waiting", message),))
    assert b"team=a`b`c; see: <code>joinery pending</code>" in render_status_page(
        fleet, status_and_headline(fleet), (), {}, None
    )
