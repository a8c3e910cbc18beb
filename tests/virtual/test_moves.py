"""A website keeps serving while its node is replaced, even if AWS or the API server denies a request."""

from agent.model import names
from tests.virtual.models.api_server import NODES
from tests.virtual.models.network import Mishap
from tests.virtual.models.target_groups import ARN
from tests.virtual.models.websites import Website, name_target_group
from tests.virtual.models.world import World
from tests.virtual.scenarios import drift


def running(world, replicas=1, **about):
    """Return a website that runs, its node, and the daemon."""
    process = world.start("one")
    world.run(20)
    site = Website(world, replicas=replicas, **about)
    world.run(400)
    [node] = {pod["spec"]["nodeName"] for pod in site.pods()}
    return site, node, process


def gone_after(world, node):
    began = world.fibers.now
    drift(world)
    world.until(lambda: not world.cloud.instances[node].alive, 3600)
    return world.fibers.now - began


def refuse(process, action, code):
    process.network.mishap = lambda call: Mishap("refuse", code) if action in {call.action, call.effect} else None


def test_three_replicas_on_one_node_never_drop_below_two_and_node_is_removed_promptly():
    with World(idle_seconds=10) as world:
        site, node, _ = running(world, 3)
        assert gone_after(world, node) < 120
        assert site.fewest_since(420) == 2


def test_single_replica_has_downtime_unless_it_is_handed_over():
    for is_on, fewest in ((False, 0), (True, 1)):
        with World(idle_seconds=10, handOver=is_on) as world:
            site, node, _ = running(world)
            gone_after(world, node)
            assert (site.fewest_since(420), len(site.pods())) == (fewest, 1)
            assert len(world.claims()) == 2  # its replacement was neither removed as empty nor bought twice


def test_denied_hand_over_is_reported_and_pod_serves_until_it_succeeds():
    with World(handOver=True, idle_seconds=10) as world:
        site, node, process = running(world)
        refuse(process, "release_pod", "403")
        drift(world)
        world.run(1800)
        assert [one.title for one in process.actor.problems()] == ["Joinery cannot hand over pod default/site-5d8f7c-1"]
        refuse(process, "nothing", "403")
        world.until(lambda: not world.cloud.instances[node].alive, 400)
        assert site.fewest_since(420) == 1


def test_node_is_not_deregistered_if_its_replacement_cannot_join_the_target_group():
    with World(idle_seconds=10) as world:
        name_target_group(world)
        site, node, process = running(world)
        refuse(process, "RegisterTargets", "AccessDenied")
        drift(world)
        world.run(1800)
        assert world.record.target_groups.states() == {node: "healthy"}
        assert site.fewest_since(420) == 1
        assert names.EXCLUDE_FROM_LOAD_BALANCERS not in world.cluster.get(f"/{NODES}/{node}")["metadata"]["labels"]


def test_node_that_cannot_be_deregistered_is_removed_five_minutes_later():
    with World(idle_seconds=10) as world:
        name_target_group(world)
        _, node, process = running(world)
        refuse(process, "DeregisterTargets", "AccessDenied")
        assert 180 + 180 + 300 < gone_after(world, node) < 180 + 180 + 300 + 120


def test_target_group_registration_follows_the_annotation_and_is_restored_if_lost():
    with World(idle_seconds=10) as world:
        _, node, _ = running(world)
        groups = world.record.target_groups
        name_target_group(world)
        world.until(lambda: node in groups.registered, 5)
        world.run(60)
        groups.registered.clear()
        world.until(lambda: node in groups.registered, 90)
        name_target_group(world, ARN.replace("web", "typo"))
        world.run(300)
        assert node in groups.registered
        name_target_group(world, None)
        world.until(lambda: node not in groups.registered, 90)
        world.settle()
        assert len(world.claims()) == 1
        assert world.violations() == []
