"""Simulates how much memory each node has left once the pods of some fixed workers have moved.

A fixed worker is a node that Joinery did not launch. The forecast of its replacement (``pod_destinations``) counts
requests, but pods may use more memory than they request. So the simulation also counts the measured usage. The daemon's
plan packs pods, whereas kube-scheduler spreads them, so the simulation may move a pod to an emptier node. It never adds
a node. ``memory_and_spread_check`` judges the result.

A pod's *excess* (``Pod.unrequested_memory_bytes``) is the memory that it uses beyond its request. ``Pod.requests``
includes the excess that the daemon knows. The daemon's *memory taint* keeps pods off a worker that is full of excess. A
pod is *underestimated* if it has more excess than the daemon knows, or has any while the daemon sets no such taints.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

import msgspec

from agent.core.draining.full_node_taints import nodes_tainted_during_moves
from agent.core.forecast.fixed_workers.measured_usage import MIN_OVERHEAD_BYTES, MeasuredUsage
from agent.core.forecast.fixed_workers.node_topology import certain_zone, node_for_launch, zone_of
from agent.core.forecast.fixed_workers.pod_destinations import PodDestinations
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Launch
from agent.model.kubernetes import Node, Pod
from agent.model.names import PodKey
from agent.model.resources import Resources

type Assignment = tuple[Pod, Target]
"""A moving pod, and the node on which the simulation has put it."""


@dataclass
class Target:
    """An existing or planned node to which pods may be rescheduled, with its free capacity."""

    node: Node
    zone: str
    """``UNKNOWN_ZONE`` if it is not known, as for a launch that EC2 may put into one of several zones."""
    unrequested: Resources
    """What is free according to the pods' requests. ``_assign`` updates this and ``unused_bytes``, even below zero."""
    unused_bytes: int
    """The memory that is free according to the pods' usage."""

    @property
    def is_overfull(self) -> bool:
        """Whether its pods use or request more memory than it has."""
        return self.unused_bytes < 0 or self.unrequested.memory_bytes < 0

    def domain(self, topology_key: str) -> str:
        """Return the node's zone if the key is the zone label, else its name."""
        return self.zone if topology_key == names.ZONE else self.node.name


class FreeCapacity:
    """The free capacity of each node before any pod moves. It is computed once, and shared by many simulations."""

    def __init__(
        self, cluster: ClusterState, measured: MeasuredUsage, underestimated_pods: Mapping[PodKey, Pod]
    ) -> None:
        """The caller must have applied ``with_used_memory`` to the cluster, and run ``find_underestimated_pods``."""
        self.cluster = cluster
        self.measured = measured
        self.underestimated_pods = underestimated_pods
        self.targets = [self._target_for_node(node) for node in cluster.snapshot.nodes]

    def needed_bytes(self, pod: Pod) -> int:
        """Return the memory that a pod uses now. For a pod with an excess, return at least its request plus excess."""
        counted_pod = self.underestimated_pods.get(pod.key, pod)
        peak_bytes = counted_pod.requests.memory_bytes if counted_pod.unrequested_memory_bytes else 0
        return max(self.measured.memory_of(pod), peak_bytes)

    def _target_for_node(self, node: Node) -> Target:
        pods = [pod for pod in self.cluster.pods_by_node.get(node.name, ()) if not pod.is_finished]
        used_bytes = sum(self.needed_bytes(pod) for pod in pods if not pod.is_tied_to_node)
        used_bytes += self.measured.overhead_of(self.cluster, node.name)
        unrequested = _safely_allocatable(node) - Resources.total(pod.requests for pod in pods)
        zone = zone_of(self.cluster.snapshot, node)
        return Target(node, zone, unrequested, _total_memory_bytes(node) - used_bytes)


