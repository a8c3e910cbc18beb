"""A node's startup timings, from a simulated instance through the real daemon to `joinery explain`."""

import json

import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.kube import api_paths
from agent.kube.raw_objects import list_items
from agent.sim.example_manifests import load_example
from agent.sim.sandbox import create_objects, list_nodeclaims
from tests.real.cluster.processes import wait_until
from tests.sim.first_pool_helpers import WEB
from tests.sim.rig import brisk_sandbox


@pytest.mark.slow
def test_all_startup_steps_are_shown_even_after_daemon_stops_and_pod_is_deleted(server, tmp_path):
    with brisk_sandbox(tmp_path, server) as sandbox:
        here = sandbox.environment | {"KUBECONFIG": str(sandbox.kubeconfig), "JOINERY_SETTINGS": str(sandbox.settings)}

        def conditions():
            return {
                c["type"]
                for claim in list_nodeclaims(sandbox.api)
                for c in claim.get("status", {}).get("conditions", ())
            }

        daemon = sandbox.start_daemon()
        create_objects(sandbox.api, [*load_example("general.yaml"), WEB])
        wait_until("the first pod is recorded", lambda: "PodStarted" in conditions())
        daemon.stop()
        sandbox.api.merge_patch("/apis/apps/v1/namespaces/default/deployments/web", {"spec": {"replicas": 0}})
        wait_until("the pod is gone", lambda: not list_items(sandbox.api, api_paths.pods("default")))
        [claim] = list_nodeclaims(sandbox.api)
        done = CliRunner().invoke(root, ["explain", f"node/{claim['status']['nodeName']}", "-o", "json"], env=here)
        startup = json.loads(done.stdout)["startup"]
        assert list(startup["steps"]) == ["request", "boot", "userData", "join", "ready", "firstPod"]
        assert startup["readySeconds"] == sum(startup["steps"].values()) - startup["steps"]["firstPod"]
        assert startup["baked"] is False
