"""Finds the workloads that read a directory of a fixed worker, and reports their pods on nodes that lack it.

Joinery launches no node for such a pod (``provisioning.worker_directories``). But kube-scheduler may bind it to a node
that was launched for other pods, where it can be Ready and serve an empty directory.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind, Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.disposable_marks import DataOwner
from agent.core.state.local_volumes import mark_of_read_directory, needs_directory_of
from agent.core.state.pod_owners import top_owner
from agent.model import names
from agent.model.kubernetes import Node, NodePool, Pod
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.model.userdata_paths import digest_of_path

_KIND: Final = BackoffKind.MISSING_DIRECTORY


class Reader(NamedTuple):
    """A workload, and the hostPath directory that its pods only read."""

    owner: DataOwner
    directory: str

    def __str__(self) -> str:
        """Return the form in which it is stored, ``namespace/kind/name:directory``."""
        return f"{'/'.join(self.owner)}:{self.directory}"


def with_missing_directories(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return the back-offs with a record of the workers whose directory a pod on one of Joinery's nodes lacks.

    A rollout can remove the last pod from those workers. Only the record then shows that the files are there.
    """
    misplaced_readers = cluster.once(_misplaced_pods)
    stored_forms = {str(reader) for reader in misplaced_readers}
    updated = dict(current)
    for subject in backoffs.of_kind(current, _KIND):
        if subject.partition("/")[2] not in stored_forms:
            del updated[_KIND.key(subject)]
    for reader in misplaced_readers:
        for worker in cluster.once(workers_of_readers).get(reader, ()):
            reason = Reason(_KIND.code, f"{reader.owner} reads {reader.directory} on node {worker.name}")
            record = backoffs.after_failure(cluster, _KIND, None, reason)
            updated.setdefault(_KIND.key(f"{worker.name}/{reader}"), record)
    return updated


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each workload that has a pod on a node without its directory."""
    records = backoffs.of_kind(backoffs.stored(cluster.snapshot), _KIND)
    if not records:
        return
    for reader, pod in cluster.once(_misplaced_pods).items():
        workers = [node for node in cluster.snapshot.nodes if f"{node.name}/{reader}" in records]
        if not workers:
            continue
        hostnames = sorted(node.meta.labels.get(names.HOSTNAME, node.name) for node in workers)
        if len(hostnames) == 1:
            constraint = f"the nodeSelector {names.HOSTNAME}={hostnames[0]}"
        else:
            constraint = f"a required node affinity for {names.HOSTNAME} In [{', '.join(hostnames)}]"
        message = (
            f"pod {pod.key} reads {reader.directory} on node {pod.node_name}, which probably lacks the files that "
            f"fixed worker {min(node.name for node in workers)} has there; to keep it off new nodes, give the pod "
            f"template of {reader.owner} {constraint}; or create {reader.directory} in the EC2NodeClass's userData; "
            f"{other_source_advice(cluster, pod)}"
        )
        owner = top_owner(cluster.snapshot, pod)
        yield Notice(owner.kind, owner.name, Reason(_KIND.code, message), owner.namespace, owner.uid)


def reader_of(cluster: ClusterState, pod: Pod) -> Reader | None:
    """Return the pod's workload and directory, or None if it reads none, serves its node or is marked as disposable."""
    if not pod.read_folder or pod.goes_with_node or cluster.marks.names_pod(pod):
        return None
    return Reader(cluster.marks.owner_of(pod), pod.read_folder)


def _reading_pods(cluster: ClusterState) -> list[tuple[Pod, Node, Reader]]:
    """Return each bound pod that only reads a hostPath directory, with its node."""
    pods = [pod for pod in cluster.bound if pod.read_folder]
    if not pods:
        return []
    nodes_by_name = {node.name: node for node in cluster.snapshot.nodes}
    reading_pods = []
    for pod in sorted(pods, key=lambda pod: pod.key):
        reader = reader_of(cluster, pod)
        if reader is not None and pod.node_name in nodes_by_name:
            reading_pods.append((pod, nodes_by_name[pod.node_name], reader))
    return reading_pods


def workers_of_readers(cluster: ClusterState) -> dict[Reader, list[Node]]:
    """Return the fixed workers that each workload keeps because it reads a directory there."""
    workers_by_reader: dict[Reader, list[Node]] = {}
    for pod, node, reader in cluster.once(_reading_pods):
        if needs_directory_of(pod, node, cluster.marks):
            workers_by_reader.setdefault(reader, []).append(node)
    return workers_by_reader


def _misplaced_pods(cluster: ClusterState) -> dict[Reader, Pod]:
    """Return, for each workload, one pod that runs on a node whose class does not create the pod's directory."""
    misplaced_pods: dict[Reader, Pod] = {}
    for pod, node, reader in cluster.once(_reading_pods):
        lacks_directory = node.meta.labels.get(names.NODEPOOL) in cluster.once(pools_without, reader.directory)
        if lacks_directory and not pod.is_finished:
            misplaced_pods.setdefault(reader, pod)
    return misplaced_pods


def pools_without(cluster: ClusterState, directory: str) -> dict[str, NodePool]:
    """Return, by name, the pools whose class's userData does not name the directory."""
    digest = digest_of_path(directory)
    pools: dict[str, NodePool] = {}
    for pool in cluster.snapshot.pools:
        node_class = cluster.node_class.get(pool.node_class)
        if node_class is not None and digest not in node_class.user_data_paths:
            pools[pool.name] = pool
    return pools


def other_source_advice(cluster: ClusterState, pod: Pod) -> str:
    return f"if new nodes get the files in another way, or need none: {mark_of_read_directory(pod, cluster.marks)}"
