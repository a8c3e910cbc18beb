"""Predicts the nodes that Joinery would launch to separate replicas, once some fixed workers are gone.

If all replicas of a Service share a node, the daemon moves one of them, and launches a node if no other has free
capacity (``disruption.separation``). Removing fixed workers, which are nodes that Joinery did not launch, uses
up free capacity. So a saving has to count the price of such further nodes.

This module builds the cluster as it would be after the removal, and then finds a node for one replica of each such
Service: an existing node, a node that was added for an earlier Service, or else another new one.
"""

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from agent.core.disruption.separation import second_nodes
from agent.core.disruption_blockers.colocated_replicas import (
    ColocatedReplicas,
    colocated_replicas,
    pods_sharing_one_node,
)
from agent.core.disruption_blockers.separation_blockers import is_downtime_allowed, workload_blocker
from agent.core.disruption_blockers.serving_workers import has_two_serving_workers
from agent.core.forecast.cluster_after_plan import predict_launched_node
from agent.core.forecast.fixed_workers.pod_destinations import PodDestinations
from agent.core.scheduling.node_fit import free_capacity_of, node_allows_pod
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.kubernetes import Node, Pod
from agent.model.names import ClaimName, NodeName
from agent.model.resources import Resources


def launches_for_replicas(
    cluster: ClusterState, removed_nodes: Collection[str], forecast: PodDestinations
) -> tuple[Launch, ...]:
    """Return the launches that separate replicas after the pods of the removed workers have been rescheduled.

    Only replicas that share a node today count. ``spread_check`` makes sure that the others remain apart.
    """
    owner_uids = sorted(cluster.once(pods_sharing_one_node))
    # The daemon separates replicas only with the setting handOver, and only if two workers run pods behind Services.
    if not owner_uids or not cluster.snapshot.settings.hand_over:
        return ()
    future = _cluster_after_removal(cluster, removed_nodes, forecast)
    if not has_two_serving_workers(future):
        return ()

    free_capacity: dict[str, Resources] = {node.name: free_capacity_of(future, node) for node in future.snapshot.nodes}
    new_nodes: list[Node] = []
    launches: list[Launch] = []
    first_unused_id = 1 + max((launch.id for launch in forecast.launches), default=-1)
    for replicas in _separable_replicas(future, owner_uids):
        pod = replicas.pod_to_move
        candidates = _candidate_nodes(future, replicas, new_nodes)
        target = next((node for node in candidates if pod.requests.fits_in(free_capacity[node.name])), None)
        if target is not None:
            free_capacity[target.name] -= pod.requests
            continue

        # One pod needs at most one launch. If no node can be launched for it, it stays and adds no cost.
        for planned_launch in second_nodes.schedule_on_new_node(future, pod).launches:
            launch = _with_id(planned_launch, first_unused_id + len(launches))
            _, new_node = predict_launched_node(future, launch, future.snapshot.now)
            free_capacity[new_node.name] = launch.allocatable - launch.draft.requests
            new_nodes.append(new_node)
            launches.append(launch)
    return tuple(launches)


def _with_id(launch: Launch, launch_id: int) -> Launch:
    """Return the launch with this ID and a matching name. Separate scheduling runs would repeat IDs and names."""
    draft = replace(launch.draft, name=ClaimName(f"new-{launch_id}"))
    return replace(launch, id=launch_id, draft=draft)


def _separable_replicas(cluster: ClusterState, owner_uids: list[str]) -> Iterator[ColocatedReplicas]:
    """Yield the replicas that the daemon would separate sooner or later.

    A pause or a disruption budget only delays the separation, so they are not checked.
    """
    for owner_uid in owner_uids:
        replicas = colocated_replicas(cluster, owner_uid)
        if replicas is None or replicas.node.is_control_plane:
            continue
        if not is_downtime_allowed(cluster, replicas) and not workload_blocker(cluster, replicas):
            yield replicas


def _candidate_nodes(cluster: ClusterState, replicas: ColocatedReplicas, new_nodes: list[Node]) -> Iterator[Node]:
    """Yield the nodes that suit one of the replicas: the cluster's first, then those added for other replicas."""
    yield from second_nodes.possible_second_nodes(cluster, replicas)
    yield from (node for node in new_nodes if node_allows_pod(cluster, replicas.pod_to_move, node))


def _cluster_after_removal(
    cluster: ClusterState, removed_nodes: Collection[str], forecast: PodDestinations
) -> ClusterState:
    """Return the cluster without the removed workers, with the new nodes, and with the pods where they are planned."""
    snapshot = cluster.snapshot
    claims = list(snapshot.claims)
    nodes = [node for node in snapshot.nodes if node.name not in removed_nodes]
    node_by_launch: dict[int | None, NodeName] = {}
    for launch in forecast.launches:
        claim, node = predict_launched_node(cluster, launch, snapshot.now)
        claims.append(claim)
        nodes.append(node)
        node_by_launch[launch.id] = node.name

    target_by_pod = {
        placement.pod: placement.node or node_by_launch.get(placement.launch) for placement in forecast.placements
    }
    # A pod of a removed node is dropped if it has no target, as is the case for a DaemonSet's pod.
    pods: list[Pod] = []
    for pod in snapshot.pods:
        if pod.node_name not in removed_nodes:
            pods.append(pod)
        elif target_by_pod.get(pod.key) is not None:
            pods.append(replace(pod, node_name=target_by_pod[pod.key]))
    return ClusterState.of(replace(snapshot, claims=tuple(claims), nodes=tuple(nodes), pods=tuple(pods)))
