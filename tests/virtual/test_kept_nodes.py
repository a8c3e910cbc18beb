"""Nodes whose removal is blocked by data, a PDB or a Job, combined with repair, limits and disruption budgets."""

import pytest

from agent.model import names
from tests.virtual.checks.history import Launched
from tests.virtual.kept_nodes_helpers import Story, put_volume
from tests.virtual.models.api_server import NODES, PODS, POOLS, path_of
from tests.virtual.models.components import Joining
from tests.virtual.models.world import POOL, World
from tests.virtual.scenarios import budget, delete_claim, drift

HOUR, FOR_EVER = 3600.0, 1e9
CONSOLIDATING = {"consolidationPolicy": "WhenEmptyOrUnderutilized", "consolidateAfter": "30s"}
FULL_STATIC = {"replicas": 1, "limits": {"nodes": "1"}, "disruption": {"budgets": [{"nodes": "1"}]}}
ANYWHERE = {"extra": {"tolerations": [{"operator": "Exists"}]}, "selector": {names.NODEPOOL: POOL}}


@pytest.fixture
def world(request):
    with World(seed=1, leaseDurationSeconds=300, **getattr(request, "param", {})) as made:
        yield made


# Data.


def test_local_volume_blocks_emptiness_drift_expiry_and_repair_until_marked_disposable(world):
    story = Story(world, expireAfter="1h")
    story.deploy("db", 1)
    claim = put_volume(world, node := story.node_of("db"))
    story.deploy("db", 0)
    drift(world)
    story.report(node)
    world.run(49 * HOUR)
    assert "PersistentVolumeClaim default/data" in story.warnings()["NodeKept"]
    world.cluster.change(claim, {"metadata": {"annotations": {names.DISPOSABLE: "true"}}})
    world.run(120)
    assert story.size() == 0


@pytest.mark.parametrize("world", [{"interruptionQueue": "notices"}], indirect=True)
def test_a_stopped_instance_with_a_local_volume_is_reported_and_not_terminated(world):
    story = Story(world)
    story.deploy("db", 1)
    claim = put_volume(world, node := story.node_of("db"))
    world.run(10)
    world.cloud.stop(instance := world.cloud.instances[node])
    world.run(HOUR)
    assert (instance.state, "is stopped. Start the instance again" in story.warnings()["NodeKept"]) == ("stopped", True)
    world.cluster.remove(claim)
    world.run(120)
    assert not instance.alive


def test_volume_bound_while_the_replacement_node_starts_cancels_the_disruption(world):
    story = Story(world)
    story.deploy("db", 1)
    drift(world)
    world.until(lambda: len(world.claims()) == 2)
    put_volume(world, node := story.node_of("db"))
    world.run(HOUR)
    assert (story.node_of("db"), story.size()) == (node, 1)


@pytest.mark.parametrize("tag", [names.TAG_CLUSTER, names.TAG_MANAGED])
def test_an_instance_that_loses_a_tag_keeps_its_pods_and_is_reported(world, tag):
    story = Story(world)
    story.deploy("web", 1)
    instance = world.cloud.instances[node := story.node_of("web")]
    value = instance.tags.pop(tag)
    world.run(HOUR)
    assert (story.node_of("web"), len(world.claims()), instance.alive) == (node, 1, True)
    assert tag in story.warnings()["TagsLost"]
    instance.tags[tag] = value
    world.components.deploy("web", 0)
    world.run(HOUR)
    assert (instance.alive, story.warnings()) == (False, {})


def test_pods_get_another_node_if_an_instance_loses_a_tag_before_it_joins(world):
    story = Story(world)
    story.deploy("web", 0)
    world.components.joining = lambda _: Joining(boot_seconds=600)
    world.components.deploy("web", 1)
    world.run(30)
    (instance,) = (one for one in world.cloud.alive() if names.TAG_POOL in one.tags)
    del instance.tags[names.TAG_CLUSTER]
    world.run(HOUR)
    assert (world.pending(), instance.alive) == ((), True)
    assert story.node_of("web") != instance.id
    assert instance.id in story.warnings()["TagsLost"]


# Budgets of pods.


def test_node_blocked_by_pdb_is_uncordoned_and_its_drain_is_retried_hours_later(world):
    story = Story(world, expireAfter="1h")
    budget(world, "db", 0)
    story.deploy("db", 1, **ANYWHERE)
    node, cordoned = story.node_of("db"), []
    for _ in range(4 * 12):
        world.run(300)
        cordoned.append(bool(story.node(node)["spec"].get("unschedulable")))
    assert (sum(cordoned), cordoned[-1], story.node_of("db"), story.size()) == (2, False, node, 1)
    assert "operator to move pods off it, but the wait timed out" in story.plan().blocked[0].message
    world.until(lambda: story.node(node)["spec"].get("unschedulable"), 24 * HOUR, step=300)


