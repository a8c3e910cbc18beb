"""Checks that the pods of removed fixed workers (nodes that Joinery did not launch) would still get enough CPU.

The daemon sizes new nodes by CPU requests, but many pods use more than they request. A pod that gets too little CPU is
slow rather than Pending, so nothing else would report it.

kube-scheduler may put a pod on any node that suits it, so the check compares totals instead of single nodes. For each
set of nodes that suits some workload, the pods that can run only there must fit into the idle CPUs of that set.

A T2 instance counts only with its baseline, which is what it delivers once its CPU credits are spent. If no CPU usage
was measured (``measured.cpu`` is empty), only T2 instances can cause a shortage: the forecast has fitted all requests.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.forecast.fixed_workers.node_topology import node_for_launch
from agent.core.forecast.fixed_workers.pod_destinations import ReplacementForecast
from agent.core.forecast.fixed_workers.spot_and_burstable_warnings import instance_type_of
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.burstable import t2_baseline_percent
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName

_MAX_UTILIZATION: Final = 0.7
"""The share of the unrequested CPUs that pods may use now. A single measurement is rarely from the busiest hour."""


def describe_cpu_shortage(
    cluster: ClusterState, removed_nodes: Collection[str], forecast: ReplacementForecast, measured: MeasuredUsage
) -> str:
    """Return a message if the pods of the removed nodes would lack CPUs on their new nodes, else ""."""
    moving_pods = [pod for pod in cluster.bound_pods if pod.node_name in removed_nodes and is_reschedulable(pod)]
    if not moving_pods:
        return ""
    check = _CpuCheck(cluster, removed_nodes, forecast, measured)
    if not measured.cpu and not check.t2_workers:
        return ""  # a shortcut: ``describe_shortage`` makes the same check for each set of targets

    for target_names, pods in _pods_by_targets(cluster, moving_pods, check.targets.values()).items():
        if message := check.describe_shortage(pods, target_names):
            return message
    return ""


class _CpuCheck:
    """The CPUs of the nodes that would remain or be launched.

    Attributes:
        targets: The new nodes and the remaining schedulable ones, by name.
        t2_workers: The names of the targets that are T2 instances, without control-plane nodes.
    """

    def __init__(
        self,
        cluster: ClusterState,
        removed_nodes: Collection[str],
        forecast: ReplacementForecast,
        measured: MeasuredUsage,
    ) -> None:
        snapshot = cluster.snapshot
        self._cluster = cluster
        self._measured = measured
        self._launch_by_node = {node_for_launch(launch).name: launch for launch in forecast.launches}
        self._type_by_node = {node.name: instance_type_of(snapshot, node) for node in snapshot.nodes}
        self._type_by_node |= {name: launch.instance_type for name, launch in self._launch_by_node.items()}

        self.targets = {node.name: node for node in map(node_for_launch, forecast.launches)}
        for node in snapshot.nodes:
            if node.name not in removed_nodes and not node.unschedulable and node.ready == "True":
                self.targets[node.name] = node
        # CoreDNS may run on control-plane nodes. That alone must not make a T2 instance there the cause of a shortage.
        self.t2_workers = {
            name
            for name, node in self.targets.items()
            if t2_baseline_percent(self._type_by_node[name]) and not cluster.is_control_plane(node)
        }

    def describe_shortage(self, pods: list[Pod], target_names: frozenset[NodeName]) -> str:
        """Return a message if these moving pods need more CPU than is idle on these targets, else ""."""
        old_node_names = {pod.node_name for pod in pods}
        old_nodes = [node for node in self._cluster.snapshot.nodes if node.name in old_node_names]
        new_node_names = target_names & self._launch_by_node.keys()
        new_nodes = [self.targets[name] for name in new_node_names]
        if self._has_as_many_cpus(new_nodes, old_nodes):
            return ""  # the pods lose nothing, however busy they are

        resident_pods: dict[NodeName, list[Pod]] = {}
        for name in target_names:
            resident_pods[name] = [pod for pod in self._cluster.pods_by_node.get(name, ()) if not pod.is_finished]
        # A new node's DaemonSets are assumed to use what they use on an arbitrary old node.
        daemon_pods = [pod for pod in self._cluster.pods_by_node.get(old_nodes[0].name, ()) if pod.is_tied_to_node]
        resident_pods |= dict.fromkeys(new_node_names, daemon_pods)

        idle_milli = sum(self._idle_milli(self.targets[name], resident_pods[name]) for name in target_names)
        if _needed_milli(pods, self._measured) <= idle_milli:
            return ""
        if not self._measured.cpu and not target_names & self.t2_workers:
            return ""  # only the requests are known, and these nodes deliver what they offer
        all_pods = list(pods)
        for name in target_names:
            all_pods += resident_pods[name]
        return self._shortage_message(all_pods, target_names)

    def _has_as_many_cpus(self, new_nodes: list[Node], old_nodes: list[Node]) -> bool:
        """Return whether the new nodes have at least the CPUs of the old ones, both with and without CPU credits."""
        if sum(map(_peak_milli, new_nodes)) < sum(map(_peak_milli, old_nodes)):
            return False
        return sum(map(self._sustained_milli, new_nodes)) >= sum(map(self._sustained_milli, old_nodes))

    def _sustained_milli(self, node: Node) -> float:
        """Return the millicores that the node delivers without CPU credits."""
        baseline_percent = t2_baseline_percent(self._type_by_node[node.name]) or 100
        return _peak_milli(node) * baseline_percent / 100

    def _idle_milli(self, node: Node, pods: list[Pod]) -> float:
        return max(0, self._sustained_milli(node) - _needed_milli(pods, self._measured))

    def _shortage_message(self, pods: list[Pod], target_names: frozenset[NodeName]) -> str:
        measured_milli = self._measured.cpu
        used_cpus = sum(measured_milli.get(pod.key, pod.requests.cpu_milli) for pod in pods) / 1000
        offered_cpus = sum(self._sustained_milli(self.targets[name]) for name in target_names) / 1000
        demand = f"use {used_cpus:.1f} vCPUs now" if measured_milli else f"request {used_cpus:.1f} vCPUs"
        advice = _cause_and_advice(target_names & self.t2_workers, self._launch_by_node)
        return f"pods that {demand} would share {round(offered_cpus, 1):g} vCPUs, {advice}"


def _cause_and_advice(t2_nodes: Collection[NodeName], launch_by_node: Mapping[NodeName, Launch]) -> str:
    """Return the end of the message about a CPU shortage."""
    if not t2_nodes:
        return (
            "which leaves too little CPU for a busy hour; give the pods CPU requests, so that Joinery launches "
            "enough capacity"
        )
    # Requests would not help, because a T2 node offers all its CPUs to kube-scheduler.
    pools = sorted({launch_by_node[name].draft.pool for name in t2_nodes if name in launch_by_node})
    if pools:
        advice = f"let NodePool {', '.join(pools)} launch T3 instance types instead"
    else:
        advice = f"replace {', '.join(sorted(t2_nodes))} too, through a NodePool that launches T3"
    return f"because a T2 instance is throttled to its baseline once its CPU credits are spent; {advice}"


def _pods_by_targets(
    cluster: ClusterState, pods: Iterable[Pod], nodes: Collection[Node]
) -> dict[frozenset[NodeName], list[Pod]]:
    """Return, for each set of nodes that suits some workload, all pods that can run only within that set.

    For example, if one pod can run on {a} and another on {a, b}, the entry for {a, b} has both pods.
    """
    # Replicas suit the same nodes, so only one of them is checked. Pods with PVCs may differ by their volumes.
    replicas_by_owner: dict[str, list[Pod]] = defaultdict(list)
    for pod in pods:
        is_replica = pod.owner_uid and not pod.claims
        replicas_by_owner[pod.owner_uid if is_replica else pod.key].append(pod)

    pods_by_exact_targets: dict[frozenset[NodeName], list[Pod]] = defaultdict(list)
    for replicas in replicas_by_owner.values():
        target_names = frozenset(node.name for node in nodes if node_allows_pod(cluster, replicas[0], node))
        if target_names:  # the forecast itself reports pods that can run nowhere
            pods_by_exact_targets[target_names] += replicas

    pods_by_targets: dict[frozenset[NodeName], list[Pod]] = {}
    for target_names in pods_by_exact_targets:
        pods_by_targets[target_names] = []
        for other_names, other_pods in pods_by_exact_targets.items():
            if other_names <= target_names:
                pods_by_targets[target_names] += other_pods
    return pods_by_targets


def _needed_milli(pods: Iterable[Pod], measured: MeasuredUsage) -> float:
    """Return the millicores that these pods use, with a safety margin on what exceeds their requests.

    A pod that requests 100 and uses 170 needs 100 + 70 / 0.7 = 200. A pod that is not measured needs its request.
    """
    needed = 0.0
    for pod in pods:
        requested = pod.requests.cpu_milli
        used = measured.cpu.get(pod.key, requested)
        needed += min(used, requested) + max(0, used - requested) / _MAX_UTILIZATION
    return needed


def _peak_milli(node: Node) -> int:
    """Return all of a node's millicores. Pods may use the reserved ones too while those are idle."""
    return max(node.capacity.cpu_milli, node.allocatable.cpu_milli)
