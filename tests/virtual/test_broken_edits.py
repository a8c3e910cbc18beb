"""An edit after which a class gives no working nodes is reported, and costs none of the nodes that work."""

from agent.report.serving.metrics import Metrics
from agent.report.status_document import needs_attention
from tests.daemon.faults.playing import HOUR, cluster, launched, ours
from tests.virtual.baking import edit_class
from tests.virtual.models.components import Joining


def problems(world):
    return {trouble.code for trouble in needs_attention(world.processes[-1].status())}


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
        metrics = Metrics("joinery", lambda: (*daemon.journal.last(), daemon.status())).text()
        assert b'failed_joins{nodepool="worker-scalable"} 0' not in metrics

        world.components.joining = working_join
        edit_class(world, userData="#!/bin/bash\n")
        world.run(60)
        assert not problems(world)
