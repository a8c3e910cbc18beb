"""Checks that the pods of removed fixed workers (nodes that Joinery did not launch) would still get enough CPU.

The daemon sizes new nodes by CPU requests, but many pods use more than they request. A pod that gets too little CPU is
slow rather than Pending, so nothing else would report it.

A *target* is a node that would remain or be launched. kube-scheduler may put a pod on any target that suits it, so the
check compares totals. For each set of targets that suits some workload, the pods that can run only there must fit into
the idle CPUs of that set.

A T2 instance counts only with its baseline, which is what it delivers once its CPU credits are spent.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.forecast.fixed_workers.node_topology import node_for_launch
from agent.core.forecast.fixed_workers.pod_destinations import PodDestinations
from agent.core.forecast.fixed_workers.spot_and_burstable_warnings import instance_type_of
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model.burstable import t2_baseline_percent
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName, PoolName

_MAX_UTILIZATION: Final = 0.7
"""The share of the unrequested CPUs that pods may use now. A single measurement is rarely from the busiest hour."""


class _Target(NamedTuple):
    """A node that the evicted pods may go to."""

    node: Node
    launched_by: PoolName | None
    """The NodePool of a new node. None for an existing node."""
    sustained_milli: float
    is_t2_worker: bool
    """Whether it is a T2 instance outside the control plane. Only those are blamed for a shortage as T2."""


class _Shortage(NamedTuple):
    """Targets that have too little CPU."""

    targets: list[_Target]
    pods: list[Pod]
    """All pods that would share them: the evicted ones, and those that run there anyway."""


def describe_cpu_shortage(
    cluster: ClusterState, removed_nodes: Collection[str], forecast: PodDestinations, measured: MeasuredUsage
) -> str:
    """Return a message if the pods of the removed nodes would lack CPUs on their new nodes, else ""."""
    moving_pods = [pod for pod in cluster.bound_pods if pod.node_name in removed_nodes and is_reschedulable(pod)]
    if not moving_pods:
        return ""
    all_targets = _find_targets(cluster, removed_nodes, forecast)
    if not _may_lack_cpu(all_targets.values(), measured):
        return ""

    nodes = [target.node for target in all_targets.values()]
    for target_names, pods in _pods_by_targets(cluster, moving_pods, nodes).items():
        targets = [all_targets[name] for name in target_names]
        if (shortage := _find_shortage(cluster, pods, targets, measured)) is not None:
            return _describe(shortage, measured)
    return ""


def _find_targets(
    cluster: ClusterState, removed_nodes: Collection[str], forecast: PodDestinations
) -> dict[NodeName, _Target]:
    """Return the new nodes and the remaining schedulable ones, by name."""
    targets = [
        _as_target(node_for_launch(launch), launch.instance_type, launch.draft.pool) for launch in forecast.launches
    ]
    for node in cluster.snapshot.nodes:
        if node.name not in removed_nodes and not node.unschedulable and node.ready == "True":
            targets.append(_as_target(node, instance_type_of(cluster.snapshot, node), launched_by=None))
    return {target.node.name: target for target in targets}


def _as_target(node: Node, instance_type: str, launched_by: PoolName | None) -> _Target:
    is_t2_worker = bool(t2_baseline_percent(instance_type)) and not node.is_control_plane
    return _Target(node, launched_by, _sustained_milli(node, instance_type), is_t2_worker)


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


def _find_shortage(
    cluster: ClusterState, moving_pods: list[Pod], targets: list[_Target], measured: MeasuredUsage
) -> _Shortage | None:
    """Return the shortage if these pods need more CPU than is idle on these targets, else None."""
    old_node_names = {pod.node_name for pod in moving_pods}
    old_nodes = [node for node in cluster.snapshot.nodes if node.name in old_node_names]
    if not _may_lack_cpu(targets, measured) or _replaces_all_cpus(cluster, targets, old_nodes):
        return None

    idle_milli: list[float] = []
    all_pods = list(moving_pods)
    for target in targets:
        resident_pods = _resident_pods(cluster, target, old_nodes[0])
        idle_milli.append(max(0, target.sustained_milli - _needed_milli(resident_pods, measured)))
        all_pods += resident_pods
    return _Shortage(targets, all_pods) if _needed_milli(moving_pods, measured) > sum(idle_milli) else None


def _may_lack_cpu(targets: Iterable[_Target], measured: MeasuredUsage) -> bool:
    """Return whether a shortage is possible. The forecast has fitted all requests, so it takes usage or a T2."""
    return bool(measured.pod_millicores) or any(target.is_t2_worker for target in targets)


def _replaces_all_cpus(cluster: ClusterState, targets: list[_Target], old_nodes: list[Node]) -> bool:
    """Return whether the new targets alone have the old nodes' CPUs, both with and without CPU credits."""
    new_targets = [target for target in targets if target.launched_by is not None]
    if sum(_peak_milli(target.node) for target in new_targets) < sum(map(_peak_milli, old_nodes)):
        return False
    old_milli = sum(_sustained_milli(node, instance_type_of(cluster.snapshot, node)) for node in old_nodes)
    return sum(target.sustained_milli for target in new_targets) >= old_milli


