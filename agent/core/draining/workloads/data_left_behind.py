"""Warns of pods that have left their hostPath data behind on a fixed worker, a node that Joinery did not launch.

On another node the directory is empty, and the cluster shows no trace of that: a database simply serves again, without
its rows. So Joinery watches the *writers* of such data:

1. Each cycle ends with ``last_nodes_of_writers``. It is kept only in memory, so a restart can hide a change of node.
2. The next cycle begins with ``backoffs_with_data_left_behind``, which records each writer that now runs elsewhere.
3. The warnings and messages are made from those records.

Records are stored as back-offs, because those survive a restart of the daemon. They delay nothing. Neither this module
nor `joinery resume` removes one: ``state.backoffs`` forgets it after a year.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from agent.core.draining.workloads.disposable_pods import mark_disposable_commands
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.pod_classification import is_active
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.disposable_annotations import is_annotated_disposable
from agent.core.state.host_path_directories import has_host_path_data
from agent.core.state.local_volumes import LocalVolume
from agent.core.state.pod_owners import top_owner
from agent.model import names
from agent.model.commands import mark_node_disposable
from agent.model.inputs.stored_state import StoredState
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName
from agent.model.plan import Notice
from agent.model.reasons import Reason

type Writer = str
"""``namespace/name`` of a single replica or a StatefulSet member that has hostPath data."""

_RECORD_KIND: Final = BackoffKind.DATA_LEFT_BEHIND


def last_nodes_of_writers(cluster: ClusterState) -> dict[Writer, str]:
    """Return the fixed worker on which each writer last ran. This is the next ``InProcessState.host_path_nodes``.

    An entry is kept while the writer has no pod, because the replacement pod may come late.
    """
    node_by_writer = dict(cluster.snapshot.in_process_state.host_path_nodes)
    for writer, pods in cluster.once(_pods_by_writer).items():
        if len(pods) == 1:  # a rollout has two for a moment
            node_by_writer[writer] = pods[0].node_name or ""
    return {writer: node for writer, node in node_by_writer.items() if node in cluster.once(_non_disposable_workers)}


def backoffs_with_data_left_behind(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return the back-offs with a record added for each writer that has left its node since the last cycle."""
    updated = dict(current)
    already_recorded = nodes_with_data_left_behind(cluster.snapshot.configmap.stored)
    for writer, old_node in cluster.snapshot.in_process_state.host_path_nodes.items():
        # A writer gets only one record. Otherwise its return to its data would count as leaving data behind again.
        if writer not in already_recorded and _pod_away_from(cluster, writer, old_node) is not None:
            message = f"a pod of {writer} moved to another node, but its hostPath files are still on node {old_node}"
            record = backoffs.record_event(cluster, _RECORD_KIND, message)
            updated.setdefault(_RECORD_KIND.key(f"{old_node}/{writer}"), record)
    return updated


def nodes_with_data_left_behind(stored: StoredState) -> dict[Writer, NodeName]:
    """Return the records: for each writer that has left its data behind, the node with that data."""
    old_node_by_writer: dict[Writer, NodeName] = {}
    for key in backoffs.of_kind(stored.backoffs, _RECORD_KIND):
        old_node, _, writer = key.partition("/")  # such as "worker-1/shop/db-0"
        old_node_by_writer[writer] = NodeName(old_node)
    return old_node_by_writer


def describe_data_left_behind(cluster: ClusterState, node: Node) -> str:
    """Return a message with advice if a writer has left its data behind on this fixed worker, else ""."""
    writer = cluster.once(_one_writer_by_old_node).get(node.name)
    if writer is None or node.name not in cluster.once(_non_disposable_workers):
        return ""
    command = mark_node_disposable(node.name)
    return (
        f"{writer} has left hostPath files on this node's disk; if you no longer need the files, mark all of the "
        f"node's hostPath directories as disposable: {command}"
    )


