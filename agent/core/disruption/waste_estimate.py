"""Estimates how much money is wasted at present on nodes whose consolidation is blocked.

A single pod, such as a database without a second replica, can keep a large, nearly empty node running for months. The
consolidation search skips blocked nodes, so this module makes its own rough estimate from the pods' requests: what
would be saved by removing those nodes, or by giving them a cheaper instance type?

A ``Candidate`` is a node with its NodeClaim, pool, price and pods. All amounts are in nano-dollars per hour.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from agent.core.disruption.methods.underutilization import UnderutilizationMethod
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.node_blockers import find_blockers
from agent.core.disruption_blockers.rules.target_node_rules import keeps_replicas_apart
from agent.core.disruption_blockers.unmovable_pods import pinned_host
from agent.core.draining.hand_over_obstacles import can_run_twice
from agent.core.draining.single_replica_blockers import is_only_replica
from agent.core.provisioning.types_by_price import affinity_allows_type, types_by_price
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.node_fit import free_capacity_of, labels_as_requirements
from agent.core.scheduling.unrepeatable_work import may_never_finish
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, Pod
from agent.model.resources import Resources

_MAX_UTILIZATION_TO_SHRINK: Final = 0.5
"""A node with a larger share requested is not oversized. It may still be removable, if its pods fit elsewhere."""
_MIN_NODES_PER_POOL: Final = 2
"""Consolidation keeps replicas on two nodes, so a pool's last two can only shrink."""
_BATCH_SIZE: Final = 25
"""A larger pool is estimated in batches of this many nodes, so that the time grows only linearly with its size.

Each batch is treated like a pool of its own, and so keeps ``_MIN_NODES_PER_POOL`` nodes.
"""


class _Load(NamedTuple):
    """A node's pods and its free capacity, after the imagined consolidations so far."""

    pods: tuple[Pod, ...]
    free: Resources


def estimate_waste(cluster: ClusterState, nodes: Sequence[Candidate]) -> dict[Candidate, int]:
    """Return the waste of each blocked node that has any. ``nodes`` are those of one pool."""
    batch_count = math.ceil(len(nodes) / _BATCH_SIZE)
    waste_by_node: dict[Candidate, int] = {}
    for batch in range(batch_count):
        waste_by_node |= _estimate(cluster, nodes[batch::batch_count])
    return waste_by_node


def _estimate(cluster: ClusterState, nodes: Sequence[Candidate]) -> dict[Candidate, int]:
    """Return what each blocked node wastes: its price if its pods fit on the others, else what a cheaper type saves."""
    blocked = [candidate for candidate in nodes if indefinite_blocker(cluster, candidate) is not None]
    # If either of two nodes could be removed, the warning should name the one that an edit unblocks without downtime,
    # and not that of a database.
    blocked.sort(key=lambda c: (_needs_downtime(cluster, c), -c.price, _utilization(cluster, c.node)))
    # Pods move first to the nodes that are the last to be removed. `_loads_after_removal` tries `loads` in this order.
    targets = [candidate for candidate in nodes if candidate not in blocked] + blocked[::-1]
    loads = {target: _Load(target.pods, free_capacity_of(cluster, target.node)) for target in targets}

    waste_by_node: dict[Candidate, int] = {}
    for candidate in blocked:
        if len(loads) <= _MIN_NODES_PER_POOL:
            break
        remaining_loads = _loads_after_removal(cluster, candidate, loads)
        if remaining_loads is not None:
            waste_by_node[candidate] = candidate.price
            loads = remaining_loads

    blocked_and_kept = [candidate for candidate in blocked if candidate in loads]
    for candidate in blocked_and_kept:
        if saving := _saving_by_shrinking(cluster, candidate, loads[candidate]):
            waste_by_node[candidate] = saving
    return waste_by_node


