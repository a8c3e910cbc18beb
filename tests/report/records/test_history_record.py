"""The history record: what a period cost, and which nodes were launched and removed."""

import json
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from agent.cli.commands.history import history as command
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Condition, Node
from agent.report.costs import cost_text
from agent.report.records.history_record import HistoryLine, HistoryRecorder
from agent.report.records.jsonl_file import JsonlFile, read_lines
from agent.report.records.log_and_events import CycleLogger
from agent.report.records.period_costs import sum_period_costs
from agent.report.serving.status_page import build_hourly_cost_curve
from agent.report.status_document import NodeChange, PoolCost
from tests.build import NOW, machine, meta, pod, snapshot
from tests.report.fleets import drawn, joined

HOUR = timedelta(hours=1)


def look(
    history: HistoryRecorder, seen: Snapshot, minutes: float, journal: CycleLogger | None = None
) -> tuple[NodeChange, ...]:
    now = msgspec.structs.replace(seen, now=NOW + timedelta(minutes=minutes))
    return history.update(now, drawn(now)[2], journal or CycleLogger(None))


def with_node() -> Snapshot:
    claim, node, instance = joined(1)
    return snapshot(claims=(claim,), nodes=(node,), instances=(instance,))


def test_node_is_recorded_once_as_launched_and_then_as_removed_with_the_reason(tmp_path: Path) -> None:
    history, journal, seen = HistoryRecorder(tmp_path / "h"), CycleLogger(None), with_node()
    [bought] = look(history, seen, 0)
    assert (bought.action, bought.node, bought.instance_type) == ("bought", "workers-1", "t3.large")
    assert bought.at == NOW - timedelta(minutes=10), "when EC2 launched it, not when somebody looked"
    assert look(history, seen, 1) == ()
    journal.publish(*drawn(seen)[:2], ())
    [removed] = look(history, snapshot(), 2, journal)
    assert (removed.action, removed.reason) == ("removed", "node i-00000000000000001 has been empty for 10m")
    assert [c.action for c in history.changes()] == ["removed", "bought"]


def test_launch_reason_names_the_pending_pods_or_the_replaced_node(tmp_path: Path) -> None:
    claim, node, instance = joined(1)
    wanted = msgspec.structs.replace(
        claim,
        meta=msgspec.structs.replace(claim.meta, annotations={names.LAUNCHED_FOR_PODS: '["shop/web-2","shop/web-1"]'}),
    )
    seen = snapshot(claims=(wanted,), nodes=(node,), instances=(instance,))
    [bought] = look(HistoryRecorder(tmp_path / "a"), seen, 0)
    assert (bought.reason, bought.pods) == ("for 2 pods: shop/web-1 (+1)", ("shop/web-2", "shop/web-1"))

    _, plan, _ = drawn(snapshot(pods=(pod("a"), pod("b"))))
    journal = CycleLogger(None)
    journal.publish(seen, plan, ())
    launch = plan.launches[0]
    new = msgspec.structs.replace(wanted, meta=msgspec.structs.replace(wanted.meta, name=launch.draft.name))
    [bought] = look(HistoryRecorder(tmp_path / "b"), msgspec.structs.replace(seen, claims=(new,)), 0, journal)
    assert bought.reason == "for 2 pods: shop/web-1 (+1)"

    old, old_node, old_machine = joined(2)
    about = msgspec.structs.replace(old.meta, annotations={names.REPLACED_BY: '["workers-1"]'})
    both = snapshot(
        claims=(wanted, msgspec.structs.replace(old, meta=about)),
        nodes=(node, old_node),
        instances=(instance, old_machine),
    )
    changes = {c.node: c.reason for c in look(HistoryRecorder(tmp_path / "c"), both, 0)}
    assert changes["workers-1"] == "replaces workers-2", "its pods run there and are not pending"


def test_the_history_says_when_why_for_whom_and_for_how_much(tmp_path: Path) -> None:
    history = HistoryRecorder(tmp_path / "h")
    look(history, with_node(), 0)
    look(history, snapshot(), 110)
    asked = ["--record", str(tmp_path / "h"), "--since", "2026-11-25T00:00:00Z"]
    lines = CliRunner().invoke(command, asked).stdout.splitlines()
    assert lines[1].split() == [
        *("11-25", "11:50:00", "launched", "workers-1", "i-00000000000000001", "workers", "on-demand", "t3.large"),
        *("$0.104/h", "$0.104/h"),
        *["its", "NodePool", "has", "a", "fixed", "number", "of", "replicas"],
    ]
    assert lines[2].endswith("$0.104/h  $0.00/h   its NodeClaim was deleted; it cost $0.208 in 2h")
    assert lines[5] == "11-25 12:00:00  1h50m  nothing was recorded on this host"
    assert lines[-1] == "1 node launched, 1 removed. The cluster cost $0.104/h at the start and $0.00/h at the end."
    body = json.loads(CliRunner().invoke(command, [*asked, "-o", "json"]).stdout)
    assert [(c["action"], c["cost"], c["clusterPerHour"]) for c in body["changes"]] == [
        ("bought", 0, 0.104),
        ("removed", 0.208, 0),
    ]


