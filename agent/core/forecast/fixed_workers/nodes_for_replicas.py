"""Predicts the nodes that Joinery would launch to separate replicas, once some fixed workers are gone.

If all replicas of a Service share a node, the daemon moves one of them, and launches a node if no other has free
capacity (``disruption.replica_separation``). Removing workers uses up free capacity, so a saving has to count the
price of such nodes.
"""

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from agent.core.disruption import second_nodes
from agent.core.disruption_blockers import colocated_replicas as colocation
from agent.core.disruption_blockers.colocated_replicas import ColocatedReplicas
from agent.core.forecast.cluster_after_plan import expected_node
from agent.core.forecast.fixed_workers.pod_destinations import Outlook
from agent.core.scheduling.node_fit import room_of, suits
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.kubernetes import Node, Pod
from agent.model.names import ClaimName, NodeName
from agent.model.resources import Resources


def launches_for_replicas(cluster: ClusterState, removed: Collection[str], outlook: Outlook) -> tuple[Launch, ...]:
    """Return the launches that separate replicas after the pods of the ``removed`` workers have been rescheduled.

    Only replicas that share a node today count. ``memory_and_spread_check`` makes sure that the others stay apart.
    """
    owner_uids = sorted(cluster.once(colocation.pods_sharing_one_node))
    if not owner_uids or not cluster.snapshot.settings.hand_over:
        return ()
    afterwards = _cluster_afterwards(cluster, removed, outlook)
    if not colocation.has_two_serving_workers(afterwards):
        return ()

    free_capacity: dict[str, Resources] = {node.name: room_of(afterwards, node) for node in afterwards.snapshot.nodes}
    new_nodes: list[Node] = []
    launches: list[Launch] = []
    first_id = 1 + max((launch.id for launch in outlook.launches), default=-1)
    for replicas in _separable_replicas(afterwards, owner_uids):
        pod = replicas.youngest
        for node in _target_nodes(afterwards, replicas, new_nodes):
            if pod.requests.fits_in(free_capacity[node.name]):
                free_capacity[node.name] -= pod.requests
                break
        else:
            for planned in second_nodes.schedule_on_new_node(afterwards, pod).launches:
                launch_id = first_id + len(launches)
                launch = replace(
                    planned, id=launch_id, draft=replace(planned.draft, name=ClaimName(f"new-{launch_id}"))
                )
                _, node = expected_node(afterwards, launch, afterwards.snapshot.now)
                free_capacity[node.name] = launch.allocatable - launch.draft.requests
                new_nodes.append(node)
                launches.append(launch)
    return tuple(launches)


def _separable_replicas(cluster: ClusterState, owner_uids: list[str]) -> Iterator[ColocatedReplicas]:
    """Yield the replicas that the daemon would separate. A pause or a disruption budget only delays that."""
    for owner_uid in owner_uids:
        replicas = colocation.colocated_replicas(cluster, owner_uid)
        if replicas is None or cluster.is_control_plane(replicas.node):
            continue
        if not colocation.is_downtime_allowed(cluster, replicas) and not colocation.workload_blocker(cluster, replicas):
            yield replicas


def _target_nodes(cluster: ClusterState, replicas: ColocatedReplicas, new_nodes: list[Node]) -> Iterator[Node]:
    yield from second_nodes.possible_second_nodes(cluster, replicas)
    yield from (node for node in new_nodes if suits(cluster, replicas.youngest, node))


def _cluster_afterwards(cluster: ClusterState, removed: Collection[str], outlook: Outlook) -> ClusterState:
    """Return the cluster without the removed workers, with the new nodes, and with the pods where they are planned."""
    snapshot = cluster.snapshot
    claims = list(snapshot.claims)
    nodes = [node for node in snapshot.nodes if node.name not in removed]
    node_by_launch: dict[int | None, NodeName] = {}
    for launch in outlook.launches:
        claim, node = expected_node(cluster, launch, snapshot.now)
        claims.append(claim)
        nodes.append(node)
        node_by_launch[launch.id] = node.name

    targets = {
        placement.pod: placement.node or node_by_launch.get(placement.launch) for placement in outlook.placements
    }
    pods: list[Pod] = []
    for pod in snapshot.pods:
        if pod.node_name not in removed:
            pods.append(pod)
        elif targets.get(pod.key) is not None:
            pods.append(replace(pod, node_name=targets[pod.key]))
    return ClusterState.of(replace(snapshot, claims=tuple(claims), nodes=tuple(nodes), pods=tuple(pods)))
