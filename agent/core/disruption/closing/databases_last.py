"""Drains the nodes with databases last when a NodePool closes.

Their clients would otherwise lose their last writes and turn unready, and a PodDisruptionBudget may reject the eviction
of an unready pod all night. Databases also wait for unfinished Jobs (``databases_at_closing``).
"""

from collections.abc import Collection, Iterable
from enum import IntEnum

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
    """Makes a node wait until the nodes of earlier stages are drained."""

    def __init__(
        self, cluster: ClusterState, draining_nodes: Iterable[NodeName], waiting_stages: Iterable[Stage]
    ) -> None:
        """``waiting_stages`` are those of the nodes that only wait for their turn. They hold up later stages too."""
        closing_nodes = [name for name in draining_nodes if is_in_closed_pool(cluster, name)]
        self._has_closing_node = bool(closing_nodes)
        """Whether a node of a closed pool is draining. Stages wait for each other only while one is."""
        self._unfinished_stages = set(waiting_stages)
        for name in closing_nodes:
            if running_pods := _workload_pods(cluster, name):
                self._unfinished_stages.add(stage_of(running_pods))
        if cluster.once(find_unready_replacement):
            # An evicted pod's replacement is starting, and may need a database to become ready.
            self._unfinished_stages.add(Stage.NO_DATABASE)

    def record_drain(self) -> None:
        """Record that this plan drains a node of a closed pool."""
        self._has_closing_node = True

    def find_blocker(self, candidate: Candidate, stage: Stage) -> DisruptionBlocker | None:
        """Return a blocker if an earlier stage is unfinished, else None."""
        if self._has_closing_node and min(self._unfinished_stages, default=stage) < stage:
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
        # A node with unfinished Jobs of its own gets here only if it has a deadline, which counts from the start of
        # its drain. So the drain must begin.
        return None
    message = why_database_is_needed(cluster, candidate.pool, candidate.pods)
    return DisruptionBlocker(f"NodePool {candidate.pool.name}", message, kind=BlockerKind.REPLICAS) if message else None
