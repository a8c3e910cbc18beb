"""Finds the replicas that consolidation must keep on two nodes, for ``replica_spread`` and ``colocation_risk``.

A *serving* pod is a ready replica behind a Service, and a *serving worker* is a node that runs one.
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
    """Return the serving pods on these nodes, except on the nodes of pools that allow downtime."""
    protected_nodes = [candidate for candidate in candidates if not candidate.pool.allows_downtime]
    pods_by_workload: dict[str, list[Pod]] = {}
    for pod in serving_pods(cluster, protected_nodes):
        pods_by_workload.setdefault(workload_of(cluster, pod.owner_uid), []).append(pod)
    return pods_by_workload


def nodes_of_workload(cluster: ClusterState, pod: Pod) -> Mapping[str, Node]:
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
    """Return whether Joinery has moved this replica off the worker, which can be the only serving worker again.

    This is the one case in which replicas may end up on one node. During a burst, Joinery may have moved a replica off
    a cluster's only worker. If it could not return afterwards, the cluster would pay for a second node forever.
    """
    # ``disruption.separation`` records such a move as a back-off.
    subject = only_worker_record_name(cluster, pod, worker)
    if backoffs.find_active(cluster.snapshot, BackoffKind.ONLY_WORKER, subject) is None:
        return False

    # If a second worker went on serving, the replicas would be separated again at once.
    expected_names = {worker.name} | {candidate.node.name for candidate in to_remove}
    # Listing one more than expected is enough to find an unexpected one.
    serving_workers = cluster.once(some_serving_workers, len(expected_names) + 1)
    if any(node.name not in expected_names for node in serving_workers):
        return False

    evicted_pods = serving_pods(cluster, to_remove)
    total_requests = Resources.total(evicted.requests for evicted in evicted_pods)
    if not total_requests.fits_in(free_capacity_of(cluster, worker)):
        return False
    return all(node_allows_pod(cluster, evicted, worker) for evicted in evicted_pods)
