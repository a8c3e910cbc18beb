"""Estimates how much money each NodePool wastes on nodes whose consolidation is blocked.

A single pod, such as a database without a second replica, can keep a large, nearly empty node running for months. The
consolidation search skips blocked nodes, so this module makes its own rough estimate from the pods' requests: what
would be saved by removing those nodes, or by giving them a cheaper instance type? ``warnings.pool_waste`` reports it.

Each pool has a ``BlockedSavings`` record in the process's state, with two averages. The one over several days decides
whether to warn, because a daily peak may use the nodes well for some hours, and must neither hide the waste nor end its
warning. That average lags, so the figure that users see is the average of the last day.

``plan_assembly`` keeps the records for the next cycle. A record goes through these states:

1. No waste: ``nodes`` is empty. Each measurement starts a new record.
2. Large: a measurement has reached ``_WARNING_THRESHOLD``. ``nodes`` is filled in, and the averages build up.
3. Reported (``is_reported``): the long average, ``per_hour``, is large too, and covers ``BLOCKED_TOO_LONG``.

From 2 and 3, the record starts anew once ``_is_over``.

All amounts are in nano-dollars per hour.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.disruption.methods.underutilization import UnderutilizationMethod
from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate, as_candidate
from agent.core.disruption_blockers.node_blockers import find_blockers
from agent.core.disruption_blockers.nodepool_budgets import is_always_forbidden
from agent.core.disruption_blockers.rules.target_node_rules import keeps_replicas_apart
from agent.core.disruption_blockers.unmovable_pods import pinned_host
from agent.core.draining.delay_warnings import BLOCKED_TOO_LONG, may_never_finish
from agent.core.draining.hand_over_obstacles import can_run_twice
from agent.core.draining.single_replica_blockers import is_only_replica
from agent.core.provisioning.types_by_price import affinity_allows_type, types_by_price
from agent.core.scheduling.node_affinity import node_affinity
from agent.core.scheduling.node_fit import free_capacity_of, labels_as_requirements
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.observations import BlockedSavings
from agent.model.kubernetes import Node, NodeClaim, NodePool, Pod
from agent.model.names import PoolName
from agent.model.resources import Resources
from agent.model.times import HOURS_PER_MONTH

_WARNING_THRESHOLD: Final = 50 * 10**9 // HOURS_PER_MONTH
"""$50 a month."""
_MAX_UTILIZATION_TO_SHRINK: Final = 0.5
"""A node with a larger share requested is not oversized. It may still be removable, if its pods fit elsewhere."""
_MIN_NODES_PER_POOL: Final = 2
"""Consolidation keeps replicas on two nodes, so a pool's last two can only shrink."""
_LONGEST_DAILY_PEAK: Final = timedelta(hours=20)
"""The waste is over once it has been below the threshold for this long."""
_MEASURE_EVERY: Final = timedelta(minutes=5)
_LONG_AVERAGE_PERIOD: Final = timedelta(days=3)
_DAY: Final = timedelta(days=1)
_BATCH_SIZE: Final = 25
"""A larger pool is estimated in batches of this many nodes, so that the time grows only linearly with its size."""


def waste_by_pool(cluster: ClusterState) -> dict[PoolName, BlockedSavings]:
    """Return ``InProcessState.blocked_savings``, with each record measured again if it is ``_MEASURE_EVERY`` old."""
    records: dict[PoolName, BlockedSavings] = {}
    for pool in cluster.snapshot.pools:
        if not _allows_consolidation(pool):
            continue
        record = cluster.snapshot.in_process_state.blocked_savings.get(pool.name)
        if record is None or cluster.snapshot.now - record.measured_at >= _MEASURE_EVERY:
            record = _updated_record(cluster, pool, record)
        records[pool.name] = record
    return records


def find_wasteful_nodes(cluster: ClusterState, waste: BlockedSavings) -> list[tuple[Candidate, DisruptionBlocker]]:
    """Return the record's nodes that still exist and are still blocked, each with its blocker, the worst first."""
    claims = [claim for name in waste.nodes if (claim := cluster.claim_of(name))]
    blocked_nodes: list[tuple[Candidate, DisruptionBlocker]] = []
    for candidate in running_candidates(cluster, claims):
        if (blocker := _indefinite_blocker(cluster, candidate)) is not None:
            blocked_nodes.append((candidate, blocker))
    return blocked_nodes


def reported_waste_per_hour(nodes: Iterable[Candidate], waste: BlockedSavings) -> int:
    """Return the pool's average waste of the last day, but at most the price of these nodes: others may be gone."""
    return min(_last_day_average(waste), sum(candidate.price for candidate in nodes))


