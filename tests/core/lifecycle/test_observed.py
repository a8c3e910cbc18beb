"""A type that gives pods less than was estimated is not bought again for the pod that does not fit on it."""

from typing import Any

import msgspec

from agent.core.decide import decide
from agent.model.kubernetes import Node
from agent.model.plan import Snapshot
from agent.model.resources import Resources
from tests.build import TYPES, claim, machine, node, node_class, pod, snapshot

KIND = TYPES[1]
GIB = 1 << 30


def joined(allocatable: Resources, **fields: Any) -> Snapshot:
    """A node that gives less than planned, and a pod that would fit on what was planned."""
    instance = machine()
    there: Node = node(instance, allocatable=allocatable, taints=())
    wanted = pod("w", cpu="10m", memory=str(KIND.allocatable.memory_bytes - GIB // 4))
    about = {"machines": (instance,), "nodes": (there,), "claims": (claim(instance=instance),), "pods": (wanted,)}
    return snapshot(**(about | fields))


def less(kind: Resources, **fields: int) -> Resources:
    return msgspec.structs.replace(kind, **fields)


SMALL = less(KIND.allocatable, memory_bytes=KIND.allocatable.memory_bytes - GIB)


def bought(world: Snapshot) -> list[str]:
    return [launch.instance_types[0] for launch in decide(world).launches]


def test_a_type_that_was_seen_to_give_less_is_not_bought_for_what_it_cannot_take() -> None:
    larger = bought(joined(SMALL))

    assert larger
    assert KIND.name not in larger


def test_what_was_seen_is_remembered_when_the_node_is_gone() -> None:
    memory = decide(joined(SMALL)).memory

    assert bought(joined(SMALL, machines=(), nodes=(), claims=(), memory=memory)) == bought(joined(SMALL))


def test_a_changed_class_begins_anew() -> None:
    """It may reserve less now; what is left of its old nodes does not say so."""
    memory = decide(joined(SMALL)).memory
    changed = (node_class(hash="2"),)

    assert KIND.name in bought(joined(SMALL, machines=(), nodes=(), claims=(), memory=memory, classes=changed))


def test_a_disk_that_is_not_reported_yet_says_nothing() -> None:
    early = less(KIND.allocatable, ephemeral_storage_bytes=0)

    assert decide(joined(early)).memory.seen_allocatable == {}
