"""Warns of pods that have left their hostPath data behind on a fixed worker, a node that Joinery did not launch.

On another node the directory is empty, and the cluster shows no trace of that: a database simply serves again, without
its rows. So the move is recorded when it is seen. Records are stored as back-offs, because those survive a restart of
the daemon. They delay nothing, and `joinery resume` keeps them.

The node on which a pod last ran is known only in the daemon's memory, so a move while it is down is not reported.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple, Self

from agent.core.draining.workloads.disposable_pods import mark_disposable_commands
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.pod_classification import is_active
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.data_records import pvc_record
from agent.core.state.disposable_annotations import is_annotated_disposable
from agent.core.state.host_path_directories import has_host_path_data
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

_RECORD_KIND: Final = BackoffKind.LEFT_FOLDER


class _Departure(NamedTuple):
    """A writer, and the node on which it has left its data."""

    old_node: NodeName
    writer: Writer

    @property
    def subject(self) -> str:
        """The key of its record within ``_RECORD_KIND``."""
        return f"{self.old_node}/{self.writer}"

    @classmethod
    def parse(cls, subject: str) -> Self:
        old_node, _, writer = subject.partition("/")
        return cls(NodeName(old_node), writer)


def backoffs_with_departures(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return the back-offs with a record added for each writer that has left its node since the last cycle."""
    updated = dict(current)
    already_recorded = nodes_with_data_left_behind(cluster.snapshot.configmap.stored)
    for writer, old_node in cluster.snapshot.in_process_state.host_path_nodes.items():
        # The first record stands. Otherwise a writer that returns to its data would count as leaving data behind again.
        if writer not in already_recorded and _pod_away_from(cluster, writer, old_node) is not None:
            key = _RECORD_KIND.key(_Departure(NodeName(old_node), writer).subject)
            message = f"{writer} has left its directory on node {old_node}"
            updated.setdefault(key, backoffs.record_event(cluster, _RECORD_KIND, message))
    return updated


def last_nodes_of_writers(cluster: ClusterState) -> dict[Writer, str]:
    """Return the fixed worker on which each writer last ran. This is the next ``InProcessState.host_path_nodes``.

    An entry is kept while the writer has no pod, because the replacement pod may come late.
    """
    node_by_writer = dict(cluster.snapshot.in_process_state.host_path_nodes)
    for writer, pods in cluster.once(_pods_by_writer).items():
        if len(pods) == 1:  # a rollout has two for a moment
            node_by_writer[writer] = pods[0].node_name or ""
    return {writer: node for writer, node in node_by_writer.items() if node in cluster.once(_non_disposable_workers)}


def nodes_with_data_left_behind(stored: StoredState) -> dict[Writer, NodeName]:
    """Return, for each writer that is recorded to have left its data behind, the node with that data."""
    departures = map(_Departure.parse, backoffs.of_kind(stored.backoffs, _RECORD_KIND))
    return {departure.writer: departure.old_node for departure in departures}


def describe_data_left_behind(cluster: ClusterState, node: Node) -> str:
    """Return a message with advice if a writer has left its data behind on this fixed worker, else ""."""
    writer = cluster.once(_moved_writer_by_old_node).get(node.name)
    if writer is None or node.name not in cluster.once(_non_disposable_workers):
        return ""
    command = mark_node_disposable(node.name)
    return (
        f"{writer} has left hostPath files on this node's disk; if you no longer need the files, mark all of the "
        f"node's hostPath directories as disposable: {command}"
    )


def _moved_writer_by_old_node(cluster: ClusterState) -> dict[NodeName, Writer]:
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
            f"pod {pod.key} runs on node {pod.node_name}, but its earlier hostPath files are on node {old_node_name}; "
            f"to move the pod back, give its template the nodeSelector {names.HOSTNAME}={hostname}; if those files are "
            f"only a cache, mark them as disposable: {mark_disposable_commands(cluster, [pod])}; if you have copied "
            "the files, select the new node in the nodeSelector instead"
        )
        owner = top_owner(cluster.snapshot, pod)
        yield Notice(owner.kind, owner.name, Reason("DataLeftBehind", message), owner.namespace, owner.uid)


def _pod_away_from(cluster: ClusterState, writer: Writer, old_node: str) -> Pod | None:
    """Return the writer's pod if it runs on another node and the user has not accepted that, else None."""
    pods = cluster.once(_pods_by_writer).get(writer, [])
    if not pods or any(pod.node_name == old_node for pod in pods):
        return None
    pod = pods[0]
    if cluster.disposable.marks_pod_or_workload(pod):
        return None  # the user has annotated the workload to say that its data may be lost
    # A pod that selects its node by hostname, in every term of its node affinity, is meant to be there.
    is_pinned = all(alternative.get(names.HOSTNAME).only_value for alternative in node_affinity(pod))
    return None if is_pinned else pod


def _pods_by_writer(cluster: ClusterState) -> dict[Writer, list[Pod]]:
    """Return the running pods of each writer."""
    pods_by_writer: dict[Writer, list[Pod]] = defaultdict(list)
    for node_name in cluster.local_volumes:  # the nodes with data on their disks
        for pod in cluster.pods_by_node.get(node_name, ()):
            if pod.phase == "Running" and is_active(pod) and _is_writer(cluster, pod, node_name):
                # Each member of a StatefulSet has data of its own, and keeps its name when it is recreated.
                name = pod.meta.name if pod.owner_kind == "StatefulSet" else top_owner(cluster.snapshot, pod).name
                pods_by_writer[f"{pod.meta.namespace}/{name}"].append(pod)
    return dict(pods_by_writer)


def _is_writer(cluster: ClusterState, pod: Pod, node_name: NodeName) -> bool:
    """Return whether the pod is a long-running single replica or StatefulSet member with hostPath data."""
    if pod.restart_policy != "Always":
        return False
    if not (has_host_path_data(pod, cluster.disposable) or _uses_host_path_volume(cluster, pod, node_name)):
        return False
    return pod.owner_kind == "StatefulSet" or replicas_of(cluster, pod.owner_uid).size <= 1


def _uses_host_path_volume(cluster: ClusterState, pod: Pod, node_name: NodeName) -> bool:
    """Return whether the pod uses a hostPath PersistentVolume without node affinity."""
    # ``state.local_data`` gives a record of the kind PVC to no other volume.
    records = {pvc_record(f"{pod.meta.namespace}/{pvc_name}") for pvc_name in pod.claims}
    return any(data.record in records for data in cluster.local_volumes[node_name])


def _non_disposable_workers(cluster: ClusterState) -> dict[str, Node]:
    """Return, by name, the fixed workers that are not annotated as disposable.

    ``local_data_tracking`` watches Joinery's own nodes.
    """
    fixed_workers = [node for node in cluster.snapshot.nodes if cluster.claim_of(node.name) is None]
    return {node.name: node for node in fixed_workers if not is_annotated_disposable(node.meta)}
