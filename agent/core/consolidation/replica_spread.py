"""Keeps consolidation from gathering a Service's replicas on one node, whose failure would then take the Service down.

Joinery only evicts pods; kube-scheduler decides where their replacements run. So there are two safeguards:

* While planning, ``find_sibling_nodes`` and ``bar_from_sibling_node`` keep a replica off its *sibling node*: the
  one node that runs all the other replicas of its workload.
* Afterwards, ``colocation_risk`` predicts whether kube-scheduler would choose the sibling node despite the plan.

There is one exception. During a burst, Joinery may have moved a replica off a cluster's only worker. That replica may
return when the burst is over, because the cluster would otherwise pay for a second node forever.

A *serving* pod is a ready replica behind a Service, and a *serving worker* is a node that runs one. *Tainted* refers to
the PreferNoSchedule taint that Joinery puts on a node whose memory is full.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

from agent.core.consolidation.savings import Replacement
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.colocated_replicas import first_serving_workers, only_worker_record_name
from agent.core.draining.full_node_taints import nodes_tainted_during_moves
from agent.core.draining.single_replica_blockers import is_serving
from agent.core.draining.untainted_full_workers import (
    prefers_untainted,
    required_spreading_keys,
    workers_exempt_from_taint,
)
from agent.core.draining.workloads.workload_replicas import replicas_of, workload_of
from agent.core.memory_usage.full_nodes import find_full_nodes
from agent.core.scheduling.node_affinity import with_node_requirement
from agent.core.scheduling.node_fit import free_capacity_of, node_allows_pod, pod_fits_node, unrequested_capacity_of
from agent.core.scheduling.pod_classification import is_active
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind
from agent.core.state.cluster import ClusterState, nodes_by_name
from agent.model import names
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import Node, Pod
from agent.model.names import NodeName, PodKey
from agent.model.plan import Placement
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement

_SPREAD_SCORE_MARGIN: Final = 0.2
"""kube-scheduler's built-in spreading outweighs at least this difference between the free fractions of two nodes.

