"""GitOps prunes, nightly shutdowns, restores and reboots lose no data and leak no instance."""

from datetime import timedelta

import pytest

from agent.model import names
from agent.report.status_problems import problems_needing_attention
from tests.virtual.kept_nodes_helpers import Story, put_volume
from tests.virtual.models.api_server import CLAIMS, NODES, PODS, POOLS, path_of
from tests.virtual.models.components import Joining
from tests.virtual.models.websites import Website
from tests.virtual.models.workloads import Deployment
from tests.virtual.models.world import APPROVALS, POOL, World

POOL_PATH = f"/{POOLS}/{POOL}"
WITH_AND_WITHOUT_QUEUE = pytest.mark.parametrize("world", [{}, {"interruptionQueue": "notices"}], indirect=True)


@pytest.fixture
def world(request):
    with World(seed=1, leaseDurationSeconds=300, **getattr(request, "param", {})) as made:
        yield made


@pytest.fixture
def story(world):
    return Story(world)


def troubles(world):
    return {trouble.code: trouble.message for trouble in problems_needing_attention(world.processes[-1].status())}


def annotate(world, path, key, value):
    world.cluster.change(path, {"metadata": {"annotations": {key: value}}})


def with_volume(story):
    """Return the instance of a database with a bound local volume."""
    story.deploy("db", 1)
    put_volume(story.world, story.node_of("db"))
    story.world.run(10)
    return story.world.cloud.instances[story.node_of("db")]


def with_folder(story, replicas=1, cpu="1"):
    """Return a Deployment whose pods write to a hostPath, and the instance of the first."""
    container = {"name": "db", "resources": {"requests": {"cpu": cpu}}}
    container["volumeMounts"] = [{"name": "rows", "mountPath": "/rows"}]
    spec = {"containers": [container], "volumes": [{"name": "rows", "hostPath": {"path": "/srv/rows"}}]}
    site = Website(story.world, "db", replicas, template=Deployment("db", extra=spec))
    story.world.run(250)
    return site, story.world.cloud.instances[story.node_of("db")]


# GitOps.


@pytest.mark.parametrize("finalizers", [[], ["foregroundDeletion"]], ids=["background", "foreground"])
def test_pruned_and_reapplied_pool_loses_no_data_and_launches_nodes_again(world, story, finalizers):
    instance = with_volume(story)
    manifest = world.cluster.get(POOL_PATH) | {"metadata": {}, "status": {}}
    world.cluster.change(POOL_PATH, {"metadata": {"finalizers": finalizers}})
    [claim] = world.claims()
    for path in (POOL_PATH, path_of(CLAIMS, claim)):
        world.cluster.answer("DELETE", path, b"{}")
    world.run(60)
    if finalizers:
        [owner] = world.claims()[0]["metadata"]["ownerReferences"]
        assert owner["blockOwnerDeletion"] is False
        world.cluster.remove(POOL_PATH)  # as the garbage collector then does

    assert "PersistentVolumeClaim default/data" in troubles(world)["NodeKept"]
    world.cluster.put(POOL_PATH, manifest)
    story.deploy("large", 1, cpu="3500m")
    world.run(1200)
    assert (instance.state, story.node_of("db")) == ("running", instance.id)
    assert story.node_of("large") not in {None, instance.id}
    assert not any("deletionTimestamp" in claim["metadata"] for claim in world.claims())
    assert (len(world.claims()), troubles(world)) == (2, {})


def prune(world):
    """Delete the pool and its claims, and return the pool's manifest."""
    manifest = world.cluster.get(POOL_PATH) | {"metadata": {}, "status": {}}
    for path in (POOL_PATH, *(path_of(CLAIMS, claim) for claim in world.claims())):
        world.cluster.answer("DELETE", path, b"{}")
    return manifest


