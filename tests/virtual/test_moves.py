"""A website keeps serving while its node is replaced, and nothing waits for ever when AWS or the cluster says no."""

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


def test_three_replicas_on_one_node_never_drop_below_two_and_nothing_else_is_waited_for():
    with World(idle_seconds=10) as world:
        site, node, _ = running(world, 3)
        assert gone_after(world, node) < 120
        assert site.fewest_since(420) == 2


def test_a_single_replica_has_a_gap_unless_it_is_handed_over():
    for is_on, fewest in ((False, 0), (True, 1)):
        with World(idle_seconds=10, handOver=is_on) as world:
            site, node, _ = running(world)
            gone_after(world, node)
            assert (site.fewest_since(420), len(site.pods())) == (fewest, 1)
            assert len(world.claims()) == 2  # its replacement was neither removed as empty nor bought twice


def test_a_refused_hand_over_is_trouble_and_the_pod_serves_until_it_works():
    with World(handOver=True, idle_seconds=10) as world:
        site, node, process = running(world)
        refuse(process, "release_pod", "403")
        drift(world)
        world.run(1800)
        assert [one.title for one in process.actor.problems()] == ["Joinery cannot hand over pod default/site-5d8f7c-1"]
        refuse(process, "nothing", "403")
        world.until(lambda: not world.cloud.instances[node].alive, 400)
        assert site.fewest_since(420) == 1


def test_a_node_whose_replacement_cannot_join_the_target_group_stays_in_it():
    with World(idle_seconds=10) as world:
        name_target_group(world)
        site, node, process = running(world)
        refuse(process, "RegisterTargets", "AccessDenied")
        drift(world)
        world.run(1800)
        assert world.record.target_groups.states() == {node: "healthy"}
        assert site.fewest_since(420) == 1
        assert names.EXCLUDE_FROM_LOAD_BALANCERS not in world.cluster.get(f"/{NODES}/{node}")["metadata"]["labels"]


def test_a_node_that_cannot_leave_its_target_group_goes_five_minutes_later():
    with World(idle_seconds=10) as world:
        name_target_group(world)
        _, node, process = running(world)
        refuse(process, "DeregisterTargets", "AccessDenied")
        assert 180 + 180 + 300 < gone_after(world, node) < 180 + 180 + 300 + 120


def test_nodes_follow_the_annotation_and_return_to_a_group_that_lost_them():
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
