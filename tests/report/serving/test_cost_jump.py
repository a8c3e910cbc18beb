"""A sudden rise in cost is named, with the workload behind it; a usual one is not."""

from datetime import timedelta

import msgspec
import pytest
from msgspec.structs import replace

from agent.model import names
from agent.model.capacity_buffers import CapacityBuffer
from agent.report.records.daily_costs import HourlyTotals
from agent.report.records.history_record import HistoryLine
from agent.report.serving.cost_jump import detect_cost_jump
from agent.report.status_document import DaemonStatus, FleetCost, NodeChange, PoolCost
from agent.report.status_problems import status_and_headline
from tests.build import NOW, amounts, meta, pod, snapshot
from tests.report.fleets import drawn, joined

MINUTE = timedelta(minutes=1)
GPU = "nvidia.com/gpu"


def entry(minutes_ago, dollars):
    return HistoryLine(NOW - minutes_ago * MINUTE, (PoolCost("workers", "on-demand", 1, dollars, 0),))


def replicas(name, number, **fields):
    labels = {"pod-template-hash": "7d4b9c"}
    return [pod(meta=meta(f"{name}-7d4b9c-{n}", namespace="default", labels=labels), **fields) for n in range(number)]


def jumps(dollars, entries, hours=None, *bought, pods=(), recorded=None, buffers=()):
    """Each of ``bought`` is a new node's price with the keys of its pods. Without any, one node is the whole cost."""
    bought = bought or ((dollars, ()),)
    old, new = joined(1, minutes=600), [joined(2 + n, minutes=0.5) for n in range(len(bought))]
    claims = [old[0]]
    for (claim, _, _), (_, keys) in zip(new, bought, strict=True):
        about = replace(claim.meta, annotations={names.LAUNCHED_FOR_PODS: msgspec.json.encode(keys).decode()})
        claims.append(replace(claim, meta=about, allocatable=amounts("4", "16Gi", pods="110", **{GPU: "1"})))
    seen = snapshot(claims=tuple(claims), nodes=tuple(node for _, node, _ in (old, *new)))
    fleet = drawn(seen)[2]
    prices = (1, *(price for price, _ in bought))
    nodes = tuple(replace(node, price_per_hour=price) for node, price in zip(fleet.nodes, prices, strict=True))
    fleet = replace(fleet, money=FleetCost(per_hour=dollars), daemon=DaemonStatus("1"), nodes=nodes)
    seen = replace(seen, pods=tuple(pods), buffers=buffers)
    return replace(fleet, trouble=tuple(detect_cost_jump(seen, fleet, entries, hours or {}, lambda: recorded or {})))


def keys(pods):
    return [one.key for one in pods]


def test_headline_names_the_workload_that_caused_expensive_launches_not_the_largest_one():
    train, scan = replicas("train", 2, requests=amounts("100m", "1Gi", **{GPU: "1"})), replicas("scan", 30, cpu="1")
    bought = (2, keys(train[:1])), (2, keys(train[1:])), (0.4, keys(scan))
    fleet = jumps(5.7, [entry(125, 9), entry(65, 1.3)], {}, *bought, pods=[*train, *scan, pod("huge", cpu="64")])
    rise = "The cluster costs $5.70/h, up from $1.30/h an hour ago"
    assert status_and_headline(fleet) == (False, f"{rise}: $4.00/h on 2 nodes launched for Deployment default/train")
    assert fleet.trouble[0].name == "default/train"


def test_a_workload_that_has_ended_is_still_named():
    scan = replicas("scan", 3)
    recorded = {"workers-2": {"Job ml/train": 1}}
    fleet = jumps(20, [entry(61, 1)], {}, (18, ["ml/train-x"]), (1, keys(scan)), pods=scan, recorded=recorded)
    assert status_and_headline(fleet)[1].endswith(": $18.00/h on 1 node launched for Job ml/train")


def test_headroom_is_named_as_the_cause_of_a_jump():
    sale = CapacityBuffer(meta("sale", namespace="default"), pod(), replicas=1)
    fleet = jumps(20, [entry(61, 1)], {}, (19, ["default/capacity-buffer-sale-0"]), buffers=(sale,))
    assert status_and_headline(fleet)[1].endswith("launched for the headroom of CapacityBuffer default/sale")


def test_no_pod_is_blamed_for_an_instance_that_joinery_did_not_launch():
    small = replicas("small", 1)
    fleet = jumps(20, [entry(61, 1)], {}, (0.1, keys(small)), pods=small)
    assert status_and_headline(fleet)[1] == "The cluster costs $20.00/h, up from $1.00/h an hour ago"


def test_pods_of_an_indexed_job_count_as_one_workload():
    labels = {"batch.kubernetes.io/job-name": "render"}
    pods = [pod(meta=meta(f"render-{n}-abcde", namespace="film", labels=labels)) for n in range(3)]
    assert status_and_headline(jumps(20, [entry(61, 1)], {}, (19, keys(pods)), pods=pods))[1].endswith(
        "for Job film/render"
    )


