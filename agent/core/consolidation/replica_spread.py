"""Keeps a move from gathering a Service's replicas on one node, whose failure would then take the Service down.

There is one exception. During a burst, Joinery may have moved a replica off a cluster's only worker. That replica may
go back when the burst is over, because the cluster would otherwise pay for a second node for ever.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from msgspec.structs import replace

from agent.core.consolidation.savings import Replacement
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.colocated_replicas import first_serving_workers, only_worker_subject
from agent.core.draining.full_node_taints import tainted_during
from agent.core.draining.single_replica_blockers import is_serving
from agent.core.draining.untainted_full_workers import keys_that_part, prefers_untainted, spared_workers
from agent.core.draining.workloads.workload_replicas import replicas_of, workload_of
from agent.core.memory_usage.full_nodes import full_nodes
from agent.core.scheduling.node_fit import fits, room_of, suits, unrequested_on
from agent.core.scheduling.pod_classification import is_active
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.model import names
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName, PodKey
from agent.model.plan import Placement
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement

SPREAD_OUTWEIGHS: Final = 0.2
"""kube-scheduler's built-in spreading makes up for at least this difference in the free shares of two nodes."""


def nodes_to_avoid(cluster: ClusterState, candidates: Iterable[Candidate]) -> dict[PodKey, Node]:
    """Return, by pod, the node that it must not move to, because all other replicas of its workload are there.

    Only workloads on exactly two nodes count. One pod of each per candidate is enough to keep a second node.
    """
    avoided = dict[PodKey, Node]()
    for candidate in candidates:
        for pods in _serving_by_workload(cluster, [candidate]):
            nodes = cluster.once(_nodes_of_workload, pods[0].owner_uid)
            if len(nodes) == 2 and candidate.node.name in nodes:  # noqa: PLR2004
                other = next(node for name, node in nodes.items() if name != candidate.node.name)
                if not _may_return_to_only_worker(cluster, pods[0], other, [candidate]):
                    avoided[pods[0].key] = other
    return avoided


def _may_return_to_only_worker(cluster: ClusterState, pod: Pod, worker: Node, going: Sequence[Candidate]) -> bool:
    """Return whether Joinery has moved this replica off the worker, which can be the only serving one again."""
    subject = only_worker_subject(cluster, pod, worker)
    if backoffs.active(cluster.snapshot, BackoffKind.ONLY_WORKER, subject) is None:
        return False
    # If a second worker went on serving, the replicas would be separated again at once.
    accounted_for = {worker.name, *(candidate.node.name for candidate in going)}
    if any(node.name not in accounted_for for node in cluster.once(first_serving_workers, len(accounted_for) + 1)):
        return False
    serving = _serving_pods(cluster, going)
    has_capacity = Resources.total(moving.requests for moving in serving).fits_in(room_of(cluster, worker))
    return has_capacity and all(suits(cluster, moving, worker) for moving in serving)


def _serving_pods(cluster: ClusterState, candidates: Iterable[Candidate]) -> list[Pod]:
    return [pod for candidate in candidates for pod in candidate.pods if is_serving(cluster, pod)]


def kept_apart(cluster: ClusterState, going: Iterable[Candidate], pods: Iterable[Pod]) -> tuple[Pod, ...]:
    """Return the ``pods``, with those on the ``going`` nodes barred from their ``nodes_to_avoid``."""
    avoided = nodes_to_avoid(cluster, going)
    return tuple(apart_from(cluster, pod, avoided[pod.key]) if pod.key in avoided else pod for pod in pods)


def apart_from(cluster: ClusterState, pod: Pod, beside: Node) -> Pod:
    """Return a copy of the pod that may go neither to the node of its other replicas, nor to one that it would pass.

    kube-scheduler passes a tainted node for the node ``beside``, if that has room and no taint.
    """
    full = cluster.once(full_nodes)
    if not full or not fits(cluster, pod, beside):
        return avoiding(pod, beside)
    spared = frozenset(spared_workers(cluster, full, {pod.node_name or ""}))
    if beside.name in full and beside.name not in spared:
        return avoiding(pod, beside)
    groups = cluster.once(_tainted_hosts, spared, keys_that_part(pod))
    passed = (hosts for node, hosts in groups if prefers_untainted(pod, node, beside))
    return avoiding(pod, beside, chain.from_iterable(passed))


