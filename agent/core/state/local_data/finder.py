"""Finds the data that is, or may be, on each node's own disks, and would be lost with the node.

Joinery does not remove such a node unless the user has marked the data as disposable, with the annotation
joinery.sh/disposable. The same list serves for Joinery's nodes and for fixed workers, which it did not launch.

Each entry is a ``LocalVolume``, from ``local_volumes``. There are three sources:

1. A PersistentVolume that names its node: by node affinity, or because a fixed worker is its NFS server.
2. A pod that shows data to be on its node. It writes to a hostPath directory, uses a hostPath PersistentVolume without
   node affinity, or runs a storage system of ``NODE_STORAGE``.
3. A *record* on the node's NodeClaim, in the annotation joinery.sh/data. Kubernetes deletes the pods of a node that is
   unreachable for five minutes, and the second source disappears with them. So ``local_data_tracking`` records what
   pods have shown. A record counts until the user removes it or marks the data as disposable. ``data_records``
   defines their format.
"""

from collections.abc import Iterable, Sequence

from agent.core.state.disposable_annotations import DisposableAnnotations, is_annotated_disposable
from agent.core.state.local_data.from_pods import data_shown_by_pod, pods_that_may_show_data
from agent.core.state.local_data.from_records import DirectoryUsage, data_in_records
from agent.core.state.local_data.from_volumes import locate_volumes, volumes_with_data
from agent.core.state.local_volumes import (
    LocalVolume,
)
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import NodeName
from agent.model.volumes import PersistentVolume, PersistentVolumeClaim, StorageClass


def find_local_data(
    nodes: Sequence[Node],
    volumes: Iterable[PersistentVolume],
    pvcs: Iterable[PersistentVolumeClaim],
    storage_classes: Iterable[StorageClass],
    pods: Sequence[Pod] = (),
    *,
    marks: DisposableAnnotations,
    node_claims: Sequence[NodeClaim] = (),
) -> dict[NodeName, list[LocalVolume]]:
    """Return the data of each node that has any, from the three sources in the module's docstring, in that order.

    The order matters. Messages name only a node's first entry, and a record is skipped if a pod shows the same data.
    """
    nodes_by_name: dict[NodeName | None, Node] = {node.name: node for node in nodes}
    # ``data_by_node`` is a defaultdict. ``unlocated`` has the volumes whose node only a pod or a record shows.
    data_by_node, unlocated = locate_volumes(nodes, volumes_with_data(volumes, pvcs, storage_classes, node_claims))

    for pod in pods_that_may_show_data(pods, unlocated):
        node = nodes_by_name.get(pod.node_name)
        if node is None:
            continue
        for data in data_shown_by_pod(pod, node, unlocated, marks):
            if data not in data_by_node[node.name]:  # several pods may use one volume
                data_by_node[node.name].append(data)

    usage = DirectoryUsage(pods, marks)
    for node_claim in node_claims:
        node = nodes_by_name.get(node_claim.node_name or NodeName(""))
        if node is None or is_annotated_disposable(node.meta):
            continue
        for data in data_in_records(node_claim, node, unlocated, usage, marks):
            # A pod and a record describe the same data in different words, so only the records are compared.
            if all(listed.record != data.record for listed in data_by_node[node.name]):
                data_by_node[node.name].append(data)

    return dict(data_by_node)
