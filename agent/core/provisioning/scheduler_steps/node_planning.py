"""Turns packed nodes into planned nodes: counts them against the limits, and gives each its particular pods.

Bin packing knows only *demands*: numbers of identical *units*, each of which is one pod, or ``pods_per_unit`` pods that
must share a node. It says that a node takes, for example, three units of demand 0. This module chooses which pods those
are. They come from *assignments*: identical pods that are to get new nodes in one domain.
"""

from collections import Counter, deque
from collections.abc import Iterable
from enum import Enum, auto

from agent.core.provisioning.limit_admission import admit_nodes
from agent.core.provisioning.pod_assignment.placer import Assignment
from agent.core.provisioning.scheduler_steps.packing import Packing
from agent.core.provisioning.scheduling_run import AssignedPods, NodeToLaunch, SchedulingRun


class PoolsOutlook(Enum):
    """Whether the NodePools of a packing's weight are worth another round."""

    OPEN = auto()
    BLOCKED = auto()
    """The limits have rejected all of the packed nodes, so their pods should move on to lower weights."""


class _PodQueue:
    """The pods of one demand that have no node yet."""

    def __init__(self, assignments: Iterable[Assignment]) -> None:
        self._entries = deque((assignment, deque(assignment.keys)) for assignment in assignments if assignment.keys)

    def take(self, pod_count: int) -> list[AssignedPods]:
        """Remove this many pods from the front, and return them by assignment."""
        taken = []
        while pod_count and self._entries:
            assignment, keys = self._entries[0]
            taken_keys = [keys.popleft() for _ in range(min(pod_count, len(keys)))]
            taken.append(AssignedPods(assignment, taken_keys))
            pod_count -= len(taken_keys)
            if not keys:
                self._entries.popleft()
        return taken

    def remaining(self) -> list[AssignedPods]:
        return [AssignedPods(assignment, list(keys)) for assignment, keys in self._entries]


def plan_nodes(run: SchedulingRun, packing: Packing) -> PoolsOutlook:
    """Add the packed nodes to ``run.planned_nodes``, as far as the limits allow. The other pods wait again."""
    offerings = packing.problem.offerings
    allowed_launches = [] if run.is_at_cluster_limit else admit_nodes(run.limits, offerings, packing.nodes)

    queue_by_demand = [_PodQueue(assignments) for assignments in packing.assignments_by_demand]
    for allowed_launch in allowed_launches:
        node_pods = []
        for demand_index, units in allowed_launch.node.contents:
            pods_per_unit = packing.problem.demands[demand_index].pods_per_unit
            node_pods += queue_by_demand[demand_index].take(units * pods_per_unit)
        run.planned_nodes.append(NodeToLaunch(offerings, allowed_launch, node_pods))
    _unassign_remaining_pods(run, packing, queue_by_demand)

    were_all_rejected = bool(packing.nodes) and not allowed_launches
    if were_all_rejected and not _has_lost_reservation(run, packing):
        return PoolsOutlook.BLOCKED
    return PoolsOutlook.OPEN


def _unassign_remaining_pods(run: SchedulingRun, packing: Packing, queue_by_demand: Iterable[_PodQueue]) -> None:
    """Put the pods that got no node back to waiting."""
    packed_units: Counter[int] = Counter()
    for node in packing.nodes:
        packed_units.update(dict(node.contents))

    for demand_index, queue in enumerate(queue_by_demand):
        has_unpacked_units = packed_units[demand_index] < packing.problem.demands[demand_index].count
        for assignment, keys in queue.remaining():
            run.placer.unassign(assignment, keys)
            # If packing itself left pods out, and not a limit, the next round must try them somewhere else.
            if has_unpacked_units:
                run.placer.record_failed_attempt(assignment)


def _has_lost_reservation(run: SchedulingRun, packing: Packing) -> bool:
    """Return whether a node was packed for a capacity reservation that is now full.

    Its pods may still get another offering of the same pools.
    """
    reservations = run.limits.reservations
    return any(reservations.usable_mask(packing.problem.offerings, node) == 0 for node in packing.nodes)
