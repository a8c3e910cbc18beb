"""Savings are measured against a baseline: the cost of the fixed workers that the cluster had before."""

from datetime import timedelta

import msgspec
import pytest

from agent.report.records.history_record import HistoryRecorder
from agent.report.records.log_and_events import CycleLogger
from agent.report.serving.cost_chart import build_cost_chart
from agent.report.serving.status_page import render_status_page
from agent.report.status.saved_so_far import describe_savings_so_far
from agent.report.status.status_text import Screen, format_status
from agent.report.status_document import FleetCost, PoolCost, SavingsSinceBaseline, StatusDocument
from agent.report.status_problems import status_and_headline
from tests.build import NOW, snapshot
from tests.report.serving.page_helpers import Document

STEP = timedelta(minutes=15)
EMPTY = snapshot()


def costs(machines, fixed, launched=0.0, unpriced=0):
    shares = [
        PoolCost("", "on-demand", machines, fixed, 0),
        *[PoolCost("workers", "spot", 2, launched, 0)] * bool(launched),
    ]
    return FleetCost(per_hour=fixed + launched, shares=tuple(shares), unpriced_nodes=unpriced)


BEFORE, FIRST_NODE, AFTER = costs(18, 1), costs(18, 1, 0.2), costs(5, 0.3, 0.2)
MOVED = [(2, BEFORE), (1, FIRST_NODE), (48, AFTER)]
"""Hours and their costs: $0.20 more for an hour, and then $0.50 less for two days."""
SAVED = 48 * 0.5 - 0.2


def moments(story):
    """Yield the time and the costs of each quarter of an hour, up to now."""
    quarters = [money for hours, money in story for _ in range(4 * hours)]
    for number, money in enumerate([*quarters, quarters[-1]]):
        yield NOW - (len(quarters) - number) * STEP, money


def recorded(path, story, max_bytes=1 << 30):
    history = HistoryRecorder(path, max_bytes)
    for at, money in moments(story):
        history.update(msgspec.structs.replace(EMPTY, now=at), StatusDocument(at, money=money), CycleLogger(None))
    return history


def saved(history):
    return build_cost_chart(history.hours, None, NOW).saved


def words(history):
    fleet = StatusDocument(NOW)
    html = render_status_page(fleet, status_and_headline(fleet), history.entries, history.hours, None, history.baseline)
    return " ".join(Document(html).words.split())


def test_page_shows_the_savings_and_baseline_workers_before_and_after_a_restart(tmp_path):
    for history in (recorded(tmp_path / "h", MOVED), HistoryRecorder(tmp_path / "h")):
        assert "$23.80 saved in that time, compared with keeping the 18 fixed nodes of 2026-11-23 at $1.00" in words(
            history
        )
        assert "an hour; without disks, CPU credits, Reserved Instances and Savings Plans" in words(history)


@pytest.mark.parametrize("position", range(len(MOVED) + 1))
@pytest.mark.parametrize("mistake", [costs(18, 1, 2), costs(28, 3), costs(18, 1, 2, unpriced=3)])
def test_temporary_cost_spike_never_raises_the_reported_savings(tmp_path, position, mistake):
    story = [(1, BEFORE), *MOVED[:position], (2, mistake), *MOVED[position:]]
    assert 0 < saved(recorded(tmp_path / "h", story)) <= SAVED + 1e-9


@pytest.mark.parametrize(
    "story",
    [
        pytest.param([(30, costs(18, 0, unpriced=18)), (48, BEFORE)], id="late rights"),
        pytest.param([(30, costs(18, 0.7)), (2, BEFORE), (48, FIRST_NODE)], id="prices of another region at first"),
        pytest.param([(2, costs(17, 1.2)), (2, BEFORE), (1, FIRST_NODE), (48, BEFORE)], id="fewer, at dearer prices"),
        pytest.param([(30, BEFORE), (2, costs(18, 1, 2)), (30, BEFORE)], id="only a mistake"),
        pytest.param([(1, costs(1, 0.1)), *2 * [(12, costs(3, 0.3, 5)), (12, costs(1, 0.1, 0.1))]], id="new cluster"),
        pytest.param([(12, costs(5, 0.3)), (6, BEFORE), (1, FIRST_NODE), (30, costs(5, 0.3))], id="scaled by others"),
        pytest.param([(2, BEFORE), (1, FIRST_NODE), (48, costs(18, 0.1, 0.2, unpriced=17))], id="prices are lost"),
    ],
)
def test_a_cluster_that_saved_nothing_shows_no_saving(tmp_path, story):
    assert "saved in that time" not in words(recorded(tmp_path / "h", story))


