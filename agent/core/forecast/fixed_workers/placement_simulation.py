"""Simulates how much memory each node has left once the pods of some fixed workers have moved.

A fixed worker is a node that Joinery did not launch. The forecast of its replacement (``pod_destinations``) counts
requests, but pods may use more memory than they request. So the simulation also counts the measured usage. The daemon's
plan packs pods, whereas kube-scheduler spreads them, so the simulation may move a pod to an emptier node. It never adds
a node. ``memory_check`` and ``spread_check`` judge the result.

A pod's *excess* is the memory that it uses beyond its manifest's request. The daemon may know only part of it:

    manifest   daemon knows   command measures   ``Pod.requests``   ``needed_bytes``
    1 GiB      no excess      0.5 GiB            1 GiB              0.5 GiB
    1 GiB      2 GiB peak     0.5 GiB            2 GiB              2 GiB
    1 GiB      2 GiB peak     3 GiB              2 GiB              3 GiB or more (the pod is *underestimated*)
"""

from collections.abc import Collection, Iterable, Mapping
from copy import copy
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from agent.core.draining.full_node_taints import nodes_tainted_during_moves
from agent.core.forecast.fixed_workers.measured_usage import MIN_OVERHEAD_BYTES, MeasuredUsage, find_underestimated_pods
from agent.core.forecast.fixed_workers.node_topology import certain_zone, node_for_launch, zone_of
from agent.core.forecast.fixed_workers.pod_destinations import PodDestinations, moving_pods_of
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, Pod
from agent.model.names import PodKey
from agent.model.plan import Placement
from agent.model.resources import Resources


@dataclass
class Target:
    """An existing or planned node to which pods may be rescheduled, with its free capacity."""

    node: Node
    zone: str
    """``UNKNOWN_ZONE`` if it is not known, as for a launch that EC2 may put into one of several zones."""
    unrequested: Resources
    """What is free according to the pods' requests."""
    unused_bytes: int
    """The memory that is free according to the pods' ``needed_bytes``."""

    def add(self, requests: Resources, needed_bytes: int) -> None:
        """Subtract a pod from the free capacity, which may become negative."""
        self.unrequested -= requests
        self.unused_bytes -= needed_bytes

    def remove(self, requests: Resources, needed_bytes: int) -> None:
        self.unrequested += requests
        self.unused_bytes += needed_bytes

    @property
    def is_overfull(self) -> bool:
        """Whether its pods use or request more memory than it has."""
        return self.unused_bytes < 0 or self.unrequested.memory_bytes < 0

    def domain(self, topology_key: str) -> str:
        """Return the node's zone if the key is the zone label, else its name."""
        return self.zone if topology_key == names.ZONE else self.node.name


class PodPlacement(NamedTuple):
    """A moving pod, and the node on which the simulation has put it."""

    pod: Pod
    target: Target


class FreeCapacity:
    """The free capacity of each node before any pod moves. It is computed once, and shared by many simulations."""

    def __init__(self, snapshot: Snapshot, measured: MeasuredUsage) -> None:
        self.cluster = ClusterState.of(with_used_memory(snapshot))
        self.measured = measured
        self.underestimated_pods = find_underestimated_pods(snapshot, measured)
        """Copies for ``memory_check``, whose requests include their whole excess."""
        self._request_plus_excess_bytes = {
            pod.key: pod.requests.memory_bytes
            for pod in (*self.cluster.snapshot.pods, *self.underestimated_pods.values())
            if pod.unrequested_memory_bytes
        }
        """For each pod that has an excess. An underestimated pod's copy overrides what the daemon knows."""
        self.targets = [self._target_for_node(node) for node in self.cluster.snapshot.nodes]

    def needed_bytes(self, pod: Pod) -> int:
        """Return the memory that a pod uses now. For a pod with an excess, return at least its request plus excess."""
        return max(self.measured.memory_of(pod), self._request_plus_excess_bytes.get(pod.key, 0))

    def target_for_launch(self, launch: Launch, planned_pods: list[Pod]) -> Target:
        """Return the launched node as a target that runs only its DaemonSets so far."""
        node = node_for_launch(launch)
        daemon_requests = launch.draft.requests - Resources.total(pod.requests for pod in planned_pods)
        # A new node cannot be measured, so it is assumed to be like the nodes that its pods come from.
        old_nodes = {pod.node_name or "" for pod in planned_pods}
        overhead_bytes = max((self.measured.overhead_of(self.cluster, name) for name in old_nodes), default=0)
        unrequested = _safely_allocatable(node) - daemon_requests
        return Target(node, certain_zone(launch), unrequested, _total_memory_bytes(node) - overhead_bytes)

    def _target_for_node(self, node: Node) -> Target:
        pods = [pod for pod in self.cluster.pods_by_node.get(node.name, ()) if not pod.is_finished]
        # The overhead includes the pods that are tied to the node, such as those of DaemonSets.
        used_bytes = sum(self.needed_bytes(pod) for pod in pods if not pod.is_tied_to_node)
        used_bytes += self.measured.overhead_of(self.cluster, node.name)
        unrequested = _safely_allocatable(node) - Resources.total(pod.requests for pod in pods)
        zone = zone_of(self.cluster.snapshot, node)
        return Target(node, zone, unrequested, _total_memory_bytes(node) - used_bytes)


