"""A pending pod that could run gets a node, and no node is launched for a pod that will not be rescheduled."""

import pytest

from agent.model import names
from tests.virtual.checks.history import Launched
from tests.virtual.models import workloads
from tests.virtual.models.api_server import NODES, PODS, path_of, stamp
from tests.virtual.models.cloud import ZONES
from tests.virtual.models.components import Joining, is_ready
from tests.virtual.models.websites import Website
from tests.virtual.models.world import World

DRIVER_LABEL = "topology.ebs.csi.aws.com/zone"


def start(world, *capacity):
    wanted = {names.INSTANCE_TYPE: ["t3.medium"], names.CAPACITY_TYPE: ["on-demand", *capacity]}
    world.template(requirements=[{"key": key, "operator": "In", "values": values} for key, values in wanted.items()])
    world.start("one")
    world.run(20)


def site(world, name, replicas, cpu, **more):
    return Website(world, name, replicas, template=workloads.Deployment(name, cpu=cpu, memory="256Mi", **more))


def bought(world):
    return [one for one in world.record.history if isinstance(one, Launched) and one.ours]


def serves(website):
    return sum(map(is_ready, website.pods())) == website.replicas


def run_driver(world, start_seconds, label):
    """Start a DaemonSet's pod on each new node, which gives the node a label once it is ready."""
    launched = world.cloud.on_launch

    def arrive(instance):
        pod = workloads.Deployment("driver", cpu="10m", memory="10Mi", owner="DaemonSet").pod()
        pod["spec"] |= {"nodeName": instance.id, "tolerations": [{"operator": "Exists"}]}
        path = f"/api/v1/namespaces/default/pods/driver-{instance.id}"
        world.cluster.put(path, pod)
        world.fibers.after(start_seconds, lambda: register(instance, path))

    def register(instance, path):
        ready = {"type": "Ready", "status": "True", "lastTransitionTime": stamp(world.cluster.now())}
        world.cluster.change(path, {"status": {"phase": "Running", "conditions": [ready]}})
        world.cluster.change(f"/{NODES}/{instance.id}", {"metadata": {"labels": {label: instance.zone}}})

    def on_launch(instance):
        launched(instance)
        world.fibers.after(50, lambda: arrive(instance))

    world.cloud.on_launch = on_launch
    world.components.suits = lambda node, _: DRIVER_LABEL in node["metadata"]["labels"]


def test_a_new_node_waits_for_the_driver_whose_label_its_pod_needs():
    with World(idle_seconds=60) as world:
        start(world)
        run_driver(world, 180, DRIVER_LABEL)
        database = site(world, "db", 1, "500m")
        world.until(lambda: serves(database), 400)
        assert len(bought(world)) == 1


@pytest.mark.parametrize(("start_seconds", "limit"), [(180, 500), (10**6, 1200)], ids=["starts", "never starts"])
def test_new_node_is_removed_if_its_daemonsets_do_not_add_the_label_its_pod_needs(start_seconds, limit):
    with World(idle_seconds=60) as world:
        start(world)
        run_driver(world, start_seconds, "other")
        site(world, "db", 1, "500m")
        world.run(limit)
        assert (len(bought(world)), world.claims()) == (1, [])


@pytest.mark.parametrize(("stop_seconds", "nodes"), [(60, 1), (14400, 2)])
def test_a_pod_that_preempts_gets_a_node_if_its_victim_is_slow(stop_seconds, nodes):
    with World(idle_seconds=60) as world:
        start(world)
        worker = site(world, "worker", 1, "1500m", grace_seconds=14400)
        world.run(300)
        [victim] = worker.pods()
        slow = {"metadata": {"annotations": {workloads.STOP_SECONDS: str(stop_seconds)}}}
        world.cluster.change(path_of(PODS, victim), slow)
        worker.scale(0)
        api = site(world, "api", 1, "1500m", extra={"priority": 1000})
        world.run(0.1)
        change = world.cluster.change
        change(path_of(PODS, api.pods()[0]), {"status": {"nominatedNodeName": victim["spec"]["nodeName"]}})
        # kube-scheduler keeps the nomination while the victim ends.
        dropped = {"status": {"nominatedNodeName": None}}
        world.cluster.change = lambda path, patch: None if patch == dropped else change(path, patch)
        world.until(lambda: serves(api), 360)
        assert len(bought(world)) == nodes


def test_a_broken_zone_is_still_avoided_when_the_only_type_is_suspected_too():
    with World(idle_seconds=60, registrationTimeoutSeconds=120) as world:
        start(world)
        world.components.joining = lambda instance: Joining(None) if instance.zone == ZONES[0] else Joining()
        pinned = site(world, "pinned", 1, "1500m", selector={names.ZONE: ZONES[0]})
        world.until(lambda: len(bought(world)) == 4, 900)
        pinned.scale(0)
        world.until(lambda: not world.claims(), 300)
        web = site(world, "web", 1, "1500m")
        world.until(lambda: serves(web), 120)
        assert [claim["metadata"]["labels"][names.ZONE] for claim in world.claims()] == [ZONES[1]]


def test_nothing_is_launched_when_ec2_has_no_capacity_for_the_cheaper_replacement():
    with World(idle_seconds=60) as world:
        world.cloud.capacity["*", "*", "spot"] = 0
        world.pool(disruption={"consolidationPolicy": "WhenEmptyOrUnderutilized", "consolidateAfter": "1m"})
        start(world, "spot")
        site(world, "web", 2, "1500m")
        world.run(1500)
        assert len(bought(world)) == 2


def test_empty_node_is_removed_early_at_max_nodes_if_a_pod_needs_a_larger_one():
    with World(idle_seconds=60, maxNodes=1) as world:
        world.pool(disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "2h"})
        world.start("one")
        world.components.deploy("small", 1, cpu="1", selector={names.INSTANCE_TYPE: "t3.medium"})
        world.run(300)
        world.components.deploy("small", 0)
        world.components.deploy("large", 1, cpu="3")
        world.run(900)
        assert (world.pending(), [kind for kind, _, _ in world.fleet()]) == ((), ["t3.xlarge"])
