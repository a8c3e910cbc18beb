"""How long pods waited for a node, in the record, in `joinery cost` and on the status page."""

import json
from datetime import timedelta

from click.testing import CliRunner
from msgspec.structs import replace

from agent.cli import root
from agent.model.pod_wait_times import PodWaitStats
from agent.report.costs import cost_text
from agent.report.records.history_record import HistoryLine, HistoryRecorder
from agent.report.records.jsonl_file import read_lines
from agent.report.records.log_and_events import CycleLogger
from agent.report.records.period_costs import sum_period_costs
from agent.report.records.pod_wait_times import WaitCounter
from agent.report.serving.reporter import Reporter
from agent.report.serving.status_server import StatusServer
from agent.report.status_document import DaemonStatus
from agent.settings import defaults, override
from tests.build import NOW, meta, pod, snapshot
from tests.report.fleets import drawn, world
from tests.report.serving.page_helpers import draw


def at(second):
    return NOW + timedelta(seconds=second)


def refused(name, created=0, **fields):
    return replace(pod(name, meta=meta(name, created_at=at(created))), **{"unschedulable": True} | fields)


def running(name, started=0, **fields):
    return refused(name, unschedulable=False, node_name="node", started_at=at(started), **fields)


def counted(looks):
    counter = WaitCounter()
    for second, pods in looks.items():
        counter.update(snapshot(now=at(second), pods=tuple(pods)))
    return counter


def test_each_new_pod_counts_once_with_the_time_until_it_had_a_node():
    others = [running("old"), running("quick")]
    all_run = [*others, running("a", 100), running("b", 120)]
    counter = counted({0: others[:1], 5: [*others, refused("a"), refused("b")], 125: all_run, 130: all_run})
    assert str(counter.take()) == "2 of 3 new pods waited for a node, 1m50s on average and 2m at most"
    assert counter.take() == PodWaitStats()


def test_a_pod_that_never_gets_a_node_has_waited_too():
    counter = counted({0: [refused("deleted"), refused("stuck")], 60: [refused("stuck")], 900: [refused("stuck")]})
    assert (counter.ended, counter.ongoing) == (PodWaitStats(1, 1, 60, 60), PodWaitStats(1, 1, 900, 900))


def test_a_pod_that_has_been_pending_for_weeks_is_no_new_pod_of_the_last_day():
    pods = [refused("forgotten", -30 * 86400), refused("new")]
    assert counted({0: pods, 100: pods}).ongoing == PodWaitStats(1, 1, 100, 100)


def test_time_behind_a_scheduling_gate_is_no_wait_for_a_node():
    gated = [refused(name, unschedulable=False) for name in "ab"]
    looks = {0: gated, 600: gated, 605: [running("a", 603), refused("b")], 700: [running("b", 700)]}
    assert counted(looks).ended == PodWaitStats(2, 1, 100, 100)


def test_daemon_sets_and_expendable_pods_do_not_count():
    pods = [refused("agent", owner_kind="DaemonSet"), refused("filler", priority=-100)]
    assert counted({0: [], 5: pods, 100: []}).ended == PodWaitStats()


def test_waits_outlast_their_pods_their_nodes_and_the_daemon(tmp_path):
    history = HistoryRecorder(tmp_path / "h")
    for second, pods in {0: (), 5: (refused("a"),), 95: (running("a", 90), running("b")), 700: (), 1400: ()}.items():
        seen = snapshot(now=at(second), pods=pods)
        history.wait_counter.update(seen)
        history.update(seen, drawn(snapshot())[2], CycleLogger(None))
    said = "1 of 2 new pods waited for a node, for 1m30s"

    waits = HistoryRecorder(tmp_path / "h").waits()
    entries, _ = read_lines(tmp_path / "h", HistoryLine)

    assert said in draw(replace(drawn()[2], waits=waits)).words
    assert said in cost_text.format_past_cost(sum_period_costs(entries, None, at(1500)))
    assert json.loads(cost_text.past_document(sum_period_costs(entries, None, at(1500))))["waits"]["totalSeconds"] == 90
    assert sum_period_costs(entries, at(1000), at(1500)).waits == PodWaitStats()


def test_cost_shows_the_waits_that_the_daemon_has_counted(tmp_path):
    settings = override(defaults(), ("listenAddress=none", f"observeRecord={tmp_path / 'observed.jsonl'}"))
    journal = CycleLogger(None)
    reporting = Reporter(settings, journal, None, lambda: DaemonStatus("1"))
    for second, pods in {5: (refused("a"),), 95: (running("a", 90),), 100: ()}.items():
        journal.publish(*drawn(world(now=at(second), pods=pods))[:2], ())
        reporting.record_costs()
    server = StatusServer("127.0.0.1:0", reporting.pages())
    assert server.start()
    try:
        done = CliRunner().invoke(root, ["cost", "-v", "--address", server.address])
    finally:
        server.stop()
    assert "In the last day, 1 of 1 new pod waited for a node, for 1m30s; see:\n  joinery report\n" in done.stdout


def test_a_record_from_before_waits_were_counted_does_not_say_that_nobody_waited():
    old, new = HistoryLine(at(0)), HistoryLine(at(600), waits=PodWaitStats(pods=3))
    assert sum_period_costs([old], None, at(60)).waits is None
    assert f"Since {at(600):%Y-%m-%d %H:%M} UTC, 0 of 3 new pods" in cost_text.format_past_cost(
        sum_period_costs([old, new], None, at(700))
    )
