"""Warns of pods that run on a node which lacks the hostPath directory that they read.

A fixed worker, which is a node that Joinery did not launch, often has files that somebody copied there by hand. A pod
that mounts them read-only finds an empty directory on a new node, and may be Ready and serve nothing.

Joinery launches no node for such a pod (see ``provisioning.worker_directories``). But kube-scheduler may still bind it
to a node that was launched for other pods. A new node is taken to have the directory only if the userData of its
EC2NodeClass mentions that path.

A rollout can remove the last pod from the workers that have the files. So those workers are recorded, until no pod of
the workload lacks the directory. Records are stored as back-offs, because those survive a restart of the daemon. They
delay nothing, and expire after a year.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.core.state.disposable_annotations import DataOwner
from agent.core.state.host_path_directories import needs_directory_of, read_directory_opt_out_command
from agent.core.state.pod_owners import top_owner
from agent.model import names
from agent.model.kubernetes import Node, NodePool, Pod
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.model.userdata_paths import digest_of_path

_RECORD_KIND: Final = BackoffKind.MISSING_DIRECTORY


class DirectoryReader(NamedTuple):
    """A workload, and the hostPath directory that its pods only read."""

    owner: DataOwner
    directory: str

    def __str__(self) -> str:
        """Return the form in which it is stored, ``namespace/kind/name:directory``."""
        return f"{'/'.join(self.owner)}:{self.directory}"


class _ReadingPod(NamedTuple):
    pod: Pod
    node: Node
    reader: DirectoryReader


def backoffs_with_directory_records(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return the back-offs with a record of each fixed worker that has a directory which a pod elsewhere lacks."""
    misplaced_readers = cluster.once(_misplaced_pod_by_reader).keys()
    updated = _without_records_of_others(current, misplaced_readers)
    for reader in misplaced_readers:
        for worker in cluster.once(workers_of_readers).get(reader, ()):
            updated = _with_record(cluster, updated, worker, reader)
    return updated


