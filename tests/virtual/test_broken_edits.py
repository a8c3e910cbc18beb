"""An edit that breaks an EC2NodeClass is reported, and no working node is disrupted because of it."""

from collections import Counter

import pytest

from agent.model import names
from agent.model.kubernetes import Condition
from agent.report.serving.metrics import Metrics
from agent.report.status_problems import problems_needing_attention
from tests.daemon.faults.playing import HOUR, cluster, launched, ours
from tests.virtual.baking import edit_class
from tests.virtual.checks.history import Evicted
from tests.virtual.models.components import Joining


def problems(world):
    return {trouble.code for trouble in problems_needing_attention(world.processes[-1].status())}


def break_user_data(world):
    def power_off_soon(instance):
        world.fibers.after(30, lambda: world.cloud.power_off(instance))
        return Joining(boot_seconds=None)

    world.components.joining = power_off_soon
    edit_class(world, userData="#!/bin/bash\nexit 100\n")


def test_broken_user_data_is_a_problem_from_the_first_failed_join_until_it_is_fixed():
    with cluster() as world:
        world.components.deploy("web", 1, cpu="1500m")
        world.run(300)
        [old_instance] = ours(world)
        working_join = world.components.joining

        break_user_data(world)
        world.until(lambda: "JoinFailed" in problems(world), 300)
        assert launched(world) == 2
        for _ in range(12):
            world.run(300)
            assert problems(world) == {"JoinFailed"}

        # Without pods, the old node is removed, and no further launch can fail.
        assert old_instance.alive
        world.components.deploy("web", 0)
        world.run(HOUR)
        world.processes[-1].kill()
        world.run(600)
        assert problems(world) == {"JoinFailed"}
        daemon = world.processes[-1]
        metrics = Metrics("joinery", lambda: (*daemon.cycle_logger.last(), daemon.status())).text()
        assert b'failed_joins{nodepool="worker-scalable"} 0' not in metrics

        world.components.joining = working_join
        edit_class(world, userData="#!/bin/bash\n")
        world.run(60)
        assert not problems(world)


def leave_one_small_pod_on_each_of_three_nodes(world):
    world.pool(disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "10m"})
    for number in range(3):
        world.components.deploy(f"app{number}", 1, cpu="500m", memory="256Mi")
        world.components.deploy(f"burst{number}", 1, cpu="1200m", memory="256Mi")
        world.run(120)
    for number in range(3):
        world.components.deploy(f"burst{number}", 0)
    world.run(60)
    assert len(ours(world)) == 3


def evictions_by_workload(world):
    evictions = (event for event in world.record.history if isinstance(event, Evicted))
    return Counter(eviction.pod.rpartition("-")[0] for eviction in evictions)


@pytest.mark.parametrize("mistake", ["instance profile", "nodeClassRef"])
def test_no_pod_is_evicted_while_an_edit_leaves_the_pool_without_a_ready_class(mistake):
    with cluster() as world:
        leave_one_small_pod_on_each_of_three_nodes(world)
        if mistake == "nodeClassRef":
            world.template(nodeClassRef={"group": names.AWS_GROUP, "kind": "EC2NodeClass", "name": "typo"})
        else:
            world.resolver.fault = Condition("Ready", "False", "InstanceProfileNotFound", "there is no such profile")
            edit_class(world, instanceProfile="misspelled")
        world.run(HOUR / 4)
        assert not evictions_by_workload(world)
        assert problems(world) == {"NodeClassNotReady"}


def test_no_pod_is_evicted_while_new_nodes_fail_to_join_and_drift_goes_on_once_they_do():
    with cluster() as world:
        leave_one_small_pod_on_each_of_three_nodes(world)
        old_instances = ours(world)
        working_join = world.components.joining
        break_user_data(world)
        world.run(HOUR / 4)
        assert not evictions_by_workload(world)
        assert problems(world) == {"JoinFailed"}

        # As after the outage of a package mirror, nobody edits the class again.
        world.components.joining = working_join
        world.until(lambda: not any(instance.alive for instance in old_instances), 3 * HOUR)
        assert not problems(world)


def test_a_correct_edit_replaces_all_nodes_and_evicts_each_pod_once():
    with cluster() as world:
        leave_one_small_pod_on_each_of_three_nodes(world)
        old_instances = ours(world)
        edit_class(world, tags={"team": "shop"})
        world.run(HOUR / 2)
        assert not any(instance.alive for instance in old_instances)
        assert list(evictions_by_workload(world).values()) == [1, 1, 1]