def test_drain_blocked_by_pdb_does_not_use_the_disruption_budget_needed_for_empty_nodes(world):
    story = Story(world, pool={"disruption": {"budgets": [{"nodes": "1"}]}})
    budget(world, "db", 0)
    story.deploy("db", 1, cpu="3")
    delete_claim(world)
    story.deploy("web", 3, cpu="3")
    world.components.deploy("web", 0)
    world.run(HOUR)
    assert story.size() <= 2, "the node whose drain hangs, and its replacement"


def test_pods_that_tolerate_every_taint_are_evicted_as_their_pdb_allows(world):
    story = Story(world)
    budget(world, "typha", 1)
    story.deploy("typha", 3, **ANYWHERE)
    node = story.node_of("typha")
    drift(world)
    for _ in range(300):
        world.run(2)
        staying = [p for p in world.cluster.items(PODS) if "deletionTimestamp" not in p["metadata"]]
        assert sum(pod["status"]["phase"] == "Running" for pod in staying) >= 2
    assert (story.node(node), story.size()) == (None, 1)


def test_consolidation_does_not_shorten_the_grace_period_of_a_terminating_pod(world):
    story = Story(world, terminationGracePeriod="30m")
    story.deploy("worker", 1, grace_seconds=12 * 3600)
    world.components.stuck |= {f"default/{pod['metadata']['name']}" for pod in world.cluster.items(PODS)}
    world.components.deploy("worker", 0)
    world.run(2 * HOUR)
    assert (len(world.cluster.items(PODS)), story.size()) == (1, 1)


# Terminating first.


def test_node_is_not_terminated_first_while_a_job_blocks_its_removal(world):
    story = Story(world, pool=FULL_STATIC, expireAfter="1h")
    story.submit("Job", 10 * HOUR, cpu="100m")
    story.deploy("web", 2)
    world.run(2 * HOUR)
    assert world.pending() == ()


def test_node_is_not_terminated_first_if_a_pdb_would_stop_its_drain_halfway(world):
    story = Story(world, pool=FULL_STATIC)
    budget(world, "web", 1)
    story.deploy("web", 3)
    drift(world)
    world.run(2 * HOUR)
    assert world.pending() == ()


# Work.


def test_node_that_waits_for_a_job_blocks_neither_empty_node_removal_nor_repairs(world):
    story = Story(world, terminationGracePeriod="48h")
    story.submit("Job", 40 * HOUR, cpu="3")
    drift(world)
    story.deploy("web", 4, cpu="3")
    story.deploy("web", 1)
    story.report(broken := story.node_of("web"))
    world.run(2 * HOUR)
    assert (story.size(), story.node(broken)) == (2, None)


def test_stream_of_jobs_that_tolerate_every_taint_does_not_block_expiry(world, monkeypatch):
    monkeypatch.setattr("tests.virtual.models.jobs.TOLERATED", {"operator": "Exists"})
    story = Story(world, expireAfter="30m")
    story.submit("Job", 900, memory="5Gi")
    first = story.node_of("job")
    for _ in range(12):
        story.submit("Job", 900, memory="5Gi")
        world.run(400)
    assert story.node(first) is None


def test_node_that_breaks_while_it_waits_for_a_job_is_repaired(world):
    story = Story(world, expireAfter="1h")
    story.submit("Job", FOR_EVER, cpu="100m")
    world.run(1.2 * HOUR)
    story.report(broken := story.node_of("job"))
    world.run(HOUR)
    assert story.node(broken) is None


@pytest.mark.parametrize("world", [{"maxPricePerHour": 0.45}], indirect=True)
def test_node_that_waits_for_a_job_at_price_cap_does_not_block_repair_of_a_dead_node(world):
    story = Story(world, expireAfter="1h")
    story.submit("EphemeralRunner", FOR_EVER, cpu="3")
    story.deploy("web", 1, cpu="3")
    world.run(0.5 * HOUR)
    world.components.make_unready(dead := story.node_of("web"))
    story.report(dead, "Ready", "Unknown", "NodeStatusUnknown")
    world.run(2 * HOUR)
    assert story.node(dead) is None


