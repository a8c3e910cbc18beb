"""Paces the eviction of pods that use more memory than they request, so that they do not overfill one node.

kube-scheduler sees only requests, so it may send all such pods to the same node. Joinery steers it away from full nodes
with a PreferNoSchedule taint (``full_node_taints``), but can set that only after pods have arrived.

So the memory in transit is limited to what the fullest untainted target node has free. A pod is in transit from its
eviction until its replacement has a node. For example, with 5 GiB free and pods of 2 GiB, two pods are evicted. The
others follow once those two have arrived and the taints are updated.

In a hand-over, a pod is not evicted but released from its ReplicaSet, and runs until its replacement is ready.
Pacing does not apply to a dead or a reclaimed instance.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from agent.core.draining import full_node_taints
from agent.core.draining.deadlines import is_out_of_time
from agent.core.draining.drain_state import Drain, DrainBlocker, wait_timeout
from agent.core.draining.evictions.removal import deletion_requested_at
from agent.core.draining.pod_destinations import PodPlacements
from agent.core.memory_usage.full_nodes import free_bytes
from agent.core.scheduling.eviction_rules import pdbs_blocking_eviction
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.state.cluster import ClusterState
from agent.core.state.removals import all_disruptions
from agent.model import names
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName
from agent.model.plan import Placement
from agent.model.times import parse_time

SCHEDULED_WITHIN: Final = timedelta(seconds=5)
"""How long it may take until the replacement of a Deployment's pod is created and bound."""


