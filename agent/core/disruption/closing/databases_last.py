"""Drains the nodes with databases last when a NodePool closes, which is a scheduled shutdown, such as for the night.

Their clients would otherwise lose their last writes and turn unready, and a PodDisruptionBudget may reject the eviction
of an unready pod all night. So a database waits for two things: the nodes of earlier stages (``StageOrder``), and
unfinished Jobs (``database_blocker``).
"""

from collections.abc import Collection, Iterable
from enum import IntEnum
from typing import Final

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.databases_at_closing import is_database, is_in_closed_pool, why_database_is_needed
from agent.core.draining.workloads.awaited_replacements import find_unready_replacement
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod
from agent.model.names import NodeName


class Stage(IntEnum):
    """The order in which the nodes of closed pools are drained."""

    NO_DATABASE = 0
    DATABASE_AND_OTHERS = 1
    ONLY_DATABASES = 2


class StageOrder:
    """Makes a node wait while the shutdown is under way and an earlier stage is unfinished.

    The shutdown is under way while a node of a closed pool drains. If none does, no node waits, so a stage that cannot
    begin does not hold up the later ones.
    """

    def __init__(
        self, cluster: ClusterState, draining_nodes: Iterable[NodeName], waiting_stages: Iterable[Stage]
    ) -> None:
        """``waiting_stages`` are those of the nodes that only await their turn, in this plan or a later one."""
        closing_nodes = [name for name in draining_nodes if is_in_closed_pool(cluster, name)]
        unfinished_stages = set(waiting_stages)
        for name in closing_nodes:
            if running_pods := _workload_pods(cluster, name):
                unfinished_stages.add(stage_of(running_pods))
        if cluster.once(find_unready_replacement):
            # An evicted pod's replacement is starting, and may need a database to become ready.
            unfinished_stages.add(Stage.NO_DATABASE)
        self._current_stage: Final = min(unfinished_stages, default=max(Stage))
        self._has_draining_node: Final = bool(closing_nodes)

    def find_blocker(self, candidate: Candidate, stage: Stage, *, has_planned_drain: bool) -> DisruptionBlocker | None:
        """Return a blocker if the node has to wait. ``has_planned_drain``: this plan drains a closed pool's node."""
        is_under_way = self._has_draining_node or has_planned_drain
        if is_under_way and stage > self._current_stage:
            message = "databases are evicted last in a scheduled shutdown, because other pods may need them"
            return DisruptionBlocker(f"NodePool {candidate.pool.name}", message, kind=BlockerKind.REPLICAS)
        return None


def stage_of(pods: Collection[Pod]) -> Stage:
    """Return the stage of a node with these pods."""
    are_databases = [is_database(pod) for pod in pods]
    if not any(are_databases):
        return Stage.NO_DATABASE
    return Stage.ONLY_DATABASES if all(are_databases) else Stage.DATABASE_AND_OTHERS


def _workload_pods(cluster: ClusterState, node_name: NodeName) -> list[Pod]:
    """Return the node's unfinished pods, including terminating ones, but not DaemonSet pods and the like."""
    return [pod for pod in cluster.pods_by_node.get(node_name, ()) if not pod.is_tied_to_node and not pod.is_finished]


def database_blocker(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Return a blocker if the node has a database that unfinished Jobs may need, else None."""
    if candidate.must_finish_pods:
        # The node has unfinished Jobs of its own. They block it (`blocked_by_unrepeatable_work`) unless it has a
        # deadline, which counts from the start of its drain. So the drain must begin.
        return None
    message = why_database_is_needed(cluster, candidate.pool, candidate.pods)
    return DisruptionBlocker(f"NodePool {candidate.pool.name}", message, kind=BlockerKind.REPLICAS) if message else None