@pytest.mark.parametrize(("launched_ago", "is_jump"), [(0.5, True), (2.5, True), (30, False)])
def test_immediate_launch_by_a_new_daemon_is_a_jump_but_existing_nodes_are_not(launched_ago, is_jump):
    launch = NodeChange(
        NOW - launched_ago * MINUTE, "bought", "workers-2", "workers", "p3.8xlarge", "on-demand", 19, ""
    )
    first = replace(entry(min(launched_ago, 2), 20), changes=(launch,))
    fleet = jumps(20, [first], recorded={"workers-2": {"Job ml/train": 1}})
    assert (
        "up from $1.00/h" in status_and_headline(fleet)[1] and "Job ml/train" in status_and_headline(fleet)[1]
    ) is is_jump


def test_a_young_record_is_compared_with_its_first_entry():
    assert (
        status_and_headline(jumps(20, [entry(10, 1), entry(2, 20)]))[1]
        == "The cluster costs $20.00/h, up from $1.00/h at 11:50 UTC"
    )


@pytest.mark.parametrize(("before", "now"), [(0.3, 1.5), (100, 190), (150, 3)])
def test_a_small_rise_or_a_fall_is_no_jump(before, now):
    assert status_and_headline(jumps(now, [entry(65, before)])) == (True, "All is well")


@pytest.mark.parametrize(("hours_ago", "is_well"), [(1, False), (24, True), (7 * 24, True), (10 * 24, False)])
def test_a_cost_that_the_last_week_has_seen_is_usual(hours_ago, is_well):
    batch = {NOW - timedelta(hours=hours_ago): HourlyTotals(3600, launched=18)}
    assert status_and_headline(jumps(20, [entry(65, 1)], batch))[0] is is_well


def unpriced(minutes_ago, dollars, nodes):
    return msgspec.structs.replace(entry(minutes_ago, dollars), unpriced_nodes=nodes)


@pytest.mark.parametrize("minutes", [1, 30, 59, 61, 119])
@pytest.mark.parametrize(("known", "lacking"), [(0, 18), (0.1, 17), (0, 0)])
def test_prices_that_arrive_when_permissions_are_granted_are_not_a_jump(minutes, known, lacking):
    assert not jumps(6, [unpriced(minutes + 20, known, lacking), entry(minutes, 6)]).trouble


def test_jump_soon_after_permissions_are_granted_is_measured_from_the_first_price():
    entries = [unpriced(50, 0, 18), entry(30, 1), entry(2, 20)]
    assert "up from $1.00/h at 11:30" in status_and_headline(jumps(20, entries))[1]


def test_an_hour_that_was_recorded_in_part_counts_at_its_rate():
    assert not jumps(6, [entry(65, 0.5)], {NOW - timedelta(hours=14): HourlyTotals(600, launched=1)}).trouble


@pytest.mark.parametrize(("minutes", "is_jump"), [(12, False), (55, True)])
def test_a_burst_like_those_of_other_days_is_a_jump_only_if_it_lasts(minutes, is_jump):
    bursts = {NOW - timedelta(hours=24): HourlyTotals(3600, launched=1.6, peak_per_hour=6)}
    entries = [entry(ago, 6 if ago <= minutes else 0.5) for ago in range(70, 0, -1)]
    assert bool(jumps(6, entries, bursts).trouble) is is_jump


def test_the_first_seconds_of_a_record_are_not_what_the_cluster_usually_costs():
    assert "up from $1.00/h" in status_and_headline(jumps(20, [entry(10, 0.4), entry(9.8, 1), entry(2, 20)]))[1]


def test_a_workload_that_explains_a_small_part_of_the_rise_is_not_named():
    web = replicas("web", 1)
    fleet = jumps(5.3, [entry(61, 0.8)], {}, (0.4, keys(web)), (4.1, []), pods=web)
    assert status_and_headline(fleet)[1] == "The cluster costs $5.30/h, up from $0.800/h an hour ago"
    assert fleet.trouble[0].name == ""


def test_many_small_pods_that_explain_the_rise_together_are_named_by_their_namespace():
    builds = [pod(meta=meta(f"build{number}", namespace="ci"), owner_kind="") for number in range(4)]
    fleet = jumps(9, [entry(61, 1)], {}, *((2, [build.key]) for build in builds), pods=builds[:2])
    assert status_and_headline(fleet)[1].endswith(": $8.00/h on 4 nodes launched for various workloads in namespace ci")


def test_a_workload_whose_node_was_only_replaced_is_not_named():
    web = {"Deployment default/web": 1}
    removal = NodeChange(NOW - MINUTE, "removed", "old", "workers", "t3.large", "spot", 4, "drifted", launched_for=web)
    entries = [entry(61, 5), replace(entry(1, 12), changes=(replace(removal, launched_at=NOW - 600 * MINUTE),))]
    fleet = jumps(12, entries, {}, (4, []), recorded={"workers-2": web})
    assert status_and_headline(fleet)[1] == "The cluster costs $12.00/h, up from $5.00/h an hour ago"


def test_a_jump_is_not_measured_from_an_estimate_once_the_prices_are_known():
    entries = [replace(entry(30, 0.77), estimated_nodes=4), entry(20, 0.96), entry(2, 20)]
    assert "up from $0.960/h" in status_and_headline(jumps(20, entries))[1]
