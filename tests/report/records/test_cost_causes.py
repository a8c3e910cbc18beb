"""Cost is charged to workloads by their owners, and to those who have asked for headroom."""

from datetime import timedelta

import msgspec
import pytest
from msgspec.structs import replace

from agent.model import names
from agent.model.capacity_buffers import CapacityBuffer
from agent.model.kubernetes import Headroom, Workload
from agent.model.reasons import Reason
from agent.report.costs import cost_text
from agent.report.plans import plan_text
from agent.report.records.history_record import HistoryLine, HistoryRecorder
from agent.report.records.log_and_events import CycleLogger
from agent.report.records.period_costs import sum_period_costs
from agent.report.status_document import PoolCost
from agent.report.status_problems import group_pending_pods
from tests.build import NOW, amounts, meta, pod, pool, snapshot
from tests.report.fleets import drawn, joined

TEN_MINUTES = timedelta(minutes=10)
SALE = CapacityBuffer(meta("sale", namespace="shop"), pod(meta=meta("web", namespace="shop"), cpu="500m"), replicas=1)
ROOMY = pool(headroom=(Headroom(1, amounts("500m")),))
PRICE = 0.104


def recorded(folder, *, pods=(), **fields):
    """Return ten minutes of one node, for which the last cycle was waiting for more pods."""
    claim, node, machine = joined(1)
    pods = tuple(replace(one, node_name=node.name) for one in pods)
    seen = snapshot(claims=(claim,), nodes=(node,), instances=(machine,), pods=pods, **fields)
    journal, history = CycleLogger(None), HistoryRecorder(folder / "h")
    for cycle in (seen, replace(seen, provision=False)):
        journal.publish(*drawn(cycle)[:2], ())
    history.update(seen, drawn(seen)[2], journal)
    return sum_period_costs(history.entries, None, NOW + TEN_MINUTES)


def test_node_needed_only_for_headroom_is_charged_to_whoever_requested_the_headroom(tmp_path):
    period = recorded(tmp_path, buffers=(SALE,))
    assert (period.namespaces, period.idle) == (pytest.approx({"shop": PRICE / 6}), pytest.approx(0))
    assert "shop       100%   $0.017  with $0.017 for headroom\n" in cost_text.format_past_cost(period)


def test_headroom_on_a_node_with_pods_is_charged_by_its_requests_and_the_sum_is_the_total(tmp_path):
    period = recorded(tmp_path, pools=(ROOMY,), pods=[pod(cpu="500m", node="n")])
    assert period.headroom == pytest.approx({"NodePool workers": period.namespaces["default"]}, abs=1e-5)
    assert period.namespaces["default"] + period.headroom["NodePool workers"] + period.idle == pytest.approx(PRICE / 6)
    assert "\nthe headroom of NodePool workers  " in cost_text.format_past_cost(period)


def test_headroom_is_not_described_as_a_pending_pod():
    seen, plan, fleet = drawn(snapshot(buffers=(SALE,)))
    asker = "the headroom of CapacityBuffer shop/sale"
    assert [launch.reason.message for launch in plan.launches] == [f"required for {asker}"]
    assert [step.message for step in fleet.plan] == [f"required for {asker}"]
    assert asker in plan_text.render(seen, plan)
    seen, plan, _ = drawn(replace(seen, pods=(pod(cpu="100m", memory="1Mi"),)))
    assert f"1 pending pod: default/web and {asker}" in plan_text.render(seen, plan)


@pytest.mark.parametrize("owners", [("Deployment giant", "StatefulSet giant"), ("Deployment a", "Deployment b")])
def test_workloads_with_similar_pod_names_are_distinguished(owners):
    workloads = {one: Workload(meta(one.split()[1], namespace="default"), one.split()[0]) for one in owners}
    pods = tuple(pod(f"giant-{n}", cpu="64", owner_uid=one) for n, one in enumerate(owners))
    groups = group_pending_pods(drawn(snapshot(pods=pods, workloads=workloads))[2].pending_pods)
    assert [f"{one.workload_kind} {one.workload.removeprefix('default/')}" for [one] in groups] == list(owners)


def hours(first, last, fixed=1, **causes):
    shares = (PoolCost("", "on-demand", 1, fixed, 0), PoolCost("workers", "on-demand", 1, sum(causes.values()), 0))
    named = {f"Job ml/{name}": price for name, price in causes.items()}
    return [HistoryLine(NOW + n * TEN_MINUTES, shares, causes=named) for n in range(6 * first, 6 * last)]


def day(entries):
    return cost_text.format_past_cost(sum_period_costs(entries, NOW, NOW + timedelta(days=1)))


def test_a_period_names_what_has_changed_most_and_not_what_costs_most():
    entries = [*hours(-18, 2, 2, usual=9), *hours(2, 6, usual=9, train=10), *hours(6, 24, usual=9)]
    assert (
        "  Job ml/train     +$40.00  from $0.00 to $40.00\n  the fixed nodes  -$22.00  from $48.00 to $26.00\n\n"
        in day(entries)
    )
    assert "No cost changed much" in day(hours(-24, 24, usual=9))