def test_history_includes_past_problems_and_each_restart(tmp_path: Path) -> None:
    unpriced = snapshot(nodes=(Node(meta("fixed")),), instances=None)
    history = HistoryRecorder(tmp_path / "h")
    look(history, unpriced, 0)
    look(history, with_node(), 4)
    look(HistoryRecorder(tmp_path / "h"), msgspec.structs.replace(with_node(), instances=None), 7)

    said = CliRunner().invoke(command, ["--record", str(tmp_path / "h"), "--since", "2026-11-25T00:00:00Z"]).stdout

    assert said.partition("PROBLEM\n")[2].splitlines() == [
        "11-25 12:00:00  4m        EC2 cannot be read",
        "11-25 12:04:00  up to 3m  the daemon on this host did not run",
        "11-25 12:07:00  ongoing   EC2 cannot be read",
        "",
        "1 node launched, 0 removed. The cluster cost an unknown amount at the start and $0.104/h at the end.",
    ]


OLD = (
    '{"at":"2026-11-25T12:00:00Z","shares":[{"nodePool":"workers","capacityType":"spot","nodes":1,"pricePerHour":0.034,'
    '"idlePerHour":0.03}],"namespaces":{"shop":0.004},"changes":[{"at":"2026-11-25T11:59:00Z","action":"bought","node":'
    '"workers-1","nodePool":"workers","instanceType":"t3.large","capacityType":"spot","pricePerHour":0.034,"reason":'
    '"for 4 pending pods"}]}\n'
)
"""As version 0.1 wrote it."""


def test_a_record_of_version_0_1_is_read_whole(tmp_path: Path) -> None:
    (tmp_path / "h").write_text(OLD)
    [removed] = look(HistoryRecorder(tmp_path / "h"), snapshot(), 59)
    assert (removed.instance_type, removed.cost) == ("t3.large", pytest.approx(0.034))
    shown = CliRunner().invoke(command, ["--record", str(tmp_path / "h"), "--since", "2026-11-25T00:00:00Z"])
    assert "for 4 pending pods" in shown.stdout


def test_after_a_restart_no_launch_is_recorded_twice_and_missed_removals_are_recorded(tmp_path: Path) -> None:
    look(HistoryRecorder(tmp_path / "h"), with_node(), 0)
    again = HistoryRecorder(tmp_path / "h")
    assert look(again, with_node(), 1) == ()
    [removed] = look(HistoryRecorder(tmp_path / "h"), snapshot(), 2)
    assert removed.reason == "its NodeClaim was deleted"


def test_node_removed_by_another_daemon_gets_its_reason_from_the_nodeclaim(tmp_path: Path) -> None:
    seen = with_node()
    said = Condition("DisruptionReason", "True", "Empty", "node i-1 is empty for 31 s", NOW)
    marked = msgspec.structs.replace(seen.claims[0], conditions=(*seen.claims[0].conditions, said))
    history = HistoryRecorder(tmp_path / "h")
    look(history, msgspec.structs.replace(seen, claims=(marked,)), 0)
    assert look(history, snapshot(), 1)[0].reason == "node i-1 is empty for 31 s"


def test_a_line_is_written_when_prices_change_and_every_ten_minutes(tmp_path: Path) -> None:
    history = HistoryRecorder(tmp_path / "h")
    for minutes in (0, 1, 9, 10, 11):
        look(history, with_node(), minutes)
    lines, _ = read_lines(tmp_path / "h", HistoryLine)
    assert [line.at - NOW for line in lines] == [timedelta(0), timedelta(minutes=10)]


def test_recorder_requests_an_update_only_on_changes_and_every_ten_minutes(tmp_path: Path) -> None:
    history, seen = HistoryRecorder(tmp_path / "h"), with_node()
    assert history.is_update_due(seen)
    look(history, seen, 0)
    assert not history.is_update_due(seen)
    going = Condition("DisruptionReason", "True", "Empty", "", NOW)
    marked = msgspec.structs.replace(seen.claims[0], conditions=(*seen.claims[0].conditions, going))
    assert history.is_update_due(msgspec.structs.replace(seen, claims=(marked,))), "its reason is lost with the claim"
    assert history.is_update_due(snapshot())
    look(history, snapshot(), 0)
    assert not history.is_update_due(snapshot())
    assert history.is_update_due(snapshot(now=NOW + timedelta(minutes=10)))