class MemoryPacer:
    """Limits the memory in transit, over all drains of one cycle.

    Here a pod's ``requests`` include its ``unrequested_memory_bytes``, which is the memory that it uses without
    requesting it.
    """

    def __init__(self, cluster: ClusterState, planned: tuple[Placement, ...], placements: PodPlacements) -> None:
        """``planned`` is the scheduler's raw result. ``placements.ready_targets`` has its nodes that are usable now."""
        self._cluster = cluster
        self._placements = placements

        pods = _under_requesting_pods(cluster)
        targets = self._possible_target_nodes(pods)
        self._bytes_in_transit = sum(pod.requests.memory_bytes for pod in pods if self._is_in_transit(pod))
        self._limit_bytes = _least_free_bytes(cluster, targets)
        self._are_taints_outdated = _has_outdated_taint(cluster, planned, targets)

    def admit(self, drain: Drain, pods: Sequence[Pod]) -> tuple[list[Pod], list[DrainBlocker]]:
        """Return those of the pods that may be evicted now, and a list with one blocker if others have to wait.

        The admitted pods count as in transit in later calls, so call this once for each drain. Those with the most
        unrequested memory get priority.
        """
        now = self._cluster.snapshot.now
        if drain.disruption.skips_graceful_drain or drain.disruption.is_reclaimed or now >= self._pacing_ends_at(drain):
            return list(pods), []

        paced_pods = [pod for pod in pods if self._is_paced(drain, pod)]
        paced_pods.sort(key=lambda pod: -pod.unrequested_memory_bytes)
        # With a wrong taint, even a single pod may land on a full node.
        deferred_pods = paced_pods if self._are_taints_outdated else self._reserve_up_to_limit(paced_pods)
        if not deferred_pods:
            return list(pods), []

        admitted_pods = [pod for pod in pods if pod not in deferred_pods]
        message = (
            f"pod {deferred_pods[0].key} uses more memory than it requests, so its eviction waits until the pods "
            "evicted before it are rescheduled, to avoid overloading a node"
        )
        return admitted_pods, [DrainBlocker(message, next_at=now + SCHEDULED_WITHIN)]

    def _reserve_up_to_limit(self, pods: Sequence[Pod]) -> list[Pod]:
        """Count each pod that fits within the limit as in transit, and return the others."""
        over_limit: list[Pod] = []
        for pod in pods:
            bytes_with_pod = self._bytes_in_transit + pod.requests.memory_bytes
            # With nothing in transit, a pod of any size may move, so that the drain makes progress.
            if self._bytes_in_transit == 0 or bytes_with_pod <= self._limit_bytes:
                self._bytes_in_transit = bytes_with_pod
            else:
                over_limit.append(pod)
        return over_limit

    def _possible_target_nodes(self, pods: Sequence[Pod]) -> dict[NodeName, Node]:
        """Return the nodes on which the pods may land, by name. Empty if none of them has a ready target node."""
        planned_targets = (
            self._placements.ready_targets[pod.key] for pod in pods if pod.key in self._placements.ready_targets
        )
        nodes = {node.name: node for node in planned_targets}
        if not nodes:
            return nodes
        # kube-scheduler does not know the plan, and prefers fixed workers (those that Joinery did not launch).
        for node in full_node_taints.schedulable_fixed_workers(self._cluster):
            if any(node_allows_pod(self._cluster, pod, node) for pod in pods):
                nodes[node.name] = node
        return nodes

    def _pacing_ends_at(self, drain: Drain) -> datetime:
        """Return when pacing ends. It has to, because a webhook may reject an eviction or a taint forever.

        It lasts for ``wait_timeout`` (the setting handOverSeconds), counted from when the newest target node became
        ready, so that a slow boot does not use it up.
        """
        began_at = drain.began_at
        for pod in drain.pods_to_move:
            node = self._placements.ready_targets.get(pod.key)
            if node is None:
                continue
            claim = self._cluster.claim_of(node.name)
            initialized_at = claim.changed_at("Initialized") if claim is not None else None
            ready_at = initialized_at or node.meta.created_at
            if ready_at is not None:
                began_at = max(began_at, ready_at)
        return began_at + wait_timeout(self._cluster)

    def _is_paced(self, drain: Drain, pod: Pod) -> bool:
        # A pod that was released from its ReplicaSet (in a hand-over) already has its replacement.
        if not pod.unrequested_memory_bytes or pod.key not in self._placements.ready_targets or pod.released_from:
            return False
        # A pod whose eviction will be rejected must not use up the limit, and one at its deadline cannot wait.
        return not (pdbs_blocking_eviction(self._cluster, pod) or is_out_of_time(self._cluster, drain, pod))

    def _is_in_transit(self, pod: Pod) -> bool:
        """Return whether the pod has been evicted or handed over, and its replacement may not have a node yet."""
        now = self._cluster.snapshot.now
        if pod.released_from:
            released_at = parse_time(pod.meta.annotations.get(names.HANDED_OVER, ""))
            return released_at is not None and now - released_at < SCHEDULED_WITHIN
        if pod.meta.deleted_at is None:
            return False
        # A StatefulSet creates the replacement only when the old pod is gone.
        return pod.owner_kind == "StatefulSet" or now - deletion_requested_at(pod, now) < SCHEDULED_WITHIN


def _least_free_bytes(cluster: ClusterState, targets: dict[NodeName, Node]) -> int:
    """Return the free memory of the fullest untainted target. If all are tainted, 0: pods then move one at a time."""
    return min((free_bytes(cluster, node) for node in targets.values() if not node.has_memory_full_taint), default=0)


def _has_outdated_taint(cluster: ClusterState, planned: tuple[Placement, ...], targets: dict[NodeName, Node]) -> bool:
    """Return whether the taint has yet to be added to one of the targets, or removed from one."""
    if not targets:
        return False
    return any(node.name in targets for node in full_node_taints.nodes_with_outdated_taint(cluster, planned))


def _under_requesting_pods(cluster: ClusterState) -> list[Pod]:
    """Return the pods that use more memory than they request, and have to move off a node that is being removed."""
    pods = []
    for _, node in all_disruptions(cluster):
        pods += [
            pod
            for pod in cluster.pods_by_node.get(node.name, ())
            if pod.unrequested_memory_bytes and not pod.is_tied_to_node
        ]
    return pods
