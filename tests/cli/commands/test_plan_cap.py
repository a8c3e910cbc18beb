"""A burst that would exceed maxPricePerHour gets as many nodes as fit under the cap."""

import json
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from agent.cli import root

GENERAL = Path(__file__).parents[3] / "examples/general.yaml"


@pytest.mark.parametrize(("replicas", "cpu", "cap", "least"), [(60, "7", 5, 16), (12, "1500m", 0.5, 5)])
def test_a_burst_gets_nodes_under_the_cap(tmp_path, replicas, cpu, cap, least):
    pool, node_class = yaml.safe_load_all(GENERAL.read_text())
    pool["spec"]["limits"] = {"cpu": 1000}
    container = {"name": "c", "image": "nginx", "resources": {"requests": {"cpu": cpu, "memory": "2Gi"}}}
    template = {"metadata": {"labels": {"app": "burst"}}, "spec": {"containers": [container]}}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": "burst"}}, "template": template}
    burst = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "burst"}, "spec": spec}
    (tmp_path / "burst.yaml").write_text(yaml.safe_dump_all([pool, node_class, burst]))
    arguments = ["plan", "-f", str(tmp_path / "burst.yaml"), "--set", f"maxPricePerHour={cap}", "-o", "json"]
    plan = json.loads(CliRunner().invoke(root, arguments).stdout)
    assert least <= len(plan["placements"]) < replicas
    assert {why["code"] for pod in plan["unschedulable"] for why in pod["reasons"]} == {"MaxPricePerHour"}
