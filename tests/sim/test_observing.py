"""`joinery run --dry-run` beside a cluster whose pods wait: nothing is written, and `joinery report` adds it up."""

import json
import re
from pathlib import Path

import pytest

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import list_items
from agent.report.records.dry_run_recorder import read_dry_run_lines
from agent.sim.daemon_process import DaemonProcess
from agent.sim.example_manifests import load_example
from agent.sim.sandbox import create_objects
from tests.real.cluster.processes import wait_until
from tests.sim.aws.server import Server
from tests.sim.rig import FEW, brisk_sandbox

pytestmark = pytest.mark.slow

WRITTEN = {
    "claims": api_paths.node_claims(),
    "leases": api_paths.leases("joinery-system"),
    "pools": api_paths.node_pools(),
    "classes": api_paths.node_classes(),
    "secrets": api_paths.secrets("kube-system"),
}
"""Whatever a daemon writes that no other part of the sandbox does."""


def _versions(api: KubeApi) -> dict[str, dict[str, str]]:
    return {
        kind: {o["metadata"]["name"]: o["metadata"]["resourceVersion"] for o in list_items(api, path)}
        for kind, path in WRITTEN.items()
    }


def _wanted(record: Path) -> int:
    """Pods that the last line would have bought nodes for."""
    if not record.exists():
        return 0
    lines, _ = read_dry_run_lines(record)
    return sum(len(w.pods) for w in lines[-1].wanted) if lines else 0


def test_dry_run_writes_only_its_record_and_report_shows_what_it_would_have_launched(
    server: Server, tmp_path: Path
) -> None:
    with brisk_sandbox(tmp_path, server, *FEW) as sandbox:
        for name in ("worker-scalable.yaml", "five-scan-workers.yaml"):
            create_objects(sandbox.api, load_example(name))
        wait_until("the fixed nodes", lambda: sandbox.ready_fixed_count() == len(FEW))
        before, machines = _versions(sandbox.api), sandbox.ec2.instances()
        settings = ["--settings", str(sandbox.settings)]
        command = ["run", *settings, "--kubeconfig", str(sandbox.daemon_kubeconfig), "--dry-run"]
        daemon = DaemonProcess(command, sandbox.environment, tmp_path / "joinery.log")
        try:
            wait_until("five pods would have had nodes", lambda: _wanted(tmp_path / "observed.jsonl") == 5)
        finally:
            daemon.stop()
        assert daemon.process.returncode == 0
        assert _versions(sandbox.api) == before
        assert sandbox.ec2.instances() == machines
        said = sandbox.joinery("report", *settings)
        found = json.loads(sandbox.joinery("report", *settings, "-o", "json"))
    assert re.search(r"Joinery would have launched \d+ nodes? for", said), said
    assert "in NodePool worker-scalable" in said
    assert float(found["fixedCost"]) > 0
    assert found["removed"] == []
