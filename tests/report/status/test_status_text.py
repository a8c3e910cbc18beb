"""The text of `joinery status`, on a terminal and in a pipe."""

import re

import msgspec

from agent.report.status import status_text
from agent.report.status.status_text import Screen
from agent.report.status_document import DaemonStatus, Problem
from tests.report.fleets import drawn

TERMINAL = Screen(80, 24)
COLOURED = Screen(80, 24, colour=True)


def test_status_shows_problem_once_then_cost_then_usage_bars_then_node_rows() -> None:
    _, _, fleet = drawn()
    lines = status_text.format_status(fleet, TERMINAL).splitlines()
    assert lines[0] == "Pod default/huge cannot get a node."
    assert sum("cannot get a node" in line or "pending" in line for line in lines) == 1
    money = lines.index("") + 1
    assert lines[money - 2].strip() == "joinery explain pod/default/huge"
    assert lines[money] == "$0.294/h  $214.62/month  94% idle  spot saves $0.070/h"
    assert lines[money + 1] == "$0.242/h of that is for nodes that Joinery launched"
    assert lines[money + 2] == "list prices, for instances only"
    assert re.fullmatch(r"cpu requested +1 of 6 +17%  █{4}░{20}", lines[money + 3])
    assert next(line for line in lines if line.startswith("NAME")).split() == [
        "NAME",
        "POOL",
        "TYPE",
        "PRICE",
        "PHASE",
        "MEM-REQ",
        "USED",
    ]
    at = next(n for n, line in enumerate(lines) if "Draining 90s" in line)
    assert lines[at + 1] == "  node i-2 has been empty for 31 s"


def test_several_pending_pods_are_counted() -> None:
    _, _, fleet = drawn()
    other = msgspec.structs.replace(fleet.pending_pods[0], name="default/other")
    text = status_text.format_status(
        msgspec.structs.replace(fleet, pending_pods=(*fleet.pending_pods, other)), TERMINAL
    )
    assert "2 pending pods, 2 of them unschedulable" in text


def test_lines_fit_an_eighty_column_terminal() -> None:
    _, _, fleet = drawn()
    long = "a sentence of many words " * 12
    fleet = msgspec.structs.replace(fleet, trouble=(Problem("NodePool", "workers", "x", long),))
    for draw in (
        status_text.format_status,
        status_text.format_node_table,
        status_text.format_pool_table,
        status_text.format_pending_table,
    ):
        for wide in (False, True):
            assert max(map(len, draw(fleet, TERMINAL, wide=wide).splitlines())) <= 80 + 45 * wide


def test_node_names_are_never_truncated() -> None:
    _, _, fleet = drawn()
    text = status_text.format_node_table(fleet, TERMINAL)
    assert all(node.name in text for node in fleet.nodes)


def test_piped_output_has_one_line_per_object_without_truncation_bars_or_color() -> None:
    _, _, fleet = drawn()
    text = status_text.format_pending_table(fleet, Screen())
    [heading, row] = text.splitlines()
    assert heading.split() == ["NAME", "AGE", "CPU", "MEMORY", "REASON"]
    assert row.endswith(fleet.pending_pods[0].message)
    assert not re.search("[\033█░…]", status_text.format_status(fleet, Screen(), wide=True))


def test_color_is_used_only_when_enabled() -> None:
    _, _, fleet = drawn()
    coloured = status_text.format_status(fleet, COLOURED)
    assert "\033[33m" in coloured
    assert re.sub("\033\\[[0-9]+m", "", coloured) == status_text.format_status(fleet, TERMINAL)


def test_control_characters_in_cluster_text_are_replaced() -> None:
    _, _, fleet = drawn()
    pod = msgspec.structs.replace(fleet.pending_pods[0], message="a\033[2Jb\nc")
    text = status_text.format_pending_table(msgspec.structs.replace(fleet, pending_pods=(pod,)), Screen())
    assert "a [2Jb c" in text


def test_status_says_if_daemon_is_on_standby_in_dry_run_or_stalled() -> None:
    _, _, fleet = drawn()
    standby = msgspec.structs.replace(fleet, daemon=DaemonStatus("1", leading=False, leader="cp-2_17"))
    assert "; this daemon is on standby, cp-2_17 is the leader." in status_text.format_status(standby, Screen())
    observer = msgspec.structs.replace(fleet, daemon=DaemonStatus("1", dry_run=True))
    assert "only observing (--dry-run)" in status_text.format_status(observer, Screen())
    stuck = msgspec.structs.replace(fleet, daemon=DaemonStatus("1", cycle_age_seconds=90))
    assert "The daemon has not finished a cycle for 90 s" in status_text.format_status(stuck, Screen())