@pytest.mark.linux
def test_full_disk_is_reported_once(capsys: pytest.CaptureFixture[str]) -> None:
    record = JsonlFile[HistoryLine](Path("/dev/full"), "the cost history", 1000)
    assert [record.append(said(n, 1)) for n in range(2)] == [False, False]
    assert capsys.readouterr().out.count("the cost history cannot be recorded: /dev/full: no space left") == 1


def test_a_record_that_cannot_be_written_stops_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    history = HistoryRecorder(tmp_path / "missing" / "h")
    assert len(look(history, with_node(), 0)) == 1
    look(history, snapshot(), 1)
    assert capsys.readouterr().out.count("the cost history cannot be recorded") == 1
    assert len(history.changes()) == 2, "the page still has them"


def test_the_record_is_bounded(tmp_path: Path) -> None:
    history = HistoryRecorder(tmp_path / "h", max_bytes=2000)
    for hour in range(60):
        look(history, with_node(), 60 * hour)
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= 4000
    assert len(history.entries) <= 24


def test_partial_line_left_by_a_full_disk_corrupts_no_other_line(tmp_path: Path) -> None:
    path = tmp_path / "h"
    look(HistoryRecorder(path), with_node(), 0)
    with path.open("ab") as file:
        file.write(b'{"at":"2026')
    look(HistoryRecorder(path), with_node(), 20)
    lines, torn = read_lines(path, HistoryLine)
    assert (len(lines), torn) == (2, 1)


def said(hours: float, price: float, idle: float = 0, namespaces: dict[str, float] | None = None) -> HistoryLine:
    share = PoolCost("workers", "spot", 1, price, idle)
    return HistoryLine(NOW + hours * HOUR, (share,), namespaces or {}, price)


def test_period_cost_is_price_multiplied_by_the_recorded_time() -> None:
    lines = [said(n / 6, 6.0, 2.0, {"shop": 3.0}) for n in range(7)]
    found = sum_period_costs(lines, None, NOW + 5 * HOUR)
    assert found is not None
    assert found.seen_seconds == pytest.approx(3600 + 900)
    assert (found.total, found.idle) == (pytest.approx(7.5), pytest.approx(2.5))
    assert found.namespaces == {"shop": pytest.approx(3.75)}
    assert sum_period_costs(lines, NOW + 4 * HOUR, NOW + 5 * HOUR) is None
    later = sum_period_costs(lines, NOW + HOUR / 2, NOW + HOUR)
    assert later is not None
    assert later.total == pytest.approx(3.0)


def test_text_says_how_much_of_the_period_was_not_recorded() -> None:
    found = sum_period_costs(
        [said(0, 6.0, 2.0, {"shop": 3.0}), said(4, 6.0, 2.0, {"shop": 3.0})], None, NOW + 4.25 * HOUR
    )
    assert found is not None
    text = cost_text.format_past_cost(found)
    assert "workers  spot      $3.00" in text
    assert "idle       33%    $1.00" in text
    assert "This host's history lacks 3h of this time, which is not counted" in text


def test_a_clock_that_stepped_back_adds_nothing() -> None:
    found = sum_period_costs([said(0, 1), said(-5, 9), said(0.1, 1)], None, NOW + HOUR / 5)
    assert found is not None
    assert found.total == pytest.approx(0.2)


DAY = timedelta(days=1)


def write(path: Path, entries: list[HistoryLine]) -> Path:
    path.write_bytes(msgspec.json.Encoder().encode_lines(entries))
    return path


def with_future_lines(position: int, hours_ahead: float = 72) -> list[HistoryLine]:
    """Return two hours at $6 an hour, with two lines from a clock that was ahead."""
    entries = [said(number / 6, 6) for number in range(13)]
    entries[position:position] = [said(hours_ahead, 60), said(hours_ahead + 0.1, 60)]
    return entries


@pytest.mark.parametrize("position", [0, 3, 12])
def test_lines_from_a_clock_that_was_ahead_hide_no_later_line_from_the_cost(position: int) -> None:
    period = sum_period_costs(with_future_lines(position), NOW, NOW + 2 * HOUR)
    assert period is not None
    assert (period.total, period.seen_seconds) == pytest.approx((12, 7200))


@pytest.mark.parametrize("days_later", [0, 5])
def test_lines_from_a_clock_that_was_ahead_hide_no_later_line_from_a_restarted_daemon(
    tmp_path: Path, days_later: int
) -> None:
    history = HistoryRecorder(write(tmp_path / "h", with_future_lines(3)), now=NOW + 2 * HOUR + days_later * DAY)
    assert history.hours[NOW + HOUR].launched == pytest.approx(6)
    assert list(history.hours) == sorted(history.hours)
    assert NOW + HOUR in [entry.at for entry in history.entries]


