"""Helpers that test_plan_live.py shares with other tests."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from agent.cli import root
from tests.kube.install_server import InstallServer
from tests.report.example_plans import T0, catalogue, written

PLURALS = {
    "Pod": "api/v1/namespaces/default/pods",
    "Node": "api/v1/nodes",
    "NodePool": "apis/karpenter.sh/v1/nodepools",
    "NodeClaim": "apis/karpenter.sh/v1/nodeclaims",
    "CapacityBuffer": "apis/autoscaling.x-k8s.io/v1beta1/namespaces/default/capacitybuffers",
    "Deployment": "apis/apps/v1/namespaces/default/deployments",
}


@pytest.fixture
def server() -> Iterator[InstallServer]:
    there = InstallServer()
    yield there
    there.close()


def fill(server: InstallServer, *objects: dict[str, Any]) -> None:
    """As a list of the API shows them: without apiVersion and kind."""
    for obj in objects:
        item = {k: v for k, v in obj.items() if k not in {"apiVersion", "kind"}}
        server.store(f"/{PLURALS[obj['kind']]}/{obj['metadata']['name']}", item)


def run(server: InstallServer, folder: Path, *arguments: str) -> Result:
    kubeconfig = str(server.kubeconfig(folder / "admin.conf"))
    catalog = written(folder, "catalog.json", catalogue())
    return CliRunner().invoke(root, [*arguments, "--kubeconfig", kubeconfig, "--catalog", catalog, "--now", T0])
