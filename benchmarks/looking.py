"""`joinery status` of a large cluster: from the start of the process to its end, as somebody waits for it."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from datetime import UTC, datetime

import msgspec

from agent.report.serving.status_server import JSON, HttpResponse, StatusServer
from agent.report.status_document import FleetNode, ResourceUsage, StatusDocument
from benchmarks.report import Row

NODES = 1_000
RUNS = 10
SECONDS = 0.3


def measure() -> Iterator[Row]:
    """The daemon's answer is there already: it makes one for each cycle at most."""
    answer = msgspec.json.encode(_fleet())
    server = StatusServer("127.0.0.1:0", {"/api/v1/status": lambda: HttpResponse(answer, JSON)})
    if not server.start():
        raise RuntimeError("no free port on loopback")
    try:
        with tempfile.TemporaryDirectory(prefix="joinery-bench-") as folder:
            _run(server.address, folder)  # compiles the modules
            took = tuple(_run(server.address, folder) for _ in range(RUNS))
    finally:
        server.stop()
    yield Row(f"joinery status, {NODES:,} nodes", took, "s", SECONDS)


def _fleet() -> StatusDocument:
    now = datetime.now(UTC)
    resources = {"cpu": ResourceUsage(3, 4), "memory": ResourceUsage(9 << 30, 16 << 30), "pods": ResourceUsage(10, 110)}
    labels = {f"example.com/label-{number}": "value" for number in range(20)}
    nodes = tuple(
        FleetNode(
            name=f"i-{number:017x}",
            phase="Ready",
            since=now,
            node_claim=f"general-{number:05x}",
            node_pool="general",
            instance_type="m6i.xlarge",
            capacity_type="spot",
            zone="ap-northeast-2a",
            price_per_hour=0.07,
            created_at=now,
            resources=resources,
            labels=labels,
        )
        for number in range(NODES)
    )
    return StatusDocument(now, "team", "ap-northeast-2", resources=resources, nodes=nodes)


def _run(address: str, folder: str) -> float:
    # As an installation has them, wherever the benchmarks run.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    environment["PYTHONPYCACHEPREFIX"] = folder
    began = time.perf_counter()
    command = [sys.executable, "-m", "agent", "status", "--address", address]
    subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=True)
    return time.perf_counter() - began
