"""Reports about workers that `joinery replace` has drained are accurate in every instance state."""

from datetime import timedelta

import pytest

from agent.aws.price_table import PriceTable
from agent.model import names
from agent.model.inputs.snapshot import FixedInstance
from agent.model.kubernetes import Node
from agent.model.plan import Plan
from agent.report.serving.status_page import render_status_page
from agent.report.status import status_text
from agent.report.status.document_builder import build_status_document
from agent.report.status_problems import DRAINED_WORKER_CODES, problems_needing_attention, status_and_headline
from tests.build import NOW, ZONE_A, meta, snapshot

KEPT = {names.DO_NOT_DISRUPT: "true"}


def ago(days):
    return (NOW - timedelta(days=days)).isoformat()


def emptied(name="old", days=3, kind="t3.medium", ready="True", marks=None):
    """Return a node as version 0.8 leaves it: only its cordon has a time."""
    labels = {names.REPLACE_LABEL: names.REPLACE_DRAINED, names.INSTANCE_TYPE: kind}
    about = meta(name, labels=labels, annotations={names.CORDONED_AT: ago(days)} | (marks or {}))
    return Node(about, unschedulable=True, ready=ready)


def fleet_of(*nodes, **fields):
    seen = snapshot(nodes=nodes, instance_types={}, **fields)
    return build_status_document(
        seen, Plan(NOW), PriceTable("", "", "", on_demand={"t3.medium": 52_000_000}, exact=True)
    )


def told(fleet):
    """Return each title, and whether it is a warning."""
    return {
        one.title: one in problems_needing_attention(fleet) for one in fleet.trouble if one.code in DRAINED_WORKER_CODES
    }


def test_status_and_page_show_cost_of_drained_workers_and_how_to_terminate_them():
    fleet = fleet_of(emptied("a", days=0), emptied("b", days=1.9))
    assert told(fleet) == {"2 drained instances still run, costing $76 a month": False}
    assert (fleet.money.emptied_nodes, fleet.money.emptied_per_hour) == (2, 0.104)
    for text in (
        status_text.format_status(fleet, status_text.Screen(80)),
        render_status_page(fleet, status_and_headline(fleet), (), {}, None),
    ):
        assert [str(text).count(words) for words in ("costing $76 a month", "joinery replace a b")] == [1, 1]


def test_after_two_days_one_warning_names_all_drained_workers():
    fleet = fleet_of(emptied("a", days=2), emptied("b", days=1))
    assert told(fleet) == {"2 drained instances seem forgotten, costing $76 a month": True}


def test_the_two_days_begin_when_a_slow_drain_ends():
    fleet = fleet_of(emptied(days=5, marks={names.DRAINED_AT: ago(1)}))
    assert told(fleet) == {"1 drained instance still runs, costing $38 a month": False}


def test_worker_retained_for_rollback_shows_its_price_and_others_still_warn():
    assert told(fleet_of(emptied("a", marks=KEPT), emptied("b"))) == {
        "1 drained instance is retained for rollback, costing $38 a month": False,
        "1 drained instance seems forgotten, costing $38 a month": True,
    }


@pytest.mark.parametrize(
    ("kinds", "cost"),
    [(["x9.new"], "at an unknown price"), (["x9.new", "t3.medium"], "more than $38 a month")],
)
def test_a_price_that_is_not_known_does_not_count_as_zero(kinds, cost):
    [title] = told(fleet_of(*(emptied(kind, kind=kind) for kind in kinds)))
    assert title.endswith(cost)


def test_stopped_instance_is_not_reported_as_running():
    fleet = fleet_of(emptied(ready="Unknown"))
    assert told(fleet) == {"1 drained instance seems to be stopped or terminated": False}
    assert fleet.money.emptied_nodes == 0
    assert "kubectl delete node old" in status_text.format_status(fleet, status_text.Screen())


def test_terminated_instance_is_not_reported_as_running_although_its_node_is_still_ready():
    node, machine = emptied(marks={names.DRAINED_INSTANCE: "i-1"}), FixedInstance("i-2", "t3.medium", ZONE_A)

    assert told(fleet_of(node, fixed_instances={"control-plane": machine})) == {
        "1 drained instance seems to be stopped or terminated": False
    }
    assert fleet_of(node).money.emptied_nodes == 1, "if EC2 has not answered, the kubelet tells"


def test_instance_running_without_its_kubelet_still_counts_as_a_cost():
    fleet = fleet_of(emptied(ready="Unknown"), fixed_instances={"old": FixedInstance("i-1", "t3.medium", ZONE_A)})
    assert told(fleet) == {"1 drained instance seems forgotten, costing $38 a month": True}


def test_termination_is_not_suggested_for_a_node_that_is_still_draining():
    about = meta("old", labels={names.REPLACE_LABEL: ""}, annotations={names.CORDONED_AT: ago(3)})
    assert told(fleet_of(Node(about, unschedulable=True, ready="True"))) == {}


@pytest.mark.parametrize(
    ("label", "annotations", "is_warning"),
    [
        pytest.param(names.REPLACE_DRAINED, {}, True, id="before the daemon has removed the label"),
        pytest.param(None, {names.DRAINED_AT: ago(1)}, True, id="afterwards"),
        pytest.param("", {names.DRAINED_AT: ago(1)}, False, id="at the start of a new drain"),
        pytest.param(None, {}, False, id="after replace --undo"),
    ],
)
def test_the_status_says_that_an_uncordoned_worker_is_no_longer_safe_to_terminate(label, annotations, is_warning):
    labels = {} if label is None else {names.REPLACE_LABEL: label}
    fleet = fleet_of(Node(meta("old", labels=labels, annotations=annotations), ready="True"))
    screen = str(status_text.format_status(fleet, status_text.Screen(120)))
    assert ("WorkerUncordoned" in {trouble.code for trouble in problems_needing_attention(fleet)}) == is_warning
    assert ("joinery replace --undo old" in screen) == is_warning