class Simulation:
    """The nodes that remain or are launched, and the target of each pod that moves.

    Each pod starts on its target in the forecast, or on an emptier node if that target lacks memory. Afterwards, only
    ``try_to_reassign`` changes ``assignments`` and the free capacity of the ``targets``.
    """

    def __init__(self, free_capacity: FreeCapacity, removed_nodes: Collection[str], forecast: PodDestinations) -> None:
        cluster = free_capacity.cluster
        self.cluster = cluster
        self.measured = free_capacity.measured
        self.underestimated_pods = free_capacity.underestimated_pods
        self.needed_bytes = free_capacity.needed_bytes
        self.tainted_nodes = nodes_tainted_during_moves(cluster, forecast.placements)

        # The targets are copied, because the simulation changes them.
        self.targets: dict[str | int | None, Target] = {
            target.node.name: replace(target)
            for target in free_capacity.targets
            if target.node.name not in removed_nodes
        }
        """By the name of a node, or the ID of a launch."""
        moving_pods = {
            pod.key: pod for pod in cluster.bound_pods if pod.node_name in removed_nodes and is_reschedulable(pod)
        }
        for launch in forecast.launches:
            planned_pods = [moving_pods[key] for key in launch.pods if key in moving_pods]
            self.targets[launch.id] = self._target_for_launch(launch, planned_pods)

        self.assignments: dict[PodKey, Assignment] = {}
        for placement in forecast.placements:
            # A pod that is planned for a NodeClaim without a node has no target here, and is not checked.
            target = self.targets.get(placement.node or placement.launch)
            if target is not None:
                self._assign(moving_pods[placement.pod], target)
        self._relieve_overfull_nodes()

    def _target_for_launch(self, launch: Launch, planned_pods: list[Pod]) -> Target:
        """Return the launched node as a target that runs only its DaemonSets so far."""
        node = node_for_launch(launch)
        daemon_requests = launch.draft.requests - Resources.total(pod.requests for pod in planned_pods)
        # A new node cannot be measured, so it is assumed to be like the nodes that its pods come from.
        old_nodes = {pod.node_name or "" for pod in planned_pods}
        overhead_bytes = max((self.measured.overhead_of(self.cluster, name) for name in old_nodes), default=0)
        unrequested = _safely_allocatable(node) - daemon_requests
        return Target(node, certain_zone(launch), unrequested, _total_memory_bytes(node) - overhead_bytes)

    def _relieve_overfull_nodes(self) -> None:
        """Reassign the pods whose target lacks memory, the largest first, where another target has enough."""
        pods = [pod for pod, _ in self.assignments.values()]
        for pod in sorted(pods, key=lambda pod: -self.needed_bytes(pod)):
            _, target = self.assignments[pod.key]
            if target.is_overfull:
                self.try_to_reassign(pod, self.targets.values())

    def may_schedule(self, pod: Pod, target: Target, excess_bytes: int = 0) -> bool:
        """Return whether kube-scheduler may put the pod on the target. Rules that depend on other pods are ignored.

        ``excess_bytes`` is added to the free capacity: ``Pod.requests`` includes it, but kube-scheduler cannot see it.
        """
        node = target.node
        is_schedulable = node.ready == "True" and not node.unschedulable
        free = target.unrequested + Resources(memory_bytes=excess_bytes)
        return is_schedulable and pod.requests.fits_in(free) and node_allows_pod(self.cluster, pod, node)

    def try_to_reassign(self, pod: Pod, targets: Iterable[Target]) -> None:
        """Assign the pod to the emptiest of these targets that can run it. If none can, its target does not change."""
        if pod.affinity or pod.anti_affinity or pod.host_ports or any(spread.hard for spread in pod.spread):
            return  # where it can run depends on other pods, which ``may_schedule`` does not check
        needed_bytes = self.needed_bytes(pod)
        targets_with_memory = (target for target in targets if needed_bytes <= target.unused_bytes)
        for target in sorted(targets_with_memory, key=lambda target: -target.unused_bytes):
            if self.may_schedule(pod, target):
                self._assign(pod, target)
                return

    def _assign(self, pod: Pod, target: Target) -> None:
        """Put the pod on the target, and free its capacity on its previous target."""
        needed_bytes = self.needed_bytes(pod)
        if pod.key in self.assignments:
            _, previous_target = self.assignments[pod.key]
            previous_target.unrequested += pod.requests
            previous_target.unused_bytes += needed_bytes
        target.unrequested -= pod.requests
        target.unused_bytes -= needed_bytes
        self.assignments[pod.key] = (pod, target)


def _total_memory_bytes(node: Node) -> int:
    return max(node.capacity.memory_bytes, node.allocatable.memory_bytes)


def _safely_allocatable(node: Node) -> Resources:
    """Return the node's allocatable resources, with less memory if its kubelet reserves too little for the system."""
    memory_bytes = min(node.allocatable.memory_bytes, _total_memory_bytes(node) - MIN_OVERHEAD_BYTES)
    return msgspec.structs.replace(node.allocatable, memory_bytes=memory_bytes)
