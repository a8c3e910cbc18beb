"""Names the reasons for which `joinery cost` keeps a fixed worker, which is a node that Joinery did not launch.

Some reasons, such as local data, apply however much capacity there is for the worker's pods. ``why_never_removable``
finds those. The others depend on which workers are removed together, and are found by ``removable_workers``.

Messages have no capital letter or period, because reports embed them in sentences.
"""

from enum import StrEnum
from typing import Final, NamedTuple

from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.draining.eviction_order import CRITICAL_PRIORITY_CLASSES
from agent.core.draining.workloads.data_left_behind import describe_data_left_behind
from agent.core.draining.workloads.disposable_pods import mark_disposable_commands
from agent.core.draining.workloads.pod_storage import loses_data_on_eviction, sign_of_data
from agent.core.draining.workloads.pod_volume_claims import pvc_served_by
from agent.core.forecast.fixed_workers.fixed_worker_facts import FixedWorkerFacts
from agent.core.forecast.fixed_workers.replacement_blockers import unmovable_pods
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.scheduling.taints import tolerates
from agent.core.state.cluster import ClusterState
from agent.core.state.drained_workers import is_drained_fixed_worker
from agent.model import names
from agent.model.kubernetes import Node, Pod, Taint

_WEB_PORTS: Final = frozenset({80, 443})


class KeepCause(StrEnum):
    """Why a fixed node is not recommended for removal."""

    CONTROL_PLANE = "ControlPlane"
    DATA = "Data"
    """Data would be lost with the node."""
    SERVER = "Server"
    """The cluster uses something that runs on the instance outside Kubernetes."""
    PODS = "Pods"
    """One of its pods must not be evicted, or could not be scheduled elsewhere."""
    NEEDED_BY_IDLE_WORKLOAD = "LastPlace"
    """A workload that is scaled to zero would have no node left for its next pod."""
    TRAFFIC = "Traffic"
    """Requests arrive at the instance's own address."""
    UNTAINTED_CONTROL_PLANE = "OpenControlPlane"
    """One of its applications could be rescheduled to a control-plane node that has no taint."""
    MEMORY_OR_SPREAD = "Risk"
    """A node could run out of memory, or all replicas of a workload could end up on one node or in one zone."""
    CPU = "Cpu"
    """Its pods would get fewer CPUs than they use."""
    NO_SAVING = "NoSaving"
    PAID_BY_COMMITMENTS = "Paid"
    """Removing it would save money at list prices, but commitments pay for it."""
    ALREADY_DRAINED = "Emptied"
    """`joinery replace` has drained it already, so its price belongs to an earlier saving."""
    UNKNOWN = "Unknown"
    """Information is missing, or the search has not examined the node."""


class KeepReason(NamedTuple):
    """Why a fixed node is kept."""

    cause: KeepCause
    message: str


def why_never_removable(cluster: ClusterState, node: Node, facts: FixedWorkerFacts) -> KeepReason | None:
    """Return why a fixed node must be kept however much capacity there is for its pods, or None if nothing says so.

    Only the first reason is returned. ``cost_reduction_steps`` can lift ``TRAFFIC`` and ``UNTAINTED_CONTROL_PLANE``,
    so if those were checked earlier, they would hide data or a pod that cannot move.
    """
    if node.is_control_plane:
        return KeepReason(KeepCause.CONTROL_PLANE, "it is a control plane node")
    if is_drained_fixed_worker(node):
        return KeepReason(
            KeepCause.ALREADY_DRAINED, "it is already drained, and only its instance remains to be terminated"
        )

    server_message = facts.server_messages.get(node.name)
    data_message = _describe_data(cluster, node) or facts.data_messages.get(node.name)
    if data_message:
        # Name both, because one annotation may mark both as disposable.
        return KeepReason(KeepCause.DATA, f"{data_message}; {server_message}" if server_message else data_message)
    if server_message:
        return KeepReason(KeepCause.SERVER, server_message)

    if (blocker := find_data_blocker(cluster, node)) is not None:
        return KeepReason(KeepCause.PODS, blocker.message)
    if unmovable := unmovable_pods(cluster, cluster.pods_by_node.get(node.name, ())):
        return KeepReason(KeepCause.PODS, f"pod {unmovable[0].pod.key} {unmovable[0].message}")
    if node.name in facts.traffic_messages:
        return KeepReason(KeepCause.TRAFFIC, facts.traffic_messages[node.name])
    if not facts.may_use_control_plane and (message := _describe_move_to_control_plane(cluster, node)):
        return KeepReason(KeepCause.UNTAINTED_CONTROL_PLANE, message)
    if not facts.prices[node.name]:
        return KeepReason(KeepCause.UNKNOWN, "its price is not known")  # the search divides by a candidate's price
    return None


def untainted_control_planes(cluster: ClusterState) -> list[Node]:
    """Return the control-plane nodes that accept pods without any toleration."""
    nodes = (node for node in cluster.snapshot.nodes if node.is_control_plane)
    return [node for node in nodes if not node.unschedulable and tolerates((), node.taints)]


def _describe_move_to_control_plane(cluster: ClusterState, node: Node) -> str:
    """Return a message if kube-scheduler could put one of the node's applications beside etcd, else ""."""
    for control_plane in cluster.once(untainted_control_planes):
        for pod in filter(is_reschedulable, cluster.pods_by_node.get(node.name, ())):
            is_meant_for_control_plane = tolerates(pod.tolerations, (Taint(names.CONTROL_PLANE, "NoSchedule"),))
            if not is_meant_for_control_plane and pod_fits_node(cluster, pod, control_plane):
                return (
                    f"pod {pod.key} could move to the control plane node {control_plane.name}, which has no taint to "
                    "keep workloads off"
                )
    return ""


def _describe_data(cluster: ClusterState, node: Node) -> str:
    """Return a message that names data which would be lost with the node, or "" if there is none.

    The message says how to mark the data as disposable only if Joinery merely guesses that it is data. That is so for
    a hostPath directory, an emptyDir or a pod's memory, unless the pod serves a PVC from there.
    """
    for volume in cluster.local_volumes.get(node.name, ()):
        if not volume.is_disposable:
            is_host_path = bool(volume.directory)
            return f"{volume.description}; {volume.advice}" if is_host_path else volume.description
    for pod in cluster.pods_by_node.get(node.name, ()):
        if loses_data_on_eviction(cluster, pod):
            evidence = sign_of_data(cluster, pod)
            location = evidence if pod.empty_dir else f"its memory or its container (it has {evidence})"
            is_guess = not pvc_served_by(cluster, pod)
            advice = f"; if that is only a cache: {mark_disposable_commands(cluster, [pod])}" if is_guess else ""
            return f"pod {pod.key} seems to keep data in {location}{advice}"
    return describe_data_left_behind(cluster, node)


def incoming_ports(pod: Pod) -> list[int]:
    """Return the pod's host ports at which requests may arrive from outside the cluster, sorted.

    For a DaemonSet's pod or a system-critical one, only 80 and 443 count. Their other ports serve the cluster
    itself, like those of an exporter, of Cilium's operator or of Calico's Typha.
    """
    ports = {host_port.port for host_port in pod.host_ports}
    if pod.is_tied_to_node or pod.priority_class in CRITICAL_PRIORITY_CLASSES:
        ports &= _WEB_PORTS
    return sorted(ports)