def _tainted_hosts(
    cluster: ClusterState, spared: frozenset[NodeName], keys: frozenset[str]
) -> list[tuple[Node, list[str]]]:
    """Group the tainted nodes by their labels with these keys. Return a node of each group, with all its hostnames."""
    groups = dict[tuple[str | None, ...], tuple[Node, list[str]]]()
    for name in sorted(cluster.once(full_nodes) - spared) if names.HOSTNAME not in keys else ():
        node = cluster.once(nodes_by_name)[name]
        _, hosts = groups.setdefault(tuple(map(node.meta.labels.get, keys)), (node, []))
        hosts.append(node.meta.labels.get(names.HOSTNAME, name))
    return list(groups.values())


def avoiding(pod: Pod, node: Node, other_hosts: Iterable[str] = ()) -> Pod:
    """Return a copy of the pod that may go neither to the node nor to the other hosts.

    The restriction is added to ``volume_terms``. As a node affinity, it would also change the pod's topology spread.
    """
    elsewhere = Requirement(names.HOSTNAME, "NotIn", (node.meta.labels.get(names.HOSTNAME, node.name), *other_hosts))
    return replace(pod, volume_terms=tuple((*term, elsewhere) for term in pod.volume_terms or ((),)))


def why_gathered(cluster: ClusterState, going: Sequence[Candidate], replacement: Replacement) -> str:
    """Return a sentence if replicas that are on several nodes could end up on one, else ""."""
    gone = {candidate.node.name for candidate in going} | {node.name for _, node in cluster.departures()}
    places = {placement.pod: placement for placement in replacement.result.placements}
    tainted = tainted_during(cluster, replacement.result.placements)
    for pods in _serving_by_workload(cluster, going):
        nodes = cluster.once(_nodes_of_workload, pods[0].owner_uid)
        staying = [node for name, node in nodes.items() if name not in gone]
        if len(nodes) <= 1 or len(staying) > 1:
            continue
        if staying and _may_return_to_only_worker(cluster, pods[0], staying[0], going):
            targets = {places[pod.key].node for pod in _serving_pods(cluster, going) if pod.key in places}
            if targets == {staying[0].name}:
                continue
        # If none of their nodes stays, nothing says where the first successor lands. The nodes go one at a time then.
        planned = (places[pod.key] for pod in pods if staying and pod.key in places)
        if not any(_stays_apart(cluster, pods[0], place, replacement, staying[0], tainted) for place in planned):
            return f"pod {pods[0].key} and its replicas could end up on one node"
    return ""


def _stays_apart(
    cluster: ClusterState, pod: Pod, place: Placement, replacement: Replacement, beside: Node, tainted: Collection[str]
) -> bool:
    """Return whether kube-scheduler would prefer the pod's planned place to the node of its other replicas."""
    if place.node == beside.name:
        return False
    if not fits(cluster, pod, beside):
        return True
    node = cluster.once(nodes_by_name).get(place.node or "")
    if (
        node is not None
        and node.name in tainted
        and beside.name not in tainted
        and prefers_untainted(pod, node, beside)
    ):
        return False
    if pod.anti_affinity or pod.preferred_anti_affinity or pod.spread:
        return True
    if node is not None:
        size = node.allocatable
        free = unrequested_on(cluster, node)
    else:
        launch = next((launch for launch in replacement.result.launches if launch.id == place.launch), None)
        kind = cluster.kind(launch.draft.node_class, launch.instance_type) if launch is not None else None
        if kind is None:
            return False
        size = free = kind.allocatable
    share_beside = _share(unrequested_on(cluster, beside) - pod.own_requests, beside.allocatable)
    return _share(free - pod.own_requests, size) + SPREAD_OUTWEIGHS >= share_beside


def _share(free: Resources, size: Resources) -> float:
    """Return the mean free share of CPU and memory, by which kube-scheduler scores a node."""
    return (free.cpu_milli / max(size.cpu_milli, 1) + free.memory_bytes / max(size.memory_bytes, 1)) / 2


def _serving_by_workload(cluster: ClusterState, candidates: Iterable[Candidate]) -> Iterator[list[Pod]]:
    """Yield the serving pods of each workload on these nodes. Nodes of pools that allow downtime are left out."""
    by_workload = dict[str, list[Pod]]()
    for candidate in candidates:
        if candidate.pool.allows_downtime:
            continue
        for pod in candidate.pods:
            if is_serving(cluster, pod):
                by_workload.setdefault(workload_of(cluster, pod.owner_uid), []).append(pod)
    yield from by_workload.values()


def _nodes_of_workload(cluster: ClusterState, owner_uid: str) -> dict[str, Node]:
    """Return the nodes on which the workload has a ready pod, by name."""
    nodes = cluster.once(nodes_by_name)
    ready = (pod for pod in replicas_of(cluster, owner_uid).pods if pod.ready and is_active(pod))
    return {node.name: node for pod in ready if (node := nodes.get(pod.node_name)) is not None}
