"""Predicts whether a consolidation could leave all replicas of a Service on one node, despite its plan.

Joinery only evicts pods; kube-scheduler decides where their replacements run. It may pass over a replica's planned
*target* node for its *sibling node*: the one node that runs all the other replicas of its workload.

A *serving* pod is a ready replica behind a Service. *Tainted* refers to the PreferNoSchedule taint that Joinery puts on
a node whose memory is full.
"""

from collections.abc import Sequence
from typing import Final

from agent.core.consolidation.savings import Replacement
from agent.core.consolidation.serving_replicas import (
    may_return_to_only_worker,
    nodes_with_ready_replicas,
    protected_replicas_by_workload,
    serving_pods,
)
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.full_node_taints import nodes_tainted_during_moves
from agent.core.scheduling.full_node_avoidance import prefers_untainted
from agent.core.scheduling.node_fit import pod_fits_node, unrequested_capacity_of
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.core.state.removals import all_disruptions
from agent.model.kubernetes import Node, Pod
from agent.model.plan import Placement
from agent.model.resources import Resources

_SPREAD_SCORE_MARGIN: Final = 0.2
"""kube-scheduler's built-in spreading outweighs at least this difference between the free fractions of two nodes.

For example, a replica prefers a node that is 40% free to its sibling node that is 55% free.
"""


def colocation_risk(cluster: ClusterState, to_remove: Sequence[Candidate], replacement: Replacement) -> str:
    """Return a message if replicas that are on several nodes could end up on one, else ""."""
    moves = _PlannedMoves(cluster, to_remove, replacement)
    for replicas in protected_replicas_by_workload(cluster, to_remove).values():
        if moves.could_colocate(replicas):
            return f"pod {replicas[0].key} and the other replicas of its workload could end up on one node"
    return ""


class _PlannedMoves:
    """The nodes that one consolidation removes, and the targets of their pods."""

    def __init__(self, cluster: ClusterState, to_remove: Sequence[Candidate], replacement: Replacement) -> None:
        self._cluster = cluster
        self._to_remove = to_remove
        self._launches = replacement.result.launches
        self._placement_by_pod = {placement.pod: placement for placement in replacement.result.placements}
        self._tainted_names = nodes_tainted_during_moves(cluster, replacement.result.placements)
        self._removed_names = {candidate.node.name for candidate in to_remove}
        self._removed_names |= {node.name for _, node in all_disruptions(cluster)}

    def could_colocate(self, evicted_replicas: Sequence[Pod]) -> bool:
        """Return whether evicting these pods of one workload could take it from several nodes to one."""
        pod = evicted_replicas[0]
        workload_nodes = nodes_with_ready_replicas(self._cluster, pod)
        remaining_nodes = [node for name, node in workload_nodes.items() if name not in self._removed_names]
        if len(workload_nodes) <= 1 or len(remaining_nodes) > 1:
            return False  # The replicas already share one node, or keep at least two.
        if not remaining_nodes:
            return True  # There is no telling where the first replacement pod lands.

        [sibling_node] = remaining_nodes
        if self._is_return_to_only_worker(pod, sibling_node):
            return False
        placements = self._placements_of(evicted_replicas)
        return not any(self._scheduler_prefers_target(pod, placement, sibling_node) for placement in placements)

    def _placements_of(self, pods: Sequence[Pod]) -> list[Placement]:
        return [self._placement_by_pod[pod.key] for pod in pods if pod.key in self._placement_by_pod]

    def _is_return_to_only_worker(self, pod: Pod, worker: Node) -> bool:
        """Return whether the pod may return to the worker, and all evicted serving pods are planned onto it too.

        Sharing a node is accepted here: it was the only one outside the control plane that served before a burst, and
        the cluster would otherwise pay for a second node forever.
        """
        if not may_return_to_only_worker(self._cluster, pod, worker, self._to_remove):
            return False
        placements = self._placements_of(serving_pods(self._cluster, self._to_remove))
        return {placement.node for placement in placements} == {worker.name}

    def _scheduler_prefers_target(self, pod: Pod, placement: Placement, sibling_node: Node) -> bool:
        """Return whether kube-scheduler is expected to prefer the placement's target to the sibling node."""
        if placement.node == sibling_node.name:
            return False
        if not pod_fits_node(self._cluster, pod, sibling_node):
            return True
        if self._does_taint_favor_sibling(pod, placement, sibling_node):  # the taint outweighs all preferences
            return False
        if pod.anti_affinity or pod.preferred_anti_affinity or pod.spread:
            return True  # A pod's own rules are assumed to keep its replicas apart. Their selectors are not evaluated.

        target_score = self._target_score(pod, placement)
        if target_score is None:
            return False  # Without a score, nothing shows that the replicas stay apart.
        return target_score + _SPREAD_SCORE_MARGIN >= self._node_score(pod, sibling_node)

    def _does_taint_favor_sibling(self, pod: Pod, placement: Placement, sibling_node: Node) -> bool:
        target_node = self._existing_target(placement)
        if target_node is None:
            return False
        is_only_target_tainted = (
            target_node.name in self._tainted_names and sibling_node.name not in self._tainted_names
        )
        return is_only_target_tainted and prefers_untainted(pod, target_node, sibling_node)

    def _existing_target(self, placement: Placement) -> Node | None:
        return self._cluster.once(nodes_by_name).get(placement.node or "")

    def _target_score(self, pod: Pod, placement: Placement) -> float | None:
        """Return the score of an existing node or a planned launch. None otherwise, as for a launching NodeClaim."""
        if (target_node := self._existing_target(placement)) is not None:
            return self._node_score(pod, target_node)
        launch = next((launch for launch in self._launches if launch.id == placement.launch), None)
        if launch is None:
            return None
        instance_type = self._cluster.find_instance_type(launch.draft.node_class, launch.instance_type)
        if instance_type is None:
            return None
        return _score(pod, free=instance_type.allocatable, allocatable=instance_type.allocatable)

    def _node_score(self, pod: Pod, node: Node) -> float:
        return _score(pod, free=unrequested_capacity_of(self._cluster, node), allocatable=node.allocatable)


def _score(pod: Pod, *, free: Resources, allocatable: Resources) -> float:
    """Return kube-scheduler's score for a node: the mean of the fractions of CPU and memory that the pod leaves free.

    kube-scheduler does not know measured memory use, so only requests count.
    """
    remaining = free - pod.own_requests
    cpu_fraction = remaining.cpu_milli / max(allocatable.cpu_milli, 1)
    memory_fraction = remaining.memory_bytes / max(allocatable.memory_bytes, 1)
    return (cpu_fraction + memory_fraction) / 2