For example, a replica prefers a node that is 40% free to its sibling node that is 55% free.
"""


def find_sibling_nodes(cluster: ClusterState, candidates: Iterable[Candidate]) -> dict[PodKey, Node]:
    """Return the sibling node of each of the candidates' pods that must be kept off it.

    Only workloads on exactly two nodes count. Restricting one pod per workload and candidate is enough to keep the
    workload on a second node.
    """
    sibling_nodes: dict[PodKey, Node] = {}
    for candidate in candidates:
        for replicas in _serving_pods_by_workload(cluster, [candidate]):
            pod = replicas[0]
            workload_nodes = cluster.once(_nodes_of_workload, pod.owner_uid)
            if len(workload_nodes) != 2 or candidate.node.name not in workload_nodes:  # noqa: PLR2004
                continue
            sibling_node = next(node for name, node in workload_nodes.items() if name != candidate.node.name)
            if not _may_return_to_only_worker(cluster, pod, sibling_node, [candidate]):
                sibling_nodes[pod.key] = sibling_node
    return sibling_nodes


def _may_return_to_only_worker(cluster: ClusterState, pod: Pod, worker: Node, to_remove: Sequence[Candidate]) -> bool:
    """Return whether Joinery has moved this replica off the worker, which can be the only serving worker again."""
    # ``disruption.replica_separation`` records such a move as a back-off.
    subject = only_worker_record_name(cluster, pod, worker)
    if backoffs.find_active(cluster.snapshot, BackoffKind.ONLY_WORKER, subject) is None:
        return False

    # If a second worker went on serving, the replicas would be separated again at once.
    expected_names = {worker.name} | {candidate.node.name for candidate in to_remove}
    # Listing one more than expected is enough to find an unexpected one.
    serving_workers = cluster.once(first_serving_workers, len(expected_names) + 1)
    if any(node.name not in expected_names for node in serving_workers):
        return False

    evicted_pods = _serving_pods(cluster, to_remove)
    total_requests = Resources.total(evicted.requests for evicted in evicted_pods)
    if not total_requests.fits_in(free_capacity_of(cluster, worker)):
        return False
    return all(node_allows_pod(cluster, evicted, worker) for evicted in evicted_pods)


def with_replicas_kept_apart(
    cluster: ClusterState, to_remove: Iterable[Candidate], pods: Iterable[Pod]
) -> tuple[Pod, ...]:
    """Return the ``pods``, with the replicas from the nodes to remove barred from their sibling nodes."""
    sibling_nodes = find_sibling_nodes(cluster, to_remove)
    return tuple(
        bar_from_sibling_node(cluster, pod, sibling_nodes[pod.key]) if pod.key in sibling_nodes else pod for pod in pods
    )


def bar_from_sibling_node(cluster: ClusterState, pod: Pod, sibling_node: Node) -> Pod:
    """Return a copy of the pod that cannot be planned onto its sibling node.

    If the sibling node has capacity for the pod and no taint, kube-scheduler prefers it to any tainted node. A plan to
    use a tainted node would then not come true, so the pod is barred from those too.
    """
    full_node_names = cluster.once(find_full_nodes)
    if not full_node_names or not pod_fits_node(cluster, pod, sibling_node):
        return _bar_from_nodes(pod, sibling_node)

    # Some full workers are spared the taint, so that pods still have more than one node to choose from. The pod's own
    # node is passed as being drained, and so is not among those choices.
    spared_names = frozenset(workers_exempt_from_taint(cluster, full_node_names, {pod.node_name or ""}))
    is_sibling_tainted = sibling_node.name in full_node_names and sibling_node.name not in spared_names
    if is_sibling_tainted:
        return _bar_from_nodes(pod, sibling_node)

    outranked_hostnames: list[str] = []
    for sample_node, hostnames in cluster.once(_tainted_nodes_by_domain, spared_names, required_spreading_keys(pod)):
        if prefers_untainted(pod, sample_node, sibling_node):
            outranked_hostnames += hostnames
    return _bar_from_nodes(pod, sibling_node, outranked_hostnames)


def _tainted_nodes_by_domain(
    cluster: ClusterState, spared_names: frozenset[NodeName], topology_keys: frozenset[str]
) -> list[tuple[Node, list[str]]]:
    """Group the tainted nodes by their values for the keys of a pod's required anti-affinity and spread.

    Returns a sample node and all hostnames of each group, so that the caller has to check only one node per group.
    """
    if names.HOSTNAME in topology_keys:
        return []  # The pod's own rule tells every node apart from the sibling node, whatever the taints.

    groups: dict[tuple[str | None, ...], tuple[Node, list[str]]] = {}
    for name in sorted(cluster.once(find_full_nodes) - spared_names):
        node = cluster.once(nodes_by_name)[name]
        domain = tuple(map(node.meta.labels.get, topology_keys))
        _, hostnames = groups.setdefault(domain, (node, []))
        hostnames.append(node.meta.labels.get(names.HOSTNAME, name))
    return list(groups.values())


def _bar_from_nodes(pod: Pod, node: Node, other_hostnames: Iterable[str] = ()) -> Pod:
    """Return a copy of the pod that may run neither on the node nor on the other hosts."""
    hostname = node.meta.labels.get(names.HOSTNAME, node.name)
    requirement = Requirement(names.HOSTNAME, "NotIn", (hostname, *other_hostnames))
    return with_node_requirement(pod, requirement)


def colocation_risk(cluster: ClusterState, to_remove: Sequence[Candidate], replacement: Replacement) -> str:
    """Return a message if replicas that are on several nodes could end up on one, else ""."""
    removed_names = {candidate.node.name for candidate in to_remove}
    removed_names |= {node.name for _, node in cluster.disruptions()}
    placement_by_pod = {placement.pod: placement for placement in replacement.result.placements}
    tainted_names = nodes_tainted_during_moves(cluster, replacement.result.placements)

    for replicas in _serving_pods_by_workload(cluster, to_remove):
        pod = replicas[0]
        workload_nodes = cluster.once(_nodes_of_workload, pod.owner_uid)
        remaining_nodes = [node for name, node in workload_nodes.items() if name not in removed_names]
        if len(workload_nodes) <= 1 or len(remaining_nodes) > 1:
            continue  # The replicas already share one node, or keep at least two.

        message = f"pod {pod.key} and the other replicas of its workload could end up on one node"
        if not remaining_nodes:
            # There is no telling where the first replacement pod lands. Such nodes must be removed one at a time.
            return message

        sibling_node = remaining_nodes[0]
        # The module's one exception applies only if all the evicted serving pods are planned onto that worker.
        if _may_return_to_only_worker(cluster, pod, sibling_node, to_remove):
            serving_keys = [serving.key for serving in _serving_pods(cluster, to_remove)]
            target_nodes = {placement_by_pod[key].node for key in serving_keys if key in placement_by_pod}
            if target_nodes == {sibling_node.name}:
                continue

        placements = (placement_by_pod[replica.key] for replica in replicas if replica.key in placement_by_pod)
        stays_on_two_nodes = any(
            _scheduler_prefers_target(cluster, pod, placement, replacement, sibling_node, tainted_names)
            for placement in placements
        )
        if not stays_on_two_nodes:
            return message
    return ""


def _scheduler_prefers_target(
    cluster: ClusterState,
    pod: Pod,
    placement: Placement,
    replacement: Replacement,
    sibling_node: Node,
    tainted_names: Collection[str],
) -> bool:
    """Return whether kube-scheduler would prefer the pod's planned target node to its sibling node."""
    if placement.node == sibling_node.name:
        return False
    if not pod_fits_node(cluster, pod, sibling_node):
        return True

    # The taint outweighs all of a pod's preferences, so it is checked before them.
    target_node = cluster.once(nodes_by_name).get(placement.node or "")
    if target_node is not None:
        is_only_target_tainted = target_node.name in tainted_names and sibling_node.name not in tainted_names
        if is_only_target_tainted and prefers_untainted(pod, target_node, sibling_node):
            return False
    if pod.anti_affinity or pod.preferred_anti_affinity or pod.spread:
        return True

    # Without rules of its own, the pod goes to the emptier node, with a bonus for being away from its replicas.
    # kube-scheduler does not know measured memory use, hence ``unrequested_capacity_of`` and ``own_requests``.
    if target_node is not None:
        target_allocatable = target_node.allocatable
        target_free = unrequested_capacity_of(cluster, target_node)
    else:
        instance_type = _launched_instance_type(cluster, placement, replacement)
        if instance_type is None:
            return False
        target_allocatable = instance_type.allocatable
        target_free = instance_type.allocatable
    sibling_free = unrequested_capacity_of(cluster, sibling_node)
    sibling_score = _free_fraction(sibling_free - pod.own_requests, sibling_node.allocatable)
    target_score = _free_fraction(target_free - pod.own_requests, target_allocatable)
    return target_score + _SPREAD_SCORE_MARGIN >= sibling_score