def test_lines_from_a_clock_that_was_ahead_are_neither_a_gap_nor_the_last_cost(tmp_path: Path) -> None:
    record = write(tmp_path / "h", with_future_lines(3, hours_ahead=100 * 365 * 24))
    output = CliRunner().invoke(command, ["--record", str(record), "--since", "2026-11-25T00:00:00Z"]).stdout
    assert output == "0 nodes launched, 0 removed. The cluster cost $6.00/h at the start and $6.00/h at the end.\n"


def test_a_daemon_goes_on_recording_after_its_clock_has_been_set_back(tmp_path: Path) -> None:
    history = HistoryRecorder(tmp_path / "h")
    for minutes in (0, 3 * 24 * 60, 3 * 24 * 60 + 10, 10, 20, 30):
        cluster = msgspec.structs.replace(with_node(), now=NOW + timedelta(minutes=minutes))
        assert history.is_update_due(cluster)
        look(history, cluster, minutes)
    assert [entry.at - NOW for entry in history.entries] == [timedelta(minutes=minutes) for minutes in (10, 20, 30)]
    assert list(history.hours) == [NOW]


def record_prices(history: HistoryRecorder, minutes: int, fixed_per_hour: float, *, is_estimate: bool) -> None:
    """Record a cluster with one fixed node and one of Joinery's."""
    prices_of = "us-east-1" if is_estimate else ""
    cluster = msgspec.structs.replace(
        with_node(), now=NOW + timedelta(minutes=minutes), fallback_price_region=prices_of
    )
    fleet = drawn(cluster)[2]
    shares = (PoolCost("", "on-demand", 1, fixed_per_hour, 0), PoolCost("workers", "on-demand", 1, 0.1, 0))
    money = msgspec.structs.replace(fleet.money, shares=shares, estimated_nodes=2 * is_estimate, prices_of=prices_of)
    history.update(cluster, msgspec.structs.replace(fleet, money=money), CycleLogger(None))


def test_prices_of_another_region_are_recorded_and_shown_as_estimates(tmp_path: Path) -> None:
    history = HistoryRecorder(tmp_path / "h")
    record_prices(history, 0, 0.7, is_estimate=True)
    record_prices(history, 10, 0.9, is_estimate=False)
    record_prices(history, 20, 0.9, is_estimate=False)

    output = CliRunner().invoke(command, ["--record", str(tmp_path / "h"), "--since", "2026-11-25T00:00:00Z"]).stdout
    assert "about $0.104/h  about $0.800/h" in output
    assert "cost $0.800/h (at prices of us-east-1) at the start and $1.00/h at the end" in output
    period = sum_period_costs(read_lines(tmp_path / "h", HistoryLine)[0], None, NOW + HOUR / 2)
    assert "For 10m of this time, the cost uses prices of us-east-1." in cost_text.format_past_cost(period)
    chart = build_hourly_cost_curve(history.entries, NOW + HOUR / 2)
    assert (chart.least, chart.most) == (1, 1)


def test_a_baseline_at_estimated_prices_is_replaced_once_the_prices_are_known(tmp_path: Path) -> None:
    history = HistoryRecorder(tmp_path / "h")
    for minutes in (0, 10):
        record_prices(history, minutes, 0.7, is_estimate=True)
    assert (history.baseline.per_hour, history.baseline.is_estimate) == (0.7, True)
    for minutes in (20, 30):
        record_prices(history, minutes, 0.9, is_estimate=False)
    record_prices(history, 40, 0.7, is_estimate=True)  # a restart while the Pricing API is down
    record_prices(history, 50, 0.7, is_estimate=True)

    for loaded in (history, HistoryRecorder(tmp_path / "h")):
        assert (loaded.baseline.per_hour, loaded.baseline.is_estimate) == (0.9, False)
        assert loaded.saved().per_hour == pytest.approx(-0.1), "estimates are never compared with known prices"


def test_a_builder_is_not_recorded_as_removed_while_ec2_cannot_be_read(tmp_path: Path) -> None:
    tags = machine().tags | {names.TAG_BAKE: "bake-1"}
    del tags[names.TAG_CLAIM_UID]
    with_builder = snapshot(instances=(machine(tags=tags),))
    [launch] = look(HistoryRecorder(tmp_path / "h"), with_builder, 0)
    restarted = HistoryRecorder(tmp_path / "h")
    assert look(restarted, snapshot(instances=None), 1) == ()
    assert look(restarted, with_builder, 2) == ()
    [removal] = look(restarted, snapshot(), 3)
    assert (launch.is_builder, removal.reason) == (True, "its bake has ended")