def _one_writer_by_old_node(cluster: ClusterState) -> dict[NodeName, Writer]:
    """Return the writer to name for each node with data left behind. Of several, it is the one stored last."""
    node_by_writer = nodes_with_data_left_behind(cluster.snapshot.configmap.stored)
    return {node_name: writer for writer, node_name in node_by_writer.items()}


def data_left_behind_warnings(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each writer that still runs away from its data."""
    for writer, old_node_name in nodes_with_data_left_behind(cluster.snapshot.configmap.stored).items():
        old_node = cluster.once(_non_disposable_workers).get(old_node_name)
        pod = _pod_away_from(cluster, writer, old_node_name)
        if old_node is None or pod is None:
            continue
        hostname = old_node.meta.labels.get(names.HOSTNAME, old_node_name)
        message = (
            f"pod {pod.key} now runs on node {pod.node_name}, but its hostPath files are still on node "
            f"{old_node_name}. To move the pod back, give its template the nodeSelector {names.HOSTNAME}={hostname}. "
            "If you have copied the files to the new node, use that node's hostname in the nodeSelector. If you do not "
            "need the files, now or after later moves, mark the workload's data as disposable: "
            f"{mark_disposable_commands(cluster, [pod])}"
        )
        owner = top_owner(cluster.snapshot, pod)
        yield Notice(owner.kind, owner.name, Reason("DataLeftBehind", message), owner.namespace, owner.uid)


def _pod_away_from(cluster: ClusterState, writer: Writer, old_node: str) -> Pod | None:
    """Return the writer's pod if it runs on another node and the user has not accepted that, else None."""
    pods = cluster.once(_pods_by_writer).get(writer, [])
    if not pods or any(pod.node_name == old_node for pod in pods):
        return None
    pod = pods[0]
    is_accepted = cluster.disposable.marks_pod_or_workload(pod) or _is_pinned_by_hostname(pod)
    return None if is_accepted else pod


def _is_pinned_by_hostname(pod: Pod) -> bool:
    """Return whether the nodeSelector or every node affinity term names one host, or they match no node at all."""
    return all(requirements.get(names.HOSTNAME).only_value for requirements in node_affinity(pod))


def _pods_by_writer(cluster: ClusterState) -> dict[Writer, list[Pod]]:
    """Return the running pods of each writer."""
    pods_by_writer: dict[Writer, list[Pod]] = defaultdict(list)
    for node_name, node_data in cluster.local_volumes.items():
        for pod in cluster.pods_by_node.get(node_name, ()):
            if pod.phase == "Running" and is_active(pod) and _is_writer(cluster, pod, node_data):
                # Each member of a StatefulSet has data of its own, and keeps its name when it is recreated.
                name = pod.meta.name if pod.owner_kind == "StatefulSet" else top_owner(cluster.snapshot, pod).name
                pods_by_writer[f"{pod.meta.namespace}/{name}"].append(pod)
    return dict(pods_by_writer)


def _is_writer(cluster: ClusterState, pod: Pod, node_data: Iterable[LocalVolume]) -> bool:
    """Return whether the pod is a long-running single replica or StatefulSet member with hostPath data."""
    if pod.restart_policy != "Always":
        return False
    uses_host_path_pv = pod.claims and any(data.is_unpinned_host_path_pv_of(pod) for data in node_data)
    if not (uses_host_path_pv or has_host_path_data(pod, cluster.disposable)):
        return False
    return pod.owner_kind == "StatefulSet" or replicas_of(cluster, pod.owner_uid).expected_count <= 1


def _non_disposable_workers(cluster: ClusterState) -> dict[str, Node]:
    """Return, by name, the fixed workers that are not annotated as disposable.

    ``local_data_tracking`` watches Joinery's own nodes.
    """
    fixed_workers = [node for node in cluster.snapshot.nodes if cluster.claim_of(node.name) is None]
    return {node.name: node for node in fixed_workers if not is_annotated_disposable(node.meta)}
