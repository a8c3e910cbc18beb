"""Drift causes databases and single replicas no more downtime than a restart, and data loss is reported."""

import pytest

from agent.model import names
from tests.chat import Chat
from tests.virtual.drift_helpers import nodes, roll
from tests.virtual.kept_nodes_helpers import put_volume
from tests.virtual.models import workloads
from tests.virtual.models.api_server import NODES, PODS
from tests.virtual.models.components import condition, is_ready
from tests.virtual.models.failures import Kubelets
from tests.virtual.models.websites import APPS, Website
from tests.virtual.models.workloads import Deployment
from tests.virtual.models.world import World
from tests.virtual.told_helpers import Watched, world_with

DEFAULT = "/api/v1/namespaces/default"


@pytest.fixture
def world():
    with World(1, listenAddress="none") as running:
        running.pool(disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "0s"})
        Kubelets(running)
        running.start("one")
        yield running


def keep_running(world, name, template):
    """Create the pod again whenever it has ended, as a StatefulSet or an operator does."""

    def reconcile():
        if world.cluster.get(f"{DEFAULT}/pods/{name}") is None:
            world.cluster.put(f"{DEFAULT}/pods/{name}", template.pod())

    world.components.controllers.append(reconcile)
    world.components.soon()


def drift(world, seconds=1200):
    """Let all nodes drift. Return the most pods that were down at once, and those that had to wait for a node."""
    old, wanted = nodes(world), len(world.cluster.items(PODS))
    most_down, pending = 0, set()
    roll(world, 1)
    for _ in range(seconds):
        world.run(1)
        serving = [
            pod for pod in world.cluster.items(PODS) if is_ready(pod) and "deletionTimestamp" not in pod["metadata"]
        ]
        most_down = max(most_down, wanted - len(serving))
        pending.update(world.pending())
    assert old.isdisjoint(nodes(world))
    return most_down, pending


def run_databases(world):
    world.pool(disruption={"consolidateAfter": "10m"})
    for name in ("orders", "sessions", "queue"):
        uid = world.cluster.put(f"{APPS}/statefulsets/{name}", {"metadata": {}, "spec": {}})["metadata"]["uid"]
        slow = {workloads.START_SECONDS: "40"}
        keep_running(
            world, f"{name}-0", Deployment(name, cpu="1500m", owner="StatefulSet", owner_uid=uid, annotations=slow)
        )
        world.run(200)


def test_drift_restarts_single_replica_databases_one_at_a_time(world):
    run_databases(world)

    assert drift(world) == (1, set())


def test_database_is_not_evicted_for_capacity_that_another_is_about_to_use(world):
    run_databases(world)
    roll(world, 1)
    world.until(lambda: any("deletionTimestamp" in pod["metadata"] for pod in world.cluster.items(PODS)), step=0.5)
    world.components.paused = True  # the first database's successor is created late
    world.run(10)
    world.pool(disruption={"consolidateAfter": "10m", "budgets": [{"nodes": "2"}]})
    world.run(60)

    assert len(world.cluster.items(PODS)) == 2
    world.components.paused = False
    world.until(lambda: all("generation" in claim["metadata"]["labels"] for claim in world.claims()), 1200, 10)


def test_a_site_serves_and_deploys_while_new_nodes_get_no_network(world):
    agent = Deployment(
        "calico", cpu="0", memory="0", owner="DaemonSet", extra={"tolerations": [{"operator": "Exists"}]}
    )
    made = world.cluster.put(f"{APPS}/daemonsets/calico-node", {"metadata": {}, "spec": {"template": agent.pod()}})
    agent.owner_uid = made["metadata"]["uid"]
    has_network, can_start = {}, True

    def start_agents():
        for node in sorted(world.cluster.objects[NODES].keys() - has_network.keys()):
            has_network[node] = can_start
            pod = agent.pod() | {"status": {"phase": "Running", "conditions": [condition("Ready", str(can_start))]}}
            pod["spec"]["nodeName"] = node
            world.cluster.put(f"{DEFAULT}/pods/calico-{node}", pod)

    world.components.controllers.append(start_agents)
    world.components.has_image = lambda _, node: has_network[node]
    site = Website(world)
    world.run(300)
    old, began, can_start = nodes(world), world.fibers.now, False
    roll(world, 1)
    world.run(800)
    site.deploy()
    world.run(300)

    assert site.fewest_since(began) == 1
    assert [pod["metadata"]["labels"][names.POD_TEMPLATE_HASH] for pod in site.pods()] == ["rev1"]
    assert nodes(world) == old
    assert any(key.startswith("join/") for key in world.processes[-1].cycle_logger.last()[1].stored.backoffs)
    can_start = True
    world.until(lambda: old.isdisjoint(nodes(world)), 1800, 30)
    assert is_ready(site.pods()[0])


def test_data_lost_to_spot_interruption_is_posted_and_never_posted_as_resolved(tmp_path):
    with Chat() as chat, world_with(chat, tmp_path) as world:
        world.template(requirements=[{"key": names.CAPACITY_TYPE, "operator": "In", "values": ["spot"]}])
        watched = Watched(world)
        put_volume(world, watched.instance.id)
        watched.wait(5)
        world.cloud.take_back(watched.instance)
        watched.wait(15)
        configmap = "/api/v1/namespaces/joinery-system/configmaps/joinery-approvals"
        world.cluster.change(configmap, {"data": {"backoffs": None}})  # as `joinery resume` does
        watched.wait(7)

        warning, loss, disk = chat.lines
        assert warning.startswith("data is on a spot instance")
        assert loss.startswith(f"node {watched.instance.id} was lost with its data")
        assert "was left behind, and still costs money" in disk
        assert "DataLost" not in str(watched.reporting.published()[2].trouble)


def test_retained_pv_blocks_node_removal_with_a_warning_until_it_is_deleted(tmp_path):
    with Chat() as chat, world_with(chat, tmp_path) as world:
        watched, volume = Watched(world), "/api/v1/persistentvolumes/disk"
        claim = put_volume(world, watched.instance.id)
        world.cluster.change(volume, {"spec": {"persistentVolumeReclaimPolicy": "Retain"}})
        world.components.deploy("web", 0)
        world.cluster.remove(claim)
        watched.wait(16)

        assert watched.instance.alive
        assert [
            "(this destroys the data of that volume):\n  `kubectl delete pv disk`" in line for line in chat.lines
        ] == [True]
        world.cluster.remove(volume)
        watched.wait(3)
        assert not watched.instance.alive
