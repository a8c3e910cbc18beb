"""The status and the page show used memory beside requested memory. What is not measured does not count as zero."""

import json
import re

import msgspec

from agent.model.kubernetes import Node
from agent.report.serving.status_page import render_status_page
from agent.report.status import status_text
from agent.report.status_problems import status_and_headline
from tests.build import amounts, meta, pod, snapshot
from tests.report.fleets import drawn

GIB = 1 << 30


def fleet_with(used):
    nodes = tuple(Node(meta(name), allocatable=amounts("2", "4Gi"), ready="True") for name in ("full", "unread", "new"))
    pods = (pod("chart", memory="0", node="full"), pod("web", memory="1Gi", node="unread"))
    return drawn(snapshot(nodes=nodes, pods=pods, used_memory=used))[2]


def last_cells(fleet, width):
    rows = (
        re.split(r"  +", line) for line in status_text.format_node_table(fleet, status_text.Screen(width)).splitlines()
    )
    return {row[0]: row[-2:] for row in rows}


def test_each_node_shows_requested_and_used_memory_at_any_width():
    fleet = fleet_with({"default/chart": 3 * GIB})
    alike = {"NAME": ["MEM-REQ", "USED"], "new": ["0%", "0%"]}
    assert last_cells(fleet, 80) == alike | {"full": ["0%", "75%"], "unread": ["25%", "?"]}
    assert last_cells(fleet, None) == alike | {"full": ["0%", "75% 3Gi"], "unread": ["25% 1Gi", "?"]}


def test_total_excludes_unmeasured_nodes_and_says_so():
    fleet = fleet_with({"default/chart": 3 * GIB})
    text, html = (
        status_text.format_status(fleet, status_text.Screen()),
        render_status_page(fleet, status_and_headline(fleet), (), {}, None).decode(),
    )
    assert re.search(r"memory requested +1Gi of 12Gi +8%\nmemory used +3Gi of 8Gi +38%\n", text)
    assert "3Gi of 8Gi (38%)" in html
    assert all("memory excludes 1 node without metrics" in one for one in (text, html))
    document = json.loads(msgspec.json.encode(fleet))
    assert document["usedMemory"] == {"used": 3 * GIB, "allocatable": 8 * GIB, "unmeasuredNodes": 1}
    assert [node["usedMemory"] for node in document["nodes"]] == [3 * GIB, None, 0]


def test_used_memory_is_unknown_without_metrics():
    fleet = fleet_with({})
    assert re.search(r"memory used +not known\n", status_text.format_status(fleet, status_text.Screen()))
    assert {cells[1] for cells in last_cells(fleet, 80).values()} == {"USED", "?"}
    assert fleet.used_memory is None