class Simulation:
    """The nodes that remain or are launched, and the target of each pod that moves.

    Each pod starts on its target in the forecast, or on an emptier node if that target lacks memory. Afterwards, only
    ``try_to_reassign`` moves it. A pod that is planned for a NodeClaim without a node has no target and is not checked.
    """

    def __init__(self, free_capacity: FreeCapacity, removed_nodes: Collection[str], forecast: PodDestinations) -> None:
        self.initial_capacity = free_capacity
        self.tainted_nodes = nodes_tainted_during_moves(free_capacity.cluster, forecast.placements)
        """The full workers, which the daemon taints PreferNoSchedule. That forbids no pod, so reassigning ignores it.

        ``spread_check`` reads this, because kube-scheduler may prefer to put a replica elsewhere.
        """
        self._pods = {pod.key: pod for pod in moving_pods_of(free_capacity.cluster, removed_nodes)}
        remaining = [copy(target) for target in free_capacity.targets if target.node.name not in removed_nodes]
        launched = {launch.id: self._launched_target(launch) for launch in forecast.launches}
        self.targets: dict[str, Target] = {target.node.name: target for target in (*remaining, *launched.values())}
        self.target_name_by_pod: dict[PodKey, str] = {}
        self._assign_as_planned(forecast.placements, launched)
        self._relieve_overfull_nodes()

    def _launched_target(self, launch: Launch) -> Target:
        # A launch may also hold pods that are Pending anyway, and those do not move.
        planned_pods = [self._pods[key] for key in launch.pods if key in self._pods]
        return self.initial_capacity.target_for_launch(launch, planned_pods)

    def _assign_as_planned(self, placements: Iterable[Placement], launched: Mapping[int, Target]) -> None:
        for placement in placements:
            if placement.node in self.targets:
                self._assign(self._pods[placement.pod], self.targets[placement.node])
            elif placement.launch is not None and placement.launch in launched:
                self._assign(self._pods[placement.pod], launched[placement.launch])

    def _relieve_overfull_nodes(self) -> None:
        """Reassign the pods whose target lacks memory, the largest first, where another target has enough."""
        pods = [self._pods[key] for key in self.target_name_by_pod]
        for pod in sorted(pods, key=lambda pod: -self.initial_capacity.needed_bytes(pod)):
            if self.target_of(pod).is_overfull:
                self.try_to_reassign(pod, self.targets.values())

    def target_of(self, pod: Pod) -> Target:
        return self.targets[self.target_name_by_pod[pod.key]]

    def assignments(self) -> list[PodPlacement]:
        return [PodPlacement(self._pods[key], self.targets[name]) for key, name in self.target_name_by_pod.items()]

    def fork(self) -> Simulation:
        """Return a copy whose pods can be reassigned without changing this simulation."""
        fork = copy(self)
        fork.targets = {name: copy(target) for name, target in self.targets.items()}
        fork.target_name_by_pod = dict(self.target_name_by_pod)
        return fork

    def may_schedule(self, pod: Pod, node: Node, free: Resources) -> bool:
        """Return whether the pod fits in ``free`` and may run on the node. Rules about other pods are ignored."""
        is_schedulable = node.ready == "True" and not node.unschedulable
        cluster = self.initial_capacity.cluster
        return is_schedulable and pod.requests.fits_in(free) and node_allows_pod(cluster, pod, node)

    def try_to_reassign(self, pod: Pod, targets: Iterable[Target]) -> None:
        """Assign the pod to the emptiest of these targets that can run it. If none can, its target does not change."""
        if pod.affinity or pod.anti_affinity or pod.host_ports or any(spread.hard for spread in pod.spread):
            return  # where it can run depends on other pods, which ``may_schedule`` does not check
        needed_bytes = self.initial_capacity.needed_bytes(pod)
        targets_with_memory = (target for target in targets if needed_bytes <= target.unused_bytes)
        for target in sorted(targets_with_memory, key=lambda target: -target.unused_bytes):
            if self.may_schedule(pod, target.node, target.unrequested):
                self._assign(pod, target)
                return

    def _assign(self, pod: Pod, target: Target) -> None:
        """Put the pod on the target, and free its capacity on its previous target."""
        needed_bytes = self.initial_capacity.needed_bytes(pod)
        if pod.key in self.target_name_by_pod:
            self.target_of(pod).remove(pod.requests, needed_bytes)
        target.add(pod.requests, needed_bytes)
        self.target_name_by_pod[pod.key] = target.node.name


def _total_memory_bytes(node: Node) -> int:
    return max(node.capacity.memory_bytes, node.allocatable.memory_bytes)


def _safely_allocatable(node: Node) -> Resources:
    """Return the node's allocatable resources, with less memory if its kubelet reserves too little for the system."""
    memory_bytes = min(node.allocatable.memory_bytes, _total_memory_bytes(node) - MIN_OVERHEAD_BYTES)
    return msgspec.structs.replace(node.allocatable, memory_bytes=memory_bytes)