def _last_day_average(waste: BlockedSavings) -> int:
    """Return the average of the amounts in ``waste.last_day``, each weighted by how long it lasted."""
    day_start = waste.measured_at - _DAY
    boundaries = [max(start, day_start) for start, _ in waste.last_day]
    boundaries.append(waste.measured_at)
    span = boundaries[-1] - boundaries[0]
    if not span:
        return waste.per_hour  # a new record has no history yet
    amounts = [amount for _, amount in waste.last_day]
    weights = [(end - start) / span for start, end in pairwise(boundaries)]
    return round(sum(amount * weight for amount, weight in zip(amounts, weights, strict=True)))


def running_candidates(cluster: ClusterState, claims: Iterable[NodeClaim]) -> Iterator[Candidate]:
    """Yield the NodeClaims' nodes as candidates, except those that are not initialized or are being disrupted."""
    for claim in claims:
        node = cluster.node_of(claim)
        pool = cluster.pool_of(claim)
        if node is not None and pool is not None and not claim.is_being_removed and claim.is_true("Initialized"):
            yield as_candidate(cluster, claim, node, pool)


def _allows_consolidation(pool: NodePool) -> bool:
    """Return False if the pool's consolidateAfter or one of its budgets forbids consolidation at all times."""
    return pool.consolidate_after_seconds is not None and not is_always_forbidden(pool, UnderutilizationMethod.reason)


def _updated_record(cluster: ClusterState, pool: NodePool, previous: BlockedSavings | None) -> BlockedSavings:
    """Return the pool's record with its present waste added. ``previous`` is None after the daemon's start."""
    now = cluster.snapshot.now
    pool_claims = (claim for claim in cluster.snapshot.claims if claim.pool == pool.name)
    nodes = list(running_candidates(cluster, pool_claims))
    waste_by_node = _estimate_in_batches(cluster, [candidate for candidate in nodes if candidate.pods])
    current = sum(waste_by_node.values())

    if previous is None:
        # The oldest pod's start stands in for the lost history, so that a restart ends no warning.
        since = _oldest_pod_start(waste_by_node, now)
        record = BlockedSavings(now, since, per_hour=current, large_at=now, last_day=((since, current),))
    elif _is_over(cluster, previous) and not (previous.is_reported and current >= _WARNING_THRESHOLD):
        # Start anew, unless a reported waste is still large: its warning then continues with the present nodes.
        record = BlockedSavings(now, since=now, per_hour=current, large_at=now)
    else:
        record = _with_updated_averages(previous, current, now)

    # A warning outlasts a somewhat smaller waste, so that it does not flap at the threshold.
    threshold = _WARNING_THRESHOLD // 2 if record.is_reported else _WARNING_THRESHOLD
    if current >= threshold:
        record = _with_large_waste(cluster, record, waste_by_node, current)
    if any(_is_filled_by_jobs(candidate) for candidate in nodes if candidate.node.name in record.nodes):
        record = replace(record, is_from_jobs=True)
    return record


def _with_large_waste(
    cluster: ClusterState, record: BlockedSavings, waste_by_node: Mapping[Candidate, int], current: int
) -> BlockedSavings:
    """Return the record with the wasteful nodes listed. It is reported once its average has long been large too."""
    now = cluster.snapshot.now
    worst_first: list[str] = [c.node.name for c in sorted(waste_by_node, key=lambda c: -waste_by_node[c])]
    if current < record.per_hour:
        # The morning's load fills the nodes one by one. They stay listed, because they will be idle again at night.
        worst_first += [name for name in record.nodes if cluster.claim_of(name)]
    is_due = record.per_hour >= _WARNING_THRESHOLD and now - record.since >= BLOCKED_TOO_LONG
    return replace(
        record, large_at=now, nodes=tuple(dict.fromkeys(worst_first)), is_reported=record.is_reported or is_due
    )


def _with_updated_averages(previous: BlockedSavings, current: int, now: datetime) -> BlockedSavings:
    """Return the record with the ``current`` waste added, which counts for the time since the last measurement."""
    # A moving average: 5 minutes weigh 1/12 in a record that is an hour old, and 1/864 from its third day's end on.
    period = min(now - previous.since, _LONG_AVERAGE_PERIOD)
    weight = min((now - previous.measured_at) / period, 1.0)
    long_average = round(previous.per_hour * (1 - weight) + current * weight)

    history = list(previous.last_day)
    amounts = [amount for _, amount in history]
    if not amounts or amounts[-1] != current:
        history.append((previous.measured_at, current))
    # An entry ends where the next one starts. Drop those that ended more than a day ago.
    last_day = [entry for entry, (ended_at, _) in pairwise(history) if ended_at > now - _DAY]
    last_day.append(history[-1])
    return replace(previous, measured_at=now, per_hour=long_average, last_day=tuple(last_day))


def _is_over(cluster: ClusterState, waste: BlockedSavings) -> bool:
    """Return whether there was no waste, it has long been small, or no reported node is blocked any more."""
    if not waste.nodes or cluster.snapshot.now - waste.large_at >= _LONGEST_DAILY_PEAK:
        return True
    return waste.is_reported and not find_wasteful_nodes(cluster, waste)