def test_prices_that_arrive_with_the_first_node_correct_a_baseline_from_another_region(tmp_path):
    assert recorded(tmp_path / "h", [(2, costs(18, 0.8)), *MOVED[1:]]).baseline.per_hour == 1


def test_instance_that_never_has_a_price_does_not_hide_savings(tmp_path):
    story = [(hours, msgspec.structs.replace(money, unpriced_nodes=1)) for hours, money in MOVED]
    history = recorded(tmp_path / "h", story)
    assert saved(history) == pytest.approx(SAVED)
    assert "not counting nodes while their price was not known" in words(history)


def test_baseline_survives_rotation_of_the_history_lines_that_it_came_from(tmp_path):
    recorded(tmp_path / "h", [*MOVED, (48, AFTER)], max_bytes=20_000)
    history = HistoryRecorder(tmp_path / "h")
    assert {entry.per_hour for entry in history.entries} == {0.5}
    assert min(history.hours) > history.baseline.at + timedelta(days=1)
    assert (history.baseline.nodes, history.baseline.per_hour) == (18, 1)
    assert all(hour.saved == pytest.approx(0.5 * hour.seconds / 3600) for hour in history.hours.values())


def test_a_record_of_0_7_0_gives_its_baseline(tmp_path):
    story = [(30, costs(18, 0, unpriced=18)), *MOVED]
    lines = ({"at": at, "shares": money.shares, "unpricedNodes": money.unpriced_nodes} for at, money in moments(story))
    (tmp_path / "h").write_bytes(msgspec.json.Encoder().encode_lines(lines))
    assert saved(HistoryRecorder(tmp_path / "h")) == pytest.approx(SAVED)


AVERAGE = "Saved so far: $355 a month on instances, on average over 2d, compared with the fixed nodes of 2026-11-23."


def test_the_average_is_there_a_minute_after_the_first_node_although_nothing_changes(tmp_path):
    history = HistoryRecorder(tmp_path / "h")
    for minute, money in enumerate((BEFORE, FIRST_NODE, FIRST_NODE, FIRST_NODE)):
        at = NOW + timedelta(minutes=minute)
        history.update(msgspec.structs.replace(EMPTY, now=at), StatusDocument(at, money=money), CycleLogger(None))
    assert (history.saved().per_hour, history.saved().seconds) == (pytest.approx(-0.2), 60)
    assert len(history.entries) == 3


def test_the_average_begins_with_the_first_node_and_outlasts_a_restart(tmp_path):
    assert recorded(tmp_path / "before", [(2, BEFORE)]).saved() is None
    for history in (recorded(tmp_path / "h", MOVED), HistoryRecorder(tmp_path / "h")):
        assert (history.saved().per_hour, history.saved().seconds) == (pytest.approx(SAVED / 49), 49 * 3600)


@pytest.mark.parametrize(
    ("now", "moment"),
    [
        (AFTER, " They now cost $365 a month less than those."),
        (costs(5, 0.3, 2), " They now cost $949 a month more than those."),
        (costs(5, 0.3, unpriced=2), ""),
    ],
)
def test_cost_peak_does_not_change_the_average_savings(tmp_path, now, moment):
    fleet = StatusDocument(NOW, money=now, saved=recorded(tmp_path / "h", MOVED).saved())

    assert list(describe_savings_so_far(fleet)) == [AVERAGE + moment]
    assert AVERAGE in format_status(fleet, Screen())


@pytest.mark.parametrize(("per_hour", "words"), [(0, "as much as"), (-0.01, "$7 a month more than")])
def test_a_higher_cost_is_no_saving(per_hour, words):
    fleet = StatusDocument(NOW, money=costs(2, 1 - per_hour), saved=SavingsSinceBaseline(per_hour, 7200, NOW, 1))

    [said] = describe_savings_so_far(fleet)

    assert said.startswith(f"Saved so far: nothing. The instances have cost {words} the fixed nodes of ")
    assert said.endswith("on average over 2h.")
