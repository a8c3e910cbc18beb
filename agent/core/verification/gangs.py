"""Checks that a plan treats each gang as a whole.

A gang is a group of pods that can only run together, such as a Volcano PodGroup. Nodes for half of a gang cost money
while nothing runs on them, and evicting half of a running gang stalls the other half.
"""

from collections.abc import Collection, Iterable
from typing import Final

from agent.core.scheduling.gangs import Gang, running_gangs
from agent.core.scheduling.input_and_result import SchedulingResult
from agent.core.state.cluster import ClusterState
from agent.core.verification.errors import REPLAN_ADVICE, PlanInvalid
from agent.model.names import PodKey

_DELAY_CODES: Final = frozenset({"LaunchRate", "ProtectedMode"})
"""The reason codes of limits that only postpone a launch.

These are the setting ``launchesPerMinute``, and protected mode, in which a NodePool launches one node at a time.
"""


def check_gangs_can_start(gangs: Iterable[Gang], result: SchedulingResult) -> None:
    """Check that no node is launched for a pending gang that could not start.

    A gang can start if at least ``gang.needed`` of its pods are placed, or only wait for a postponed launch.

    Raises:
        PlanInvalid: Too few of a gang's pods get a node. Its ``pods`` are all pods of that gang.
    """
    pods_on_launches: set[PodKey] = set()
    for launch in result.launches:
        pods_on_launches.update(launch.pods)

    placed_or_delayed = {placement.pod for placement in result.placements}
    for failure in result.failures:
        if any(reason.code in _DELAY_CODES for _, reason in failure.reasons):
            placed_or_delayed.add(failure.pod)

    for gang in gangs:
        if gang.count_placed(pods_on_launches) == 0:  # nothing is launched for it, so nothing is wasted
            continue
        schedulable_count = gang.count_placed(placed_or_delayed)
        if schedulable_count < gang.needed:
            message = (
                f"Joinery discarded a plan: pod group {gang.name} needs {gang.needed} pods to start together, but "
                f"the planned nodes have room for only {schedulable_count}{REPLAN_ADVICE}"
            )
            raise PlanInvalid(message, gang.pods)


def check_gangs_not_split(cluster: ClusterState, removed_nodes: Collection[str]) -> None:
    """Check that a consolidation removes either all nodes of a running gang, or none of them.

    Raises:
        PlanInvalid: A gang would lose only some of its nodes.
    """
    for gang_name, node_names in running_gangs(cluster).items():
        removed_count = sum(name in removed_nodes for name in node_names)
        if 0 < removed_count < len(node_names):
            raise PlanInvalid(
                f"Joinery discarded a plan: consolidation would remove {removed_count} of the {len(node_names)} "
                f"nodes of pod group {gang_name}, whose pods can only run together{REPLAN_ADVICE}"
            )
