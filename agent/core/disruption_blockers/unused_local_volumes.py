"""Keeps consolidation from filling a node whose local volume belongs to a pod that is not running at present.

For example, a database with a local PersistentVolume is scaled to zero for the night. Its pod can only return to the
node with that volume. If consolidation moved other pods there meanwhile, the database would stay Pending next morning.

So consolidation never plans to use the free capacity of a node with an unused PersistentVolumeClaim (PVC). But
kube-scheduler may still put an evicted pod there. Therefore, if the PVC belongs to a workload that is scaled to zero,
consolidation also evicts no pods that could leave too little capacity for it (``pvcs_at_risk``). Other unused PVCs may
be abandoned, and must not stop consolidation in that way.
"""

import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from agent.core.scheduling.node_fit import pod_fits_node, unrequested_capacity_of
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Node, Pod, Workload
from agent.model.resources import Resources


class UnusedPvc(NamedTuple):
    """A PVC with a local volume that no pod uses."""

    key: str
    """``namespace/name``."""
    node: Node
    """The node that has the volume."""


def find_unused_pvcs(cluster: ClusterState) -> list[UnusedPvc]:
    """Return the PVCs of local volumes that no pod uses, except those annotated as disposable (safe to lose)."""
    unused_pvcs: list[UnusedPvc] = []
    for node in cluster.snapshot.nodes:
        volumes = cluster.local_volumes.get(node.name, ())
        pvc_keys = {volume.pvc_key for volume in volumes if volume.pvc_key and not volume.is_disposable}
        if not pvc_keys:
            continue
        for pod in cluster.pods_by_node.get(node.name, ()):
            if is_active(pod):
                pvc_keys -= {f"{pod.meta.namespace}/{pvc_name}" for pvc_name in pod.claims}
        unused_pvcs += [UnusedPvc(key, node) for key in sorted(pvc_keys)]
    return unused_pvcs


def pvcs_at_risk(cluster: ClusterState, pods: Sequence[Pod]) -> list[UnusedPvc]:
    """Return one PVC for each node to which its stopped workloads could not return if these pods were moved there."""
    at_risk: list[UnusedPvc] = []
    for pvc, spare_capacity in cluster.once(_spare_capacity_beside_pvcs):
        # In the worst case, kube-scheduler puts all pods there that fit.
        arriving_requests = Resources.total(pod.own_requests for pod in pods if pod_fits_node(cluster, pod, pvc.node))
        if not arriving_requests.fits_in(spare_capacity):
            at_risk.append(pvc)
    return at_risk


def _spare_capacity_beside_pvcs(cluster: ClusterState) -> list[tuple[UnusedPvc, Resources]]:
    """Return, for each node with PVCs of stopped workloads, one such PVC and what stays free if they all return."""
    pvc_by_node: dict[str, UnusedPvc] = {}  # any of a node's PVCs will do: it only locates the node and fills a message
    # By node name, and then by workload UID, so that a workload with several PVCs on a node counts once.
    requests_by_node: dict[str, dict[str, Resources]] = {}
    for pvc in cluster.once(find_unused_pvcs):
        for workload in cluster.snapshot.stopped_workloads:
            if _uses_pvc(workload, pvc.key):
                pvc_by_node[pvc.node.name] = pvc
                requests_by_workload = requests_by_node.setdefault(pvc.node.name, {})
                requests_by_workload[workload.meta.uid] = workload.requests

    spare_capacities: list[tuple[UnusedPvc, Resources]] = []
    for node_name, pvc in pvc_by_node.items():
        needed = Resources.total(requests_by_node[node_name].values())
        free = unrequested_capacity_of(cluster, pvc.node)
        if needed.fits_in(free):  # otherwise the capacity is already taken, and blocking would not bring it back
            spare_capacities.append((pvc, free - needed))
    return spare_capacities


def _uses_pvc(workload: Workload, pvc_key: str) -> bool:
    namespace, _, pvc_name = pvc_key.partition("/")
    if namespace != workload.meta.namespace:
        return False
    # A StatefulSet names the PVCs of its volumeClaimTemplates TEMPLATE-STATEFULSET-ORDINAL.
    if workload.kind == "StatefulSet" and re.fullmatch(rf".+-{re.escape(workload.meta.name)}-\d+", pvc_name):
        return True
    return pvc_name in workload.claims


def describe_reserved_capacity(cluster: ClusterState, pods: Iterable[Pod], pvcs: Iterable[UnusedPvc]) -> str:
    """Return a message if one of the pods would fit on the node of one of the unused PVCs, else ""."""
    pvc_by_node = {pvc.node.name: pvc for pvc in pvcs}
    for pod in pods:
        for pvc_key, node in pvc_by_node.values():
            if node.name != pod.node_name and pod_fits_node(cluster, pod, node):
                return (
                    f"pod {pod.key} would fit on node {node.name}, whose capacity is reserved for "
                    f"PersistentVolumeClaim {pvc_key} until the PVC is used again or deleted"
                )
    return ""