def indefinite_blocker(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Return what blocks the node's consolidation until a user acts. None if nothing does, or the user intends it.

    The first blocker that is an annotation or does not end by itself decides, in the order of ``find_blockers``.
    """
    if not UnderutilizationMethod().why_disrupt(cluster, candidate):
        return None
    now = cluster.snapshot.now
    for blocker in find_blockers(cluster, candidate, UnderutilizationMethod.reason):
        if blocker.kind is BlockerKind.ANNOTATION:
            return None
        is_finite_job = blocker.kind is BlockerKind.WORK and not may_never_finish(candidate.pods_to_wait_for, now)
        if not blocker.is_temporary and not is_finite_job:
            return blocker
    return None


def _needs_downtime(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether the node has a single replica whose replacement pod cannot start before it stops."""
    return any(not can_run_twice(cluster, pod) and is_only_replica(cluster, pod) for pod in candidate.pods)


def _utilization(cluster: ClusterState, node: Node) -> float:
    """Return the requested share of the node's fullest resource, from 0 to 1."""
    return _largest_share(node.allocatable - free_capacity_of(cluster, node), node)


def _largest_share(requested: Resources, node: Node) -> float:
    return max((requested.amount(name) / amount for name, amount in node.allocatable.items() if amount), default=1.0)


def _loads_after_removal(
    cluster: ClusterState, removed: Candidate, loads: Mapping[Candidate, _Load]
) -> dict[Candidate, _Load] | None:
    """Return the loads of the other nodes once they have taken this node's pods, or None if a pod fits nowhere."""
    remaining = {candidate: load for candidate, load in loads.items() if candidate is not removed}
    largest_first = sorted(loads[removed].pods, key=lambda pod: -_largest_share(pod.requests, removed.node))
    for pod in largest_first:
        for target, load in remaining.items():
            if pod.requests.fits_in(load.free) and _may_move(cluster, pod, removed.node, target.node, load.pods):
                remaining[target] = _Load((*load.pods, pod), load.free - pod.requests)
                break
        else:
            return None
    return remaining


def _may_move(cluster: ClusterState, pod: Pod, old: Node, new: Node, pods_on_new: Iterable[Pod]) -> bool:
    """Return whether the new node roughly suits the pod's selectors, its volume's zone and its anti-affinity."""
    if (pod.node_selector or pod.affinity_terms) and not _meets_node_affinity(cluster, pod, new):
        return False
    # `pod.claims` are PersistentVolumeClaims, whose volumes are assumed to be zonal.
    if pod.claims and old.meta.labels.get(names.ZONE) != new.meta.labels.get(names.ZONE):
        return False
    return not keeps_replicas_apart(pod) or all(other.owner_uid != pod.owner_uid for other in pods_on_new)


def _meets_node_affinity(cluster: ClusterState, pod: Pod, node: Node) -> bool:
    labels = dict(node.meta.labels)
    if hostname := pinned_host(cluster, pod):
        labels[names.HOSTNAME] = hostname  # the warning advises unpinning the pod, so only its other selectors count
    node_labels = cluster.once(labels_as_requirements, tuple(labels.items()))
    return any(not node_labels.incompatible_key(term) for term in node_affinity(pod))


def _saving_by_shrinking(cluster: ClusterState, candidate: Candidate, load: _Load) -> int:
    """Return what the pool's cheapest suitable type would save. It is 0 if the node is not oversized for the load."""
    requested = candidate.node.allocatable - load.free
    if _largest_share(requested, candidate.node) > _MAX_UTILIZATION_TO_SHRINK:
        return 0
    capacity_type = candidate.claim.meta.labels.get(names.CAPACITY_TYPE, "on-demand")
    affinities = [node_affinity(pod) for pod in candidate.pods if pod.node_selector or pod.affinity_terms]
    for price, instance_type in cluster.once(types_by_price, candidate.pool.name, capacity_type):
        if price >= candidate.price or not requested.fits_in(instance_type.allocatable):
            continue
        if all(affinity_allows_type(terms, instance_type) for terms in affinities):
            return candidate.price - price
    return 0