@pytest.mark.parametrize("earlier", [hours(-2, 0, usual=9), [replace(one, causes=None) for one in hours(-24, 0)]])
def test_a_period_that_is_hardly_recorded_or_by_an_earlier_release_is_not_compared(earlier):
    text = day([*earlier, *hours(0, 24, usual=9)])
    assert (
        "too little of the previous period for a comparison. Joinery's nodes ran mostly for:\n  Job ml/usual  $216.00"
        in text
    )


def bare_pods(namespace, number):
    """Return pods without a controller. Each is a cause of its own, and later ones are larger."""
    return [
        pod(meta=meta(f"pod{index}", namespace=namespace), cpu=f"{20 + index}m", memory="1Mi", owner_kind="")
        for index in range(number)
    ]


def test_causes_that_do_not_fit_in_a_line_count_for_their_namespace(tmp_path):
    period = recorded(tmp_path, pods=bare_pods("ci", 40))
    assert sum(period.causes.values()) == pytest.approx(period.total, rel=1e-3)
    assert (len(period.causes), next(iter(period.causes))) == (21, "Others ci/*")
    assert "ran mostly for:\n  various workloads in namespace ci  $0.017\n\n" in cost_text.format_past_cost(period)


def test_a_node_that_was_launched_without_pods_has_a_cause(tmp_path):
    assert "  empty nodes of NodePool workers  $0.017\n" in cost_text.format_past_cost(recorded(tmp_path))


def test_what_an_earlier_release_left_out_of_a_line_is_counted_as_unrecorded():
    entries = [replace(entry, causes={"Job ml/usual": 4}) for entry in hours(0, 24, usual=9)]
    period = sum_period_costs(entries, NOW, NOW + timedelta(days=1))
    assert period.causes == pytest.approx({"Unrecorded": 5 * 24, "Job ml/usual": 4 * 24})


def with_causes(entry, causes):
    own_nodes = PoolCost("workers", "on-demand", 1, sum(causes.values()), 0)
    return replace(entry, shares=(entry.shares[0], own_nodes), causes=causes)


def test_many_short_lived_pods_are_one_change_of_their_namespace():
    web = {"Deployment shop/web": 1}
    before = [with_causes(entry, web) for entry in hours(-24, 0)]
    after = [with_causes(entry, web | {f"Pod ci/build-{number}": 5}) for number, entry in enumerate(hours(0, 24))]
    assert "  various workloads in namespace ci  +$120.00  from $0.00 to $120.00\n\n" in day([*before, *after])


def test_a_rise_that_is_spread_over_many_namespaces_is_shown():
    after = [with_causes(entry, {f"Deployment preview-{number}/web": 5}) for number, entry in enumerate(hours(0, 24))]
    assert "  everything else  +$120.00  from $24.00 to $144.00\n\n" in day([*hours(-24, 0), *after])


def test_service_displaced_from_the_recorded_causes_is_not_shown_as_cheaper():
    named = {f"Deployment shop/service-{number}": 1 for number in range(19)}
    earlier = named | {"Deployment shop/smallest": 0.9, "Others shop/*": 5}
    later = named | {"Deployment shop/new": 3, "Others shop/*": 5.9}
    entries = [with_causes(entry, earlier if entry.at < NOW else later) for entry in hours(-24, 24)]
    changed = sum_period_costs(entries, NOW, NOW + timedelta(days=1)).changed
    assert [(change.cause, round(change.cost - change.before)) for change in changed] == [("Deployment shop/new", 72)]


def record_launch_after_its_pods_are_gone(folder, *, is_own_launch, reason=None):
    """Return the recorded launch of a node for the only pod of Deployment ml/train."""
    workloads = {"uid-train": Workload(meta("train", namespace="ml"), "Deployment")}
    train = pod(meta=meta("train-1", namespace="ml"), owner_uid="uid-train")
    at_launch, plan, _ = drawn(snapshot(pods=(train,), workloads=workloads))
    [launch] = plan.launches
    journal = CycleLogger(None)
    if is_own_launch:
        journal.publish(at_launch, replace(plan, actions=(replace(launch, reason=reason or launch.reason),)), ())
    claim, node, machine = joined(1)
    annotations = {names.LAUNCHED_FOR_PODS: msgspec.json.encode(launch.pods).decode()}
    claim = replace(claim, meta=replace(claim.meta, name=launch.draft.name, annotations=annotations))
    later = snapshot(claims=(claim,), nodes=(node,), instances=(machine,))
    [change] = HistoryRecorder(folder / "h").update(later, drawn(later)[2], journal)
    return change


def test_a_launch_keeps_its_cause_although_its_pods_are_gone_before_it_is_recorded(tmp_path):
    change = record_launch_after_its_pods_are_gone(tmp_path, is_own_launch=True)
    assert (change.launched_for, change.reason) == ({"Deployment ml/train": 1}, "for 1 pod: ml/train-1")


def test_a_launch_keeps_any_other_reason_that_the_plan_gave(tmp_path):
    reason = Reason("ReplicasGathered", "a second node for Deployment ml/train")
    assert record_launch_after_its_pods_are_gone(tmp_path, is_own_launch=True, reason=reason).reason == reason.message


def test_another_daemons_launch_for_pods_that_are_gone_counts_for_their_namespace(tmp_path):
    assert record_launch_after_its_pods_are_gone(tmp_path, is_own_launch=False).launched_for == {"Others ml/*": 1}