def test_record_of_a_data_directory_survives_two_pool_prunes(world, story):
    site, instance = with_folder(story)
    site.scale(0)
    for seconds_away in (600, 0):
        manifest = prune(world)
        world.run(seconds_away)
        world.cluster.put(POOL_PATH, manifest)
        world.run(600)
    [claim] = world.claims()
    assert (instance.state, "deletionTimestamp" in claim["metadata"]) == ("running", False)


def test_impaired_and_deleted_node_of_pruned_pool_is_retained_until_marked_disposable(world, story):
    instance = with_volume(story)
    prune(world)
    world.run(60)
    instance.impaired_at = world.fibers.now
    world.run(900)
    assert instance.alive
    world.cluster.answer("DELETE", f"/{NODES}/{instance.id}", b"{}")
    world.run(600)
    assert instance.alive
    world.cluster.change(f"/{NODES}/{instance.id}", {"metadata": {"annotations": {names.DISPOSABLE: "true"}}})
    world.run(600)
    assert not instance.alive


def test_deleting_a_disposable_nodeclaim_terminates_its_instance_despite_data(world, story):
    instance = with_volume(story)
    claim = path_of(CLAIMS, world.claims()[0])
    world.cluster.change(claim, {"metadata": {"annotations": {names.DISPOSABLE: "true"}}})
    world.run(600)
    assert instance.alive
    world.cluster.answer("DELETE", claim, b"{}")
    world.run(600)
    assert not instance.alive


# Data that only a pod shows.


@WITH_AND_WITHOUT_QUEUE
def test_data_directory_survives_pod_deletion_two_nightly_shutdowns_and_daemon_restarts(world, story):
    site, instance = with_folder(story)
    for night in ("first", "second"):
        world.cloud.power_off(instance)
        world.components.silent.add(instance.id)
        world.components.make_unready(instance.id)
        world.run(300)
        for pod in site.pods():
            if pod["spec"].get("nodeName") == instance.id:
                world.cluster.remove(path_of(PODS, pod))
        world.processes[-1].kill()
        world.start(night)
        world.run(2400)
        assert instance.state == "stopped"
        instance.states.append((world.fibers.now, "running"))
        world.components.silent.clear()
        world.components.make_ready(instance.id)
        world.run(900)
        assert instance.state == "running"
    assert "wrote to /srv/rows on its disk" in troubles(world)["NodeKept"]


@pytest.mark.parametrize("word", ["record", "node"])
def test_directory_of_a_deleted_workload_is_reported_until_marked_disposable(world, story, word):
    site, instance = with_folder(story)
    site.scale(0)
    world.run(300)
    assert (instance.alive, troubles(world)) == (True, {})
    world.run(1000)
    [claim] = world.claims()
    assert f"kubectl annotate nodeclaim {claim['metadata']['name']} joinery.sh/data-" in troubles(world)["NodeKept"]
    if word == "record":
        annotate(world, path_of(CLAIMS, claim), names.OBSERVED_DATA, None)
    else:
        annotate(world, f"/{NODES}/{instance.id}", names.DISPOSABLE, "true")
    world.run(300)
    assert (instance.alive, troubles(world)) == (False, {})


def test_directory_of_a_pod_marked_disposable_does_not_block_node_removal(world, story):
    site, instance = with_folder(story)
    annotate(world, path_of(PODS, site.pods()[0]), names.DISPOSABLE, "true")
    world.run(30)
    site.scale(0)
    world.run(300)
    assert not instance.alive


@pytest.mark.parametrize("left", [0, 1])
def test_directories_of_scaled_down_replicas_block_node_removal_until_marked_disposable(world, story, left):
    site, _ = with_folder(story, replicas=3, cpu="3")
    assert story.size() == 3
    site.scale(left)
    world.run(600)
    assert story.size() == 3
    world.cluster.put("/api/v1/namespaces/default", {"metadata": {"annotations": {names.DISPOSABLE: "true"}}})
    world.run(600)
    assert story.size() == left


# A shutdown from within.


