"""examples/general.yaml can be planned before any EC2NodeClass exists, and then applied unchanged."""

import json
import re

import pytest
import yaml
from click.testing import CliRunner

from agent.cli import root
from agent.kube import api_paths
from agent.kube.raw_objects import list_items
from agent.sim import example_manifests
from agent.sim.aws.prices import simulated_price
from agent.sim.aws.subprocess_client import REGION
from agent.sim.sandbox import create_objects, list_nodeclaims
from tests.real.cluster.processes import wait_until
from tests.sim.first_pool_helpers import WEB
from tests.sim.rig import brisk_sandbox


@pytest.mark.slow
def test_example_pool_is_planned_at_regional_prices_and_then_runs_a_pod(server, tmp_path):
    with brisk_sandbox(tmp_path, server) as sandbox:
        here = sandbox.environment | {"KUBECONFIG": str(sandbox.kubeconfig), "JOINERY_SETTINGS": str(sandbox.settings)}

        def planned(*documents):
            (tmp_path / "edit.yaml").write_text(yaml.safe_dump_all(documents))
            done = CliRunner().invoke(root, ["plan", "--with", str(tmp_path / "edit.yaml"), "-o", "json"], env=here)
            assert done.exit_code == 0, done.output
            return json.loads(done.stdout)["actions"], done.stderr

        create_objects(sandbox.api, [WEB])
        sandbox.start_daemon()
        pool, node_class = example_manifests.load_example("general.yaml")
        wait_until(
            "the daemon knows the prices",
            lambda: not re.search("come with Joinery|built-in prices", planned(pool, node_class)[1]),
        )
        for capacity_type in ("spot", "on-demand"):
            pool["spec"]["template"]["spec"]["requirements"][0]["values"] = [capacity_type]
            [launch], notes = planned(pool, node_class)
            assert (
                launch["price"] == simulated_price(REGION, launch["instanceType"], launch["zone"], capacity_type) / 1e9
            )
            assert "the subnets of EC2NodeClass general were not looked up" in notes

        create_objects(sandbox.api, example_manifests.load_example("general.yaml"))
        wait_until(
            "the pod runs",
            lambda: list_items(sandbox.api, api_paths.pods("default"))[0]["status"]["phase"] == "Running",
        )
        [claim] = list_nodeclaims(sandbox.api)
        assert claim["metadata"]["labels"]["node.kubernetes.io/instance-type"] == launch["instanceType"]
        assert not launch["instanceType"].startswith("t")
