"""A pod that says which operating system it needs."""

import msgspec

from agent import wire
from agent.core.decide import decide
from agent.model import names
from agent.model.kubernetes import Node, Pod
from tests.build import amounts, meta, snapshot


def needing(os: str) -> Pod:
    read = wire.pod(msgspec.json.encode({"metadata": {"name": "web"}, "spec": {"os": {"name": os}}}))
    return msgspec.structs.replace(read, unschedulable=True)


def test_a_windows_pod_gets_no_linux_node() -> None:
    assert len(decide(snapshot(pods=(needing("linux"),))).launches) == 1
    plan = decide(snapshot(pods=(needing("windows"),)))
    assert plan.launches == ()
    assert "launches only Linux nodes" in plan.scheduling_failures[0].reasons[0][1].message


def test_windows_pod_is_scheduled_on_an_existing_windows_node() -> None:
    nodes = tuple(Node(meta(os, labels={names.OS: os}), allocatable=amounts()) for os in ("linux", "windows"))
    assert [p.node for p in decide(snapshot(pods=(needing("windows"),), nodes=nodes)).placements] == ["windows"]