@WITH_AND_WITHOUT_QUEUE
def test_poweroff_stops_a_node_with_data_and_terminates_one_without(world, story):
    database = with_volume(story)
    story.deploy("web", 1, cpu="3500m")
    plain = world.cloud.instances[story.node_of("web")]
    for instance in (database, plain):
        world.cloud.power_off(instance)
    world.run(900)
    assert (database.state, plain.alive) == ("stopped", False)


@WITH_AND_WITHOUT_QUEUE
def test_instance_that_powers_off_after_a_failed_join_is_terminated(world, story):
    world.components.joining = lambda _: Joining(boot_seconds=None)
    story.deploy("web", 1)
    [instance] = (instance for instance in world.cloud.alive() if instance.fleet)
    world.cloud.power_off(instance)
    world.run(150)
    assert not instance.alive
    assert "JoinFailed" in troubles(world)
    assert any(key.startswith("join/") for key in story.plan().stored.backoffs), "its zone is avoided"


def test_spot_instance_is_not_configured_to_stop_on_shutdown(world):
    world.template(requirements=[{"key": names.CAPACITY_TYPE, "operator": "In", "values": ["spot"]}])
    world.start("one")
    world.components.deploy("web", 1)
    world.run(200)
    assert [instance.stops for instance in world.cloud.alive() if instance.fleet] == [False]


# A control plane that has forgotten its machines.


def forget_a_node(story):
    """Buy a node, and take it out of etcd with its claim while the daemon is down. Return its instance."""
    world = story.world
    story.deploy("web", 1)
    instance = world.cloud.instances[story.node_of("web")]
    world.processes[-1].kill()
    story.deploy("web", 0)
    world.cluster.remove(path_of(CLAIMS, world.claims()[0]))
    world.cluster.remove(f"/{NODES}/{instance.id}")
    return instance


@pytest.mark.parametrize("command", ["reboot-instances", "start-instances"])
def test_adopted_instance_without_a_node_is_retained_and_no_pod_waits_for_it(world, story, command):
    instance = forget_a_node(story)
    if command == "start-instances":
        world.cloud.stop(instance)
    world.start("restored")
    world.run(600)
    world.cluster.change(APPROVALS, {"data": {"adoptUntil": (world.cluster.now() + timedelta(minutes=10)).isoformat()}})
    world.run(3600)
    assert instance.alive
    assert list(troubles(world)) == ["NodeMissing"]
    assert world.claims()[0]["metadata"]["annotations"][names.OBSERVED_DATA] == '{"forgotten":null}'
    assert f"aws ec2 {command}" in troubles(world)["NodeMissing"]
    story.deploy("web", 1)
    assert story.node_of("web") is not None


def test_instance_of_an_earlier_cluster_is_reported_with_its_price_until_terminated(world, story):
    instance = forget_a_node(story)
    instance.tags[names.TAG_CLUSTER_UID] = "before-the-reset"
    world.start("rebuilt")
    world.run(3600)
    said = troubles(world)["EarlierCluster"]
    assert instance.alive
    assert "(costing $0.2080/h" in said
    assert f"--instance-ids {instance.id}` (this destroys the instance, " in said
    world.cloud.end(instance, "Client.UserInitiatedShutdown")
    world.run(700)
    assert troubles(world) == {}


# A reboot by kured.


@pytest.mark.parametrize("comes_back", [True, False])
def test_manually_drained_node_is_retained_for_half_an_hour_or_until_uncordoned(world, story, comes_back):
    story.deploy("web", 1)
    instance = world.cloud.instances[story.node_of("web")]
    world.cluster.change(f"/{NODES}/{instance.id}", {"spec": {"unschedulable": True}})
    story.deploy("web", 0)
    world.run(1200)
    assert instance.alive
    if comes_back:
        world.cluster.change(f"/{NODES}/{instance.id}", {"spec": {"unschedulable": None}})
    world.run(120 if comes_back else 600)
    assert not instance.alive
