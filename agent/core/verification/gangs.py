"""Checks that a plan neither buys nodes for half of a gang nor moves half of one in consolidation."""

from collections.abc import Collection, Iterable
from typing import Final

from agent.core.scheduling.gangs import Gang, running_gangs
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.verification.errors import PlanInvalid

_DELAYS: Final = frozenset({"LaunchRate", "ProtectedMode"})
"""The refusal codes of brakes that only spread launches over time."""


def check_whole_gangs(gangs: Iterable[Gang], result: SchedulingResult) -> None:
    """Check that no node is launched for a gang that could not start.

    A gang can start if enough of its pods have a place, or are only delayed by the launch rate or protected mode.

    Raises:
        PlanInvalid: with the pods of the gang.
    """
    launched = {key for launch in result.launches for key in launch.pods}
    served = {placement.pod for placement in result.placements}
    served |= {r.pod for r in result.refusals if any(reason.code in _DELAYS for _, reason in r.reasons)}
    for gang in gangs:
        if gang.room(launched) and (room := gang.room(served)) < gang.needed:
            raise PlanInvalid(f"nodes are bought for gang {gang.name}, but only for {room} of {gang.needed}", gang.pods)


def check_gangs_stay(cluster: ClusterState, going: Collection[str]) -> None:
    """Check that each running gang keeps all of its nodes, unless all of them are among the ``going`` nodes.

    Raises:
        PlanInvalid: naming the gang.
    """
    for name, nodes in running_gangs(cluster).items():
        if 0 < (lost := sum(node in going for node in nodes)) < len(nodes):
            raise PlanInvalid(f"gang {name} would lose {lost} of its {len(nodes)} nodes")