def _resident_pods(cluster: ClusterState, target: _Target, old_node: Node) -> list[Pod]:
    """Return the pods that run on the target anyway. For a new node, the DaemonSet pods of ``old_node`` stand in."""
    if target.launched_by is not None:
        return [pod for pod in cluster.pods_by_node.get(old_node.name, ()) if pod.is_tied_to_node]
    return [pod for pod in cluster.pods_by_node.get(target.node.name, ()) if not pod.is_finished]


def _needed_milli(pods: Iterable[Pod], measured: MeasuredUsage) -> float:
    """Return the millicores that these pods use, with a safety margin on what exceeds their requests.

    A pod that requests 100 and uses 170 needs 100 + 70 / 0.7 = 200. A pod that is not measured needs its request.
    """
    needed = 0.0
    for pod in pods:
        requested = pod.requests.cpu_milli
        used = measured.pod_millicores.get(pod.key, requested)
        needed += min(used, requested) + max(0, used - requested) / _MAX_UTILIZATION
    return needed


def _peak_milli(node: Node) -> int:
    """Return all of a node's millicores. Pods may use the reserved ones too while those are idle."""
    return max(node.capacity.cpu_milli, node.allocatable.cpu_milli)


def _sustained_milli(node: Node, instance_type: str) -> float:
    """Return the millicores that the node delivers without CPU credits."""
    baseline_percent = t2_baseline_percent(instance_type) or 100
    return _peak_milli(node) * baseline_percent / 100


def _describe(shortage: _Shortage, measured: MeasuredUsage) -> str:
    """Return the message. It names the totals of usage and capacity, without the safety margin."""
    used_cpus = sum(measured.pod_millicores.get(pod.key, pod.requests.cpu_milli) for pod in shortage.pods) / 1000
    offered_cpus = sum(target.sustained_milli for target in shortage.targets) / 1000
    demand = f"use {used_cpus:.1f} vCPUs now" if measured.pod_millicores else f"request {used_cpus:.1f} vCPUs"
    problem = f"pods that {demand} would share {round(offered_cpus, 1):g} vCPUs"

    t2_workers = [target for target in shortage.targets if target.is_t2_worker]
    if not t2_workers:
        return (
            f"{problem}, which leaves too little CPU for a busy hour; give the pods CPU requests, so that Joinery "
            "launches enough capacity"
        )
    # Requests would not help, because a T2 node offers all its CPUs to kube-scheduler.
    if pools := {target.launched_by for target in t2_workers if target.launched_by is not None}:
        advice = f"let NodePool {', '.join(sorted(pools))} launch T3 instance types instead"
    else:
        node_names = sorted(target.node.name for target in t2_workers)
        advice = f"replace {', '.join(node_names)} too, through a NodePool that launches T3"
    return f"{problem}, because a T2 instance is throttled to its baseline once its CPU credits are spent; {advice}"
