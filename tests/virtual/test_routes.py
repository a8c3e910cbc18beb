"""Beside a node that is down, Calico's BGP gives a new node no routes for four minutes, although its pod is ready."""

import pytest

from agent.model import names
from tests.virtual.drift_helpers import roll
from tests.virtual.models import failures
from tests.virtual.models.api_server import NODES
from tests.virtual.models.calico import Mesh
from tests.virtual.models.components import is_ready
from tests.virtual.models.websites import Website
from tests.virtual.models.world import World


@pytest.mark.parametrize("move", ["drift", "replace"])
def test_no_replica_is_moved_to_a_node_without_routes(move):
    with World(1, idle_seconds=60) as world:
        failures.Kubelets(world)
        world.start("one")
        world.run(20)
        mesh = Mesh(world)
        worker = failures.add_fixed_worker(world) if move == "replace" else ""
        site = Website(world, replicas=3)
        world.run(200)
        failures.hang(world, world.foreign[1])
        old = {pod["spec"]["nodeName"] for pod in site.pods()}
        if worker:
            world.cluster.change(f"/{NODES}/{worker}", {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
        else:
            roll(world, 1)

        def has_moved():
            hosts = {pod["spec"]["nodeName"] for pod in site.pods() if "nodeName" in pod["spec"]}
            assert all(map(mesh.has_routes, hosts))
            return hosts.isdisjoint(old) and sum(map(is_ready, site.pods())) == 3

        world.until(has_moved, 600, 2)
