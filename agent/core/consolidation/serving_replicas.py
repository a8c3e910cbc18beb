"""Finds the replicas that consolidation must keep on two nodes, for ``replica_spread`` and ``colocation_risk``.

A *serving* pod is a ready replica behind a Service, and a *serving worker* is a node outside the control plane that
runs one. A *workload* is a Deployment, or else the pod's own controller.
"""

from collections.abc import Iterable, Mapping, Sequence

from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.serving_workers import only_worker_record_name, some_serving_workers
from agent.core.draining.single_replica_blockers import is_serving
from agent.core.draining.workloads.workload_replicas import replicas_of, workload_of
from agent.core.scheduling.node_fit import free_capacity_of, node_allows_pod
from agent.core.scheduling.pod_classification import is_active
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.model.kubernetes import Node, Pod
from agent.model.resources import Resources


def serving_pods(cluster: ClusterState, candidates: Iterable[Candidate]) -> list[Pod]:
    pods = []
    for candidate in candidates:
        pods += [pod for pod in candidate.pods if is_serving(cluster, pod)]
    return pods


def protected_replicas_by_workload(cluster: ClusterState, candidates: Iterable[Candidate]) -> dict[str, list[Pod]]:
    """Return the serving pods on these nodes by workload UID, except in pools that allow downtime."""
    protected_nodes = [candidate for candidate in candidates if not candidate.pool.allows_downtime]
    pods_by_workload: dict[str, list[Pod]] = {}
    for pod in serving_pods(cluster, protected_nodes):
        pods_by_workload.setdefault(workload_of(cluster, pod.owner_uid), []).append(pod)
    return pods_by_workload


def nodes_with_ready_replicas(cluster: ClusterState, pod: Pod) -> Mapping[str, Node]:
    """Return the nodes on which the pod's workload has a ready pod, by name."""
    return cluster.once(_nodes_of_owner, pod.owner_uid)


def _nodes_of_owner(cluster: ClusterState, owner_uid: str) -> dict[str, Node]:
    all_nodes = cluster.once(nodes_by_name)
    workload_nodes: dict[str, Node] = {}
    for pod in replicas_of(cluster, owner_uid).pods:
        if pod.ready and is_active(pod):
            node = all_nodes.get(pod.node_name)
            if node is not None:
                workload_nodes[node.name] = node
    return workload_nodes


def may_return_to_only_worker(cluster: ClusterState, pod: Pod, worker: Node, to_remove: Sequence[Candidate]) -> bool:
    """Return whether the replica may move back to ``worker``, although all replicas would then share it.

    During a rollout or a peak, Joinery may have moved a replica off a cluster's only worker. If it could not return
    afterwards, the cluster would pay for a second node forever. So it may, if it came from that worker, no other
    serving worker remains, and all serving pods of the nodes ``to_remove`` fit there.
    """
    return (
        _was_moved_off(cluster, pod, worker)
        and _would_be_only_serving_worker(cluster, worker, to_remove)
        and _fits_all(cluster, worker, serving_pods(cluster, to_remove))
    )


def _was_moved_off(cluster: ClusterState, pod: Pod, worker: Node) -> bool:
    """Return whether ``disruption.separation`` has recorded such a move. It stores that record among the back-offs."""
    record_name = only_worker_record_name(cluster, pod, worker)
    return backoffs.find_active(cluster.snapshot, BackoffKind.ONLY_WORKER, record_name) is not None


def _would_be_only_serving_worker(cluster: ClusterState, worker: Node, to_remove: Iterable[Candidate]) -> bool:
    """Return whether no second worker goes on serving. With one, the replicas would be separated again at once."""
    expected_names = {worker.name} | {candidate.node.name for candidate in to_remove}
    limit = len(expected_names) + 1  # enough to find an unexpected one
    return all(node.name in expected_names for node in cluster.once(some_serving_workers, limit))


def _fits_all(cluster: ClusterState, worker: Node, pods: Sequence[Pod]) -> bool:
    has_capacity = Resources.total(pod.requests for pod in pods).fits_in(free_capacity_of(cluster, worker))
    return has_capacity and all(node_allows_pod(cluster, pod, worker) for pod in pods)
