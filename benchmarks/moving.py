"""How much longer old nodes are paid for while their pods move."""

from collections.abc import Iterator

from benchmarks.report import Row
from tests.virtual.models.websites import Website, name_target_group
from tests.virtual.models.world import World
from tests.virtual.scenarios import drift

NODE_PORT = {"type": "NodePort"}
CASES = {
    "one replica, evicted": (1, {}),
    "one replica, handed over": (1, {}),
    "three replicas": (3, {}),
    "three replicas, a node port": (3, NODE_PORT),
    "three replicas, a node port with Local": (3, NODE_PORT | {"externalTrafficPolicy": "Local"}),
    "three replicas, a target group": (3, NODE_PORT),
}


def waiting() -> Iterator[Row]:
    """Time a drifted node's life after its replacement is ready, in virtual time and with the default waits."""
    for name, (replicas, service) in CASES.items():
        yield Row(
            f"old node's lifetime after its replacement is Ready, {name}",
            (_overlap(name, replicas, service),),
            "s",
            digits=0,
        )


def _overlap(name: str, replicas: int, service: dict[str, str]) -> float:
    with World(idle_seconds=10, handOver="handed over" in name) as world:
        if "target group" in name:
            name_target_group(world)
        world.start("one")
        site = Website(world, replicas=replicas, service=service)
        world.run(600)
        old = world.cloud.instances[site.pods()[0]["spec"]["nodeName"]]
        drift(world)
        world.until(lambda: any("deletionTimestamp" in claim["metadata"] for claim in world.claims()))
        began = world.fibers.now
        world.until(lambda: old.state != "running", 3600)
        return world.fibers.now - began
