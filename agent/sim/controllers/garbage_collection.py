"""The sandbox's controllers that clean up after deleted objects, and that maintain Nodes.

The sandbox, Joinery's simulated cluster, has neither kube-controller-manager nor kubeadm. These functions stand in for
the pod garbage collector, the garbage collector for dependents, the node lifecycle controller, and kubeadm's labeling
of control-plane nodes.

Each is a pure function that yields the API writes that it wants. ``loop.CONTROLLERS`` lists them, and runs them again
after every change, so each must yield nothing once its work is done.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

from agent.kube import api_paths
from agent.model.names import CONTROL_PLANE
from agent.model.times import parse_time, rfc3339
from agent.sim.controllers.input_and_output import (
    DAEMON_SETS,
    DEPLOYMENTS,
    LEASES,
    REPLICA_SETS,
    STATEFUL_SETS,
    ApiWrite,
    ClusterView,
    Manifest,
    controller_of,
    find_condition,
    is_terminating,
    object_path,
)
from agent.sim.controllers.workloads import delete_pod
from agent.sim.machines.environment import NODES, PODS

_NODE_MONITOR_GRACE_PERIOD: Final = timedelta(seconds=40)
"""How long a node may go without renewing its Lease.

kube-controller-manager's --node-monitor-grace-period was 40 s for a long time, and is 50 s since 1.32.
"""
_NEW_POD_AGE: Final = timedelta(seconds=5)
"""A pod younger than this is not deleted for lack of a node, because its node may not be in the view yet."""
_RESOURCE_BY_OWNER_KIND: Final = {
    "Deployment": DEPLOYMENTS,
    "ReplicaSet": REPLICA_SETS,
    "DaemonSet": DAEMON_SETS,
    "StatefulSet": STATEFUL_SETS,
}
_UNREACHABLE_TAINT: Final = "node.kubernetes.io/unreachable"


def delete_pods_of_deleted_nodes(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield a deletion for each pod whose node no longer exists, unless the pod was only just created."""
    node_names = {node["metadata"]["name"] for node in view.items(NODES)}
    for pod in view.items(PODS):
        node_name = pod["spec"].get("nodeName")
        if node_name and node_name not in node_names and not _is_new(view, pod):
            metadata = pod["metadata"]
            path = api_paths.pods(metadata["namespace"], metadata["name"])
            # There is no kubelet left to finish a graceful deletion.
            yield ApiWrite("delete", PODS, path, uid=metadata["uid"], grace_seconds=0)


def _is_new(view: ClusterView, pod: Manifest) -> bool:
    created_at = _created_at(pod)
    return created_at is not None and view.now - created_at < _NEW_POD_AGE


def _created_at(manifest: Manifest) -> datetime | None:
    return parse_time(manifest["metadata"].get("creationTimestamp") or "")


def delete_orphaned_dependents(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield a deletion for each ReplicaSet and pod whose controlling workload no longer exists.

    The API server deletes the dependents that an owner has at the moment of its deletion. This catches those that a
    controller creates just afterwards, from an outdated view. An owner is always in the view before its dependents are
    created, so a missing owner has been deleted.
    """
    uids_by_kind = {}
    for owner_kind, resource in _RESOURCE_BY_OWNER_KIND.items():
        uids_by_kind[owner_kind] = {workload["metadata"]["uid"] for workload in view.items(resource)}

    for replica_set in view.items(REPLICA_SETS):
        if _is_orphan_to_delete(replica_set, uids_by_kind):
            path = object_path(REPLICA_SETS, replica_set)
            yield ApiWrite("delete", REPLICA_SETS, path, uid=replica_set["metadata"]["uid"])
    for pod in view.items(PODS):
        if _is_orphan_to_delete(pod, uids_by_kind):
            yield delete_pod(pod)


def _is_orphan_to_delete(dependent: Manifest, uids_by_kind: dict[str, set[str]]) -> bool:
    owner = controller_of(dependent)
    # Other kinds of owner, such as Jobs, are not in the view, so there is no telling whether they exist.
    if owner is None or owner["kind"] not in uids_by_kind:
        return False
    return owner["uid"] not in uids_by_kind[owner["kind"]] and not is_terminating(dependent)


def reconcile_unreachable_nodes(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield the patches that mark a node as unreachable when its Lease is overdue, and undo that when it recovers.

    This takes two rounds. The first sets the node's conditions to Unknown. The next sees that, and adds the taints.
    They are removed once the kubelet has reported the node's status again.
    """
    renewed_at_by_node = {lease["metadata"]["name"]: _renewed_at(lease) for lease in view.items(LEASES)}
    for node in view.items(NODES):
        name = node["metadata"]["name"]
        # A node that has only just registered has no Lease yet.
        last_heartbeat_at = renewed_at_by_node.get(name) or _created_at(node)
        if last_heartbeat_at is None or is_terminating(node):
            continue
        path = api_paths.nodes(name)
        ready_status = _ready_status(node)

        is_overdue = view.now - last_heartbeat_at > _NODE_MONITOR_GRACE_PERIOD
        if is_overdue and ready_status == "True":
            patch = {"status": {"conditions": _unknown_conditions(view, node)}}
            yield ApiWrite("patch", NODES, api_paths.status(path), patch)

        current_taints = node["spec"].get("taints") or []
        desired_taints = [taint for taint in current_taints if taint["key"] != _UNREACHABLE_TAINT]
        if ready_status == "Unknown":
            desired_taints += [{"key": _UNREACHABLE_TAINT, "effect": effect} for effect in ("NoSchedule", "NoExecute")]
        if desired_taints != current_taints:
            yield ApiWrite("patch", NODES, path, {"spec": {"taints": desired_taints}})


def _renewed_at(lease: Manifest) -> datetime | None:
    return parse_time(lease.get("spec", {}).get("renewTime") or "")


def _ready_status(node: Manifest) -> str:
    """Return the status of the node's Ready condition: "True", "False" or "Unknown". It is "False" if there is none."""
    condition = find_condition(node, "Ready")
    return "False" if condition is None else str(condition["status"])


def _unknown_conditions(view: ClusterView, node: Manifest) -> list[Manifest]:
    """Return all of the node's conditions, with the status Unknown."""
    unknown = {
        "status": "Unknown",
        "lastTransitionTime": rfc3339(view.now),
        "reason": "NodeStatusUnknown",
        "message": "Kubelet stopped posting node status.",
    }
    return [condition | unknown for condition in node["status"]["conditions"]]


def label_control_plane_nodes(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield patches that add the control-plane role label to nodes that have the control-plane taint.

    kubeadm does this after joining, because a kubelet may not set that label itself.
    """
    for node in view.items(NODES):
        has_taint = any(taint["key"] == CONTROL_PLANE for taint in node["spec"].get("taints") or ())
        if has_taint and CONTROL_PLANE not in (node["metadata"].get("labels") or {}):
            patch = {"metadata": {"labels": {CONTROL_PLANE: ""}}}
            yield ApiWrite("patch", NODES, api_paths.nodes(node["metadata"]["name"]), patch)
