"""A gang gets nodes on which it can run: healthy ones, and all in one zone if it needs that."""

from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.state.backoff_kinds import BackoffKind
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.stored_state import Backoff, StateConfigMap, StoredState
from agent.model.kubernetes import Condition, Node
from agent.model.names import ClassName
from agent.model.plan import Plan
from agent.model.reasons import Reason
from agent.model.resources import Resources
from tests.build import NOW, TYPES, ZONE_A, ZONE_C, amounts, meta, pod, snapshot

ADAPTER = Resources.of({names.EFA_RESOURCE: 1})
FABRIC = replace(TYPES[2], capacity=TYPES[2].capacity + ADAPTER)
FREE = Node(meta("free", labels={names.ZONE: ZONE_C}), allocatable=FABRIC.allocatable, ready="True")


def planned(*, efa: bool = True, **fields: Any) -> Plan:
    requests = amounts("3") + ADAPTER if efa else amounts("3")
    pods = tuple(pod(f"train-{number}", gang="train", requests=requests) for number in range(3))
    return decide(snapshot(pods=pods, instance_types={ClassName("default"): (FABRIC,)}, **fields))


def zones(plan: Plan) -> list[set[str]]:
    """Return the zones in which each launch may land."""
    return [{override.zone for override in launch.candidates} for launch in plan.launches]


@pytest.mark.parametrize("fields", [{}, {"efa": False, "gang_topologies": {"default/train": names.ZONE}}])
def test_a_gang_that_needs_one_zone_joins_the_free_node_there(fields: dict[str, Any]) -> None:
    assert zones(planned(nodes=(FREE,), **fields)) == [{ZONE_C}] * 2


def test_gang_that_needs_no_single_zone_may_get_any_zone() -> None:
    assert zones(planned(efa=False, nodes=(FREE,))) == [{ZONE_A, ZONE_C}] * 2


def test_a_free_node_does_not_tie_the_gang_to_a_zone_without_capacity() -> None:
    short = InProcessState(capacity_errors=(CapacityError("", NOW + timedelta(minutes=3), zone=ZONE_C),))
    assert zones(planned(nodes=(FREE,), in_process_state=short)) == [{ZONE_A}] * 3


@pytest.mark.parametrize(("tries", "zone"), [(1, ZONE_C), (2, ZONE_A)])
def test_a_gang_that_got_only_some_nodes_tries_the_next_zone(tries: int, zone: str) -> None:
    ended = Backoff(tries, NOW - timedelta(minutes=9), NOW - timedelta(minutes=1), Reason(BackoffKind.GANG.code, ""))
    held = StateConfigMap(stored=StoredState(backoffs={BackoffKind.GANG.key("default/train"): ended}))
    assert zones(planned(configmap=held)) == [{zone}] * 3


def test_node_with_a_hardware_error_is_not_free_capacity_for_a_gang() -> None:
    broken = replace(FREE, problems=(Condition("AcceleratedHardwareReady", "False", "NvidiaXID79Error", "", NOW),))
    assert len(planned(efa=False, nodes=(broken,)).launches) == 3