def _oldest_pod_start(nodes: Iterable[Candidate], now: datetime) -> datetime:
    oldest = now
    for candidate in nodes:
        for pod in candidate.pods:
            oldest = min(oldest, pod.started_at or now)
    return oldest


def _is_filled_by_jobs(candidate: Candidate) -> bool:
    """Return whether run-to-completion pods request more than a quarter of one of the node's resources."""
    job_requests = Resources.total(pod.requests for pod in candidate.pods if pod.restart_policy != "Always")
    quadrupled = Resources.total([job_requests] * 4)
    return not quadrupled.fits_in(candidate.node.allocatable)


class _Load(NamedTuple):
    """A node's pods and its free capacity, after the imagined consolidations so far."""

    pods: tuple[Pod, ...]
    free: Resources


def _estimate_in_batches(cluster: ClusterState, nodes: Sequence[Candidate]) -> dict[Candidate, int]:
    batch_count = math.ceil(len(nodes) / _BATCH_SIZE)
    waste_by_node: dict[Candidate, int] = {}
    for batch in range(batch_count):
        waste_by_node |= _estimate(cluster, nodes[batch::batch_count])
    return waste_by_node


def _estimate(cluster: ClusterState, nodes: Sequence[Candidate]) -> dict[Candidate, int]:
    """Return what each blocked node wastes: its price if its pods fit on the others, else what a cheaper type saves."""
    blocked = [c for c in nodes if _indefinite_blocker(cluster, c) is not None]
    # If either of two nodes could be removed, the warning should name the one that an edit unblocks without downtime,
    # and not that of a database.
    blocked.sort(key=lambda c: (_needs_downtime(cluster, c), -c.price, _utilization(cluster, c.node)))
    # Pods move first to the nodes that are the last to be removed. `_loads_after_removal` tries `loads` in this order.
    targets = [c for c in nodes if c not in blocked] + blocked[::-1]
    loads = {c: _Load(c.pods, free_capacity_of(cluster, c.node)) for c in targets}

    waste_by_node: dict[Candidate, int] = {}
    for candidate in blocked:
        if len(loads) <= _MIN_NODES_PER_POOL:
            break
        remaining_loads = _loads_after_removal(cluster, candidate, loads)
        if remaining_loads is not None:
            waste_by_node[candidate] = candidate.price
            loads = remaining_loads

    for candidate in blocked:
        if candidate not in loads:
            continue  # counted as removed
        requested = candidate.node.allocatable - loads[candidate].free
        if _largest_share(requested, candidate.node) <= _MAX_UTILIZATION_TO_SHRINK:
            saving = candidate.price - _cheapest_sufficient_price(cluster, candidate, requested)
            if saving > 0:
                waste_by_node[candidate] = saving
    return waste_by_node


def _indefinite_blocker(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Return what blocks the node's consolidation until a user acts. None if nothing does, or the user intends it."""
    if not UnderutilizationMethod().why_disrupt(cluster, candidate):
        return None
    for blocker in find_blockers(cluster, candidate, UnderutilizationMethod.reason):
        if blocker.kind is BlockerKind.ANNOTATION:
            return None
        is_finite_job = blocker.kind is BlockerKind.WORK and not may_never_finish(
            candidate.pods_to_wait_for, cluster.snapshot.now
        )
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
    if pod.node_selector or pod.affinity_terms:
        labels = dict(new.meta.labels)
        if hostname := pinned_host(cluster, pod):
            # The warning advises unpinning such a pod, so only its other selectors count.
            labels[names.HOSTNAME] = hostname
        node_labels = cluster.once(labels_as_requirements, tuple(labels.items()))
        if all(node_labels.incompatible_key(term) for term in node_affinity(pod)):
            return False
    # `pod.claims` are PersistentVolumeClaims, whose volumes are assumed to be zonal.
    if pod.claims and old.meta.labels.get(names.ZONE) != new.meta.labels.get(names.ZONE):
        return False
    return not keeps_replicas_apart(pod) or all(other.owner_uid != pod.owner_uid for other in pods_on_new)


def _cheapest_sufficient_price(cluster: ClusterState, candidate: Candidate, requested: Resources) -> int:
    """Return the price of the pool's cheapest type that holds these requests and suits the pods, at most the node's."""
    capacity_type = candidate.claim.meta.labels.get(names.CAPACITY_TYPE, "on-demand")
    affinities = [node_affinity(pod) for pod in candidate.pods if pod.node_selector or pod.affinity_terms]
    for price, instance_type in cluster.once(types_by_price, candidate.pool.name, capacity_type):
        if price >= candidate.price or not requested.fits_in(instance_type.allocatable):
            continue
        if all(affinity_allows_type(terms, instance_type) for terms in affinities):
            return price
    return candidate.price