def missing_directory_warnings(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each workload that has a pod on a node without its directory."""
    records = backoffs.of_kind(backoffs.stored_in(cluster.snapshot), _RECORD_KIND)
    if not records:
        return
    for reader, pod in cluster.once(_misplaced_pod_by_reader).items():
        if workers := [node for node in cluster.snapshot.nodes if _record_key(node, reader) in records]:
            yield _missing_directory_warning(cluster, reader, pod, workers)


def _missing_directory_warning(cluster: ClusterState, reader: DirectoryReader, pod: Pod, workers: list[Node]) -> Notice:
    hostnames = sorted(node.meta.labels.get(names.HOSTNAME, node.name) for node in workers)
    if len(hostnames) == 1:
        constraint = f"the nodeSelector {names.HOSTNAME}={hostnames[0]}"
    else:
        constraint = f"a required node affinity for {names.HOSTNAME} In [{', '.join(hostnames)}]"
    message = (
        f"pod {pod.key} runs on node {pod.node_name}, which probably lacks the files in hostPath {reader.directory} "
        f"that its workload read on the old node {min(node.name for node in workers)}. Choose one fix: (1) to run the "
        f"pod where the files are, give {reader.owner} {constraint}; (2) create the files in the EC2NodeClass's "
        f"userData; (3) {opt_out_advice(cluster, pod)}"
    )
    owner = top_owner(cluster.snapshot, pod)
    return Notice(owner.kind, owner.name, Reason(_RECORD_KIND.code, message), owner.namespace, owner.uid)


def opt_out_advice(cluster: ClusterState, pod: Pod) -> str:
    """Return advice on how to tell Joinery that the pod can run on new nodes after all."""
    return (
        "if new nodes get the files in another way, or the pod needs none, mark the existing files as disposable: "
        f"{read_directory_opt_out_command(pod, cluster.disposable)}"
    )


def reader_of(cluster: ClusterState, pod: Pod) -> DirectoryReader | None:
    """Return the pod's workload and the directory that it reads, or None if no such directory matters.

    It does not matter for a pod that only serves its node, such as a DaemonSet's, or if the user has annotated the
    workload as disposable, which here means that it does not need the files.
    """
    if not pod.read_only_host_path or pod.is_tied_to_node or cluster.disposable.marks_pod_or_workload(pod):
        return None
    return DirectoryReader(cluster.disposable.owner_of(pod), pod.read_only_host_path)


def workers_of_readers(cluster: ClusterState) -> dict[DirectoryReader, list[Node]]:
    """Return, for each reader, the fixed workers on which its pods read the directory. A worker may be listed twice."""
    workers_by_reader: dict[DirectoryReader, list[Node]] = {}
    for pod, node, reader in cluster.once(_reading_pods):
        # True if the node is a fixed worker, the pod runs or will run again, and no disposable annotation covers it.
        if needs_directory_of(pod, node, cluster.disposable):
            workers_by_reader.setdefault(reader, []).append(node)
    return workers_by_reader


def pools_without_directory(cluster: ClusterState, directory: str) -> dict[str, NodePool]:
    """Return, by name, the NodePools whose EC2NodeClass's userData does not mention the directory."""
    digest = digest_of_path(directory)  # a snapshot has only digests of the paths in userData
    pools: dict[str, NodePool] = {}
    for pool in cluster.snapshot.pools:
        node_class = cluster.node_classes_by_name.get(pool.node_class)
        if node_class is not None and digest not in node_class.user_data_paths:
            pools[pool.name] = pool
    return pools


def _reading_pods(cluster: ClusterState) -> list[_ReadingPod]:
    """Return each bound pod that only reads a hostPath directory, with its node and reader, sorted by pod."""
    pods = [pod for pod in cluster.bound_pods if pod.read_only_host_path]
    if not pods:
        return []
    nodes_by_name = {node.name: node for node in cluster.snapshot.nodes}
    reading_pods: list[_ReadingPod] = []
    for pod in sorted(pods, key=lambda pod: pod.key):
        reader = reader_of(cluster, pod)
        if reader is not None and pod.node_name in nodes_by_name:
            reading_pods.append(_ReadingPod(pod, nodes_by_name[pod.node_name], reader))
    return reading_pods


def _misplaced_pod_by_reader(cluster: ClusterState) -> dict[DirectoryReader, Pod]:
    """Return, for each reader, one pod that runs on a node whose EC2NodeClass does not create the directory."""
    misplaced_pods: dict[DirectoryReader, Pod] = {}
    for pod, node, reader in cluster.once(_reading_pods):
        pool_name = node.meta.labels.get(names.NODEPOOL)
        # A fixed worker has no pool, so it never counts as lacking the directory.
        lacks_directory = pool_name in cluster.once(pools_without_directory, reader.directory)
        if lacks_directory and not pod.is_finished:
            misplaced_pods.setdefault(reader, pod)
    return misplaced_pods


# Storing records


def _record_key(worker: Node, reader: DirectoryReader) -> str:
    """Return the key of the record that the worker has the directory, such as "w1/shop/Deployment/web:/srv"."""
    return f"{worker.name}/{reader}"


def _without_records_of_others(current: Backoffs, readers: Iterable[DirectoryReader]) -> Backoffs:
    """Return the back-offs without the records of any reader but these."""
    reader_names = {str(reader) for reader in readers}
    remaining = dict(current)
    for record_key in backoffs.of_kind(current, _RECORD_KIND):
        _worker_name, _, reader_name = record_key.partition("/")
        if reader_name not in reader_names:
            del remaining[_RECORD_KIND.key(record_key)]
    return remaining


def _with_record(cluster: ClusterState, current: Backoffs, worker: Node, reader: DirectoryReader) -> Backoffs:
    """Return the back-offs with a record that the worker has the reader's directory. An existing one is kept."""
    backoff_key = _RECORD_KIND.key(_record_key(worker, reader))
    if backoff_key in current:
        return current
    message = f"{reader.owner} reads {reader.directory} on node {worker.name}"
    record = backoffs.record_event(cluster, _RECORD_KIND, message)
    return current | {backoff_key: record}