def test_finishing_taint_for_consolidation_causes_no_launch(world):
    story = Story(world, pool={"disruption": CONSOLIDATING})
    for name in ("one", "two"):
        story.work.submit("Job", 40 * HOUR, cpu="500m", memory="100Mi")
        story.deploy(name, 1, cpu="3200m", memory="100Mi")
    world.components.deploy("one", 0)
    world.components.deploy("two", 0)
    world.run(900)
    assert names.FINISHING_TAINT in str(world.cluster.items(NODES))
    for _ in range(2):
        story.submit("Job", 40 * HOUR, cpu="2500m", memory="100Mi")
    assert (story.size(), world.pending()) == (2, ())


def test_busy_node_is_not_tainted_if_the_free_capacity_is_meant_for_other_pods(world):
    story, tainted = Story(world, pool={"disruption": CONSOLIDATING}), []
    world.cluster.watchers.append(lambda _, __, body: tainted.append(names.FINISHING_TAINT in str(body.get("spec"))))
    for _ in range(2):
        story.submit("Job", 40 * HOUR, cpu="3", memory="100Mi")
    assert not any(tainted)


def test_the_taint_for_drift_leaves_no_pod_waiting_in_a_full_pool(world):
    story = Story(world, pool={"limits": {"cpu": 4}})
    story.submit("Job", 40 * HOUR, cpu="100m")
    drift(world)
    world.run(120)
    story.deploy("web", 2)
    assert world.pending() == ()


def test_nothing_is_launched_for_other_pods_of_a_node_that_waits_for_a_job(world):
    story = Story(world, expireAfter="1h")
    story.submit("Job", 20 * HOUR, cpu="100m")
    story.deploy("coredns", 1, cpu="100m", extra={"priorityClassName": "system-cluster-critical"})
    world.run(3 * HOUR)
    assert story.size() == 1


def test_consolidation_is_canceled_when_a_job_uses_up_its_last_retry(world):
    story = Story(world, ("t3.medium", "t3.xlarge"), {"disruption": CONSOLIDATING})
    story.deploy("big", 1, cpu="3")
    story.submit("Job", 20 * HOUR, cpu="300m", retries=1)
    world.components.deploy("big", 0)
    world.until(lambda: len(world.claims()) == 2, HOUR, step=5)
    world.cluster.change("/apis/batch/v1/namespaces/default/jobs/job-1", {"status": {"failed": 1}})
    world.run(HOUR)
    assert (story.size(), story.work.ends) == (1, {})


# What did not help is not repeated.


def test_repairs_pause_when_each_replacement_has_the_same_problem(world):
    story, seen = Story(world), set()
    story.deploy("web", 1)
    for _ in range(24):
        if (node := story.node_of("web")) not in seen:
            seen.add(node)
            story.report(node, "FrequentUnregisterNetDevice", "True", "UnregisterNetDevice")
        world.run(600)
    assert len(seen) == 3
    assert "replaced for the same problem, which did not help" in story.plan().blocked[0].message


def test_pod_downsized_in_place_is_evicted_for_consolidation_only_once(world):
    Story(world, ("t3.medium", "t3.xlarge"), {"disruption": CONSOLIDATING})
    started = set()
    smaller = {"spec": {"containers": [{"name": "main", "resources": {"requests": {"cpu": "300m", "memory": "1Gi"}}}]}}
    world.components.deploy("jvm", 1, cpu="3", memory="1Gi")
    for _ in range(4 * 30):
        world.run(120)
        for pod in world.cluster.items(PODS):
            if pod["status"]["phase"] == "Running" and pod["metadata"]["name"] not in started:
                started.add(pod["metadata"]["name"])
                world.cluster.change(path_of(PODS, pod), smaller)
    assert len(started) == 2


@pytest.mark.parametrize(("installed", "wanted"), [("v1.35.1", "1.36"), ("v1.36.1", "1.36.3")])
def test_an_upgrade_stops_when_the_first_new_node_is_as_old_as_the_others(world, installed, wanted):
    def with_old_kubelet(collection, _kind, node):
        if collection == NODES and node["status"].get("nodeInfo", {}).get("kubeletVersion") != installed:
            old = {"status": {"nodeInfo": {"kubeletVersion": installed}}}
            world.fibers.after(0.0, lambda: world.cluster.change(path_of(NODES, node), old))

    world.cluster.watchers.append(with_old_kubelet)
    story = Story(world)
    story.deploy("web", 3, cpu="3")
    world.cluster.change(f"/{POOLS}/{POOL}", {"metadata": {"annotations": {names.KUBERNETES_VERSION: wanted}}})
    world.run(2 * HOUR)
    assert sum(isinstance(one, Launched) and one.ours for one in world.record.history) == 4
    assert f"has kubelet {installed}" in story.warnings()["UpgradeFailed"]
