"""An instance type with less allocatable than estimated is not launched again for a pod that does not fit."""

from datetime import timedelta
from typing import Any

import msgspec

from agent.core.decide import decide
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node
from agent.model.resources import Resources
from tests.build import NOW, TYPES, claim, machine, node, node_class, pod, snapshot

KIND = TYPES[1]
GIB = 1 << 30


def joined(allocatable: Resources, **fields: Any) -> Snapshot:
    """A node that gives less than planned, and a pod that would fit on what was planned."""
    instance = machine()
    there: Node = node(instance, allocatable=allocatable, taints=())
    wanted = pod("w", cpu="10m", memory=str(KIND.allocatable.memory_bytes - GIB // 4))
    about = {"instances": (instance,), "nodes": (there,), "claims": (claim(instance=instance),), "pods": (wanted,)}
    return snapshot(**(about | fields))


def less(kind: Resources, **fields: int) -> Resources:
    return msgspec.structs.replace(kind, **fields)


SMALL = less(KIND.allocatable, memory_bytes=KIND.allocatable.memory_bytes - GIB)


def bought(world: Snapshot) -> list[str]:
    return [launch.instance_types[0] for launch in decide(world).launches]


def test_type_with_lower_observed_allocatable_is_not_launched_for_a_pod_that_does_not_fit() -> None:
    larger = bought(joined(SMALL))

    assert larger
    assert KIND.name not in larger


def test_observed_allocatable_is_remembered_after_the_node_is_removed() -> None:
    memory = decide(joined(SMALL)).in_process_state

    assert bought(joined(SMALL, instances=(), nodes=(), claims=(), in_process_state=memory)) == bought(joined(SMALL))


def test_nodeclass_change_resets_the_observed_allocatable() -> None:
    """It may reserve less now; what is left of its old nodes does not say so."""
    memory = decide(joined(SMALL)).in_process_state
    changed = (node_class(hash="2"),)

    assert KIND.name in bought(
        joined(SMALL, instances=(), nodes=(), claims=(), in_process_state=memory, classes=changed)
    )


def test_ephemeral_storage_that_is_not_reported_yet_is_ignored() -> None:
    early = less(KIND.allocatable, ephemeral_storage_bytes=0)

    assert decide(joined(early)).in_process_state.allocatable_corrections == {}


def test_observed_allocatable_expires_after_a_day_without_a_report() -> None:
    memory = decide(joined(SMALL)).in_process_state
    gone = joined(SMALL, instances=(), nodes=(), claims=(), in_process_state=memory)
    renewed = decide(joined(SMALL, in_process_state=memory, now=NOW + timedelta(hours=20))).in_process_state

    def remembered(world: Snapshot, hours: int) -> bool:
        return bool(
            decide(
                msgspec.structs.replace(world, now=NOW + timedelta(hours=hours))
            ).in_process_state.allocatable_corrections
        )

    assert remembered(gone, 23)
    assert not remembered(gone, 25)
    assert remembered(msgspec.structs.replace(gone, in_process_state=renewed), 25)


def test_later_drop_in_a_nodes_allocatable_does_not_affect_its_instance_type() -> None:
    memory = decide(joined(KIND.allocatable)).in_process_state

    assert decide(joined(SMALL, in_process_state=memory)).in_process_state.allocatable_corrections == {}


def test_later_rise_in_a_nodes_allocatable_corrects_the_observation() -> None:
    memory = decide(joined(SMALL)).in_process_state

    assert decide(joined(KIND.allocatable, in_process_state=memory)).in_process_state.allocatable_corrections == {}


def test_two_nodes_with_lower_allocatable_outvote_a_third_but_one_does_not() -> None:
    def seen(*amounts: Resources) -> list[int]:
        instances = [machine(number) for number in range(1, len(amounts) + 1)]
        nodes = tuple(node(one, allocatable=amount) for one, amount in zip(instances, amounts, strict=True))
        claims = tuple(claim(f"claim-{one.id}", instance=one) for one in instances)
        memory = decide(snapshot(instances=tuple(instances), nodes=nodes, claims=claims)).in_process_state
        return [one.memory_bytes for one in memory.allocatable_corrections.values()]

    assert seen(SMALL, SMALL, KIND.allocatable) == [SMALL.memory_bytes]
    assert seen(SMALL, KIND.allocatable) == []


def test_two_short_lived_nodes_confirm_lower_allocatable_without_overlapping_in_time() -> None:
    """A new image gives less than the older node has. Each empty node goes before the next one has joined."""

    def beside_older(memory: InProcessState, *numbers: int) -> InProcessState:
        sizes = [(machine(1), KIND.allocatable), *((machine(number), SMALL) for number in numbers)]
        nodes = tuple(node(one, allocatable=amount) for one, amount in sizes)
        claims = tuple(claim(f"claim-{one.id}", instance=one) for one, _ in sizes)
        machines = tuple(one for one, _ in sizes)
        return decide(
            snapshot(instances=machines, nodes=nodes, claims=claims, in_process_state=memory)
        ).in_process_state

    memory, believed = InProcessState(), []
    for numbers in ([2], [], [3], [], []):
        memory = beside_older(memory, *numbers)
        believed.append([one.memory_bytes for one in memory.allocatable_corrections.values()] == [SMALL.memory_bytes])

    assert believed == [False, False, True, True, True]


def test_small_ephemeral_storage_that_is_reported_late_is_recorded() -> None:
    memory = decide(joined(less(KIND.allocatable, ephemeral_storage_bytes=0))).in_process_state
    disk = KIND.allocatable.ephemeral_storage_bytes * 2 // 3

    seen = decide(
        joined(less(KIND.allocatable, ephemeral_storage_bytes=disk), in_process_state=memory)
    ).in_process_state.allocatable_corrections

    assert [one.ephemeral_storage_bytes for one in seen.values()] == [disk]
