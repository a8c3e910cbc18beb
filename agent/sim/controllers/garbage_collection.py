"""Small controllers for pods of deleted nodes, dependents of deleted owners, silent nodes and role labels."""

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
    is_deleted,
    path_of,
)
from agent.sim.controllers.workloads import remove_pod
from agent.sim.machines.environment import NODES, PODS

SILENT: Final = timedelta(seconds=40)
"""How long a node may go without renewing its Lease.

kube-controller-manager's --node-monitor-grace-period was 40 s for a long time, and is 50 s since 1.32.
"""
YOUNG: Final = timedelta(seconds=5)
"""Pods younger than this are never treated as lost, because their node may not be in the view yet."""
OWNERS: Final = {
    "Deployment": DEPLOYMENTS,
    "ReplicaSet": REPLICA_SETS,
    "DaemonSet": DAEMON_SETS,
    "StatefulSet": STATEFUL_SETS,
}
_UNREACHABLE: Final = "node.kubernetes.io/unreachable"


def lost_pods(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield a deletion for each pod whose node no longer exists, unless the pod was only just created."""
    nodes = {n["metadata"]["name"] for n in view.items(NODES)}
    for pod in view.items(PODS):
        node, metadata = pod["spec"].get("nodeName"), pod["metadata"]
        if node and node not in nodes and not _is_young(view, pod):
            path = api_paths.pods(metadata["namespace"], metadata["name"])
            yield ApiWrite("delete", PODS, path, uid=metadata["uid"], grace_seconds=0)


def ownerless(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield a deletion for each ReplicaSet and pod whose controlling workload no longer exists.

    The API server deletes the dependents that an owner has at the moment of its deletion. This catches those that a
    controller creates just afterwards, from an outdated view. An owner is always in the view before its dependents are
    created, so a missing owner has been deleted.
    """
    existing = {name: {o["metadata"]["uid"] for o in view.items(name)} for name in OWNERS.values()}

    def lost(found: Manifest) -> bool:
        owner = controller_of(found)
        kind = OWNERS.get(owner["kind"]) if owner is not None else None
        return kind is not None and owner is not None and owner["uid"] not in existing[kind] and not is_deleted(found)

    for found in filter(lost, view.items(REPLICA_SETS)):
        yield ApiWrite("delete", REPLICA_SETS, path_of(REPLICA_SETS, found), uid=found["metadata"]["uid"])
    for pod in filter(lost, view.items(PODS)):
        yield remove_pod(pod)


def silent_nodes(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield patches that set the conditions of nodes with an overdue Lease to Unknown and taint them unreachable.

    The taints are removed once the kubelet has reported the node's status again.
    """
    renewed = {o["metadata"]["name"]: parse_time(o.get("spec", {}).get("renewTime") or "") for o in view.items(LEASES)}
    for node in view.items(NODES):
        last = renewed.get(node["metadata"]["name"]) or _created_at(node)
        if last is None or is_deleted(node):
            continue
        path = api_paths.nodes(node["metadata"]["name"])
        if view.now - last > SILENT and _ready_status(node) == "True":
            yield ApiWrite(
                "patch", NODES, api_paths.status(path), {"status": {"conditions": _unknown_conditions(view, node)}}
            )
        taints = node["spec"].get("taints") or []
        others = [t for t in taints if t["key"] != _UNREACHABLE]
        wanted = others + ([] if _ready_status(node) != "Unknown" else _unreachable_taints())
        if wanted != taints:
            yield ApiWrite("patch", NODES, path, {"spec": {"taints": wanted}})


def label_control_plane_nodes(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield patches that add the control-plane role label to nodes that have the control-plane taint.

    kubeadm does this after joining, because a kubelet may not set that label itself.
    """
    for node in view.items(NODES):
        tainted = any(t["key"] == CONTROL_PLANE for t in node["spec"].get("taints") or ())
        if tainted and CONTROL_PLANE not in (node["metadata"].get("labels") or {}):
            body = {"metadata": {"labels": {CONTROL_PLANE: ""}}}
            yield ApiWrite("patch", NODES, api_paths.nodes(node["metadata"]["name"]), body)


def _created_at(found: Manifest) -> datetime | None:
    return parse_time(found["metadata"].get("creationTimestamp") or "")


def _is_young(view: ClusterView, found: Manifest) -> bool:
    created = _created_at(found)
    return created is not None and view.now - created < YOUNG


def _ready_status(node: Manifest) -> str:
    """Return the status of the node's Ready condition: "True", "False" or "Unknown"; "False" if it has none."""
    conditions = node.get("status", {}).get("conditions") or ()
    return next((str(c["status"]) for c in conditions if c["type"] == "Ready"), "False")


def _unknown_conditions(view: ClusterView, node: Manifest) -> list[Manifest]:
    explanation = {"reason": "NodeStatusUnknown", "message": "Kubelet stopped posting node status."}
    stamp = {"status": "Unknown", "lastTransitionTime": rfc3339(view.now)}
    return [c | stamp | explanation for c in node["status"]["conditions"]]


def _unreachable_taints() -> list[Manifest]:
    return [{"key": _UNREACHABLE, "effect": effect} for effect in ("NoSchedule", "NoExecute")]
