"""Which nodes are launched for the pods of nodes that a user drains with `joinery replace`."""

from agent.model import names
from tests.virtual.checks.history import Launched
from tests.virtual.models.api_server import NODES
from tests.virtual.models.world import ZONES, World


def test_pods_of_nodes_that_are_marked_one_after_the_other_share_a_new_node() -> None:
    with World(seed=1) as world:
        world.start("one")
        world.run(20)
        kind = world.types()["t3.medium"]
        fixed = []
        for number in range(3):
            machine = world.cloud.start("t3.medium", ZONES[0], {names.TAG_ROLE: "base"})
            provider = f"aws:///{machine.zone}/{machine.id}"
            world.components.add_node(machine.id, provider, [], (kind.capacity, kind.allocatable), machine)
            world.components.make_ready(machine.id)
            world.components.deploy(f"web-{number}", 1, cpu="500m", memory="500Mi")
            world.run(10)
            fixed.append(f"/{NODES}/{machine.id}")
            world.cluster.change(fixed[-1], {"spec": {"unschedulable": True}})
        assert not world.pending()
        for node in fixed:
            world.cluster.change(node, {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
            world.run(0.4)
        world.run(30)
        assert sum(isinstance(r, Launched) and r.ours for r in world.record.history) == 1