def _launched_instance_type(
    cluster: ClusterState, placement: Placement, replacement: Replacement
) -> InstanceType | None:
    """Return the expected instance type of the launch that the placement refers to, or None if that is unknown."""
    for launch in replacement.result.launches:
        if launch.id == placement.launch:
            return cluster.find_instance_type(launch.draft.node_class, launch.instance_type)
    return None


def _free_fraction(free: Resources, allocatable: Resources) -> float:
    """Return the mean of the free fractions of CPU and memory, by which kube-scheduler scores a node."""
    cpu_fraction = free.cpu_milli / max(allocatable.cpu_milli, 1)
    memory_fraction = free.memory_bytes / max(allocatable.memory_bytes, 1)
    return (cpu_fraction + memory_fraction) / 2


def _serving_pods(cluster: ClusterState, candidates: Iterable[Candidate]) -> list[Pod]:
    pods = []
    for candidate in candidates:
        pods += [pod for pod in candidate.pods if is_serving(cluster, pod)]
    return pods


def _serving_pods_by_workload(cluster: ClusterState, candidates: Iterable[Candidate]) -> Iterator[list[Pod]]:
    """Yield the serving pods of each workload on these nodes. Nodes of pools that allow downtime are left out."""
    pods_by_workload: dict[str, list[Pod]] = {}
    for candidate in candidates:
        if candidate.pool.allows_downtime:
            continue
        for pod in candidate.pods:
            if is_serving(cluster, pod):
                pods_by_workload.setdefault(workload_of(cluster, pod.owner_uid), []).append(pod)
    yield from pods_by_workload.values()


def _nodes_of_workload(cluster: ClusterState, owner_uid: str) -> dict[str, Node]:
    """Return the nodes on which the workload has a ready pod, by name."""
    all_nodes = cluster.once(nodes_by_name)
    workload_nodes: dict[str, Node] = {}
    for pod in replicas_of(cluster, owner_uid).pods:
        if pod.ready and is_active(pod):
            node = all_nodes.get(pod.node_name)
            if node is not None:
                workload_nodes[node.name] = node
    return workload_nodes
