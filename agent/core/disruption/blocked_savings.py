"""Tracks over days how much each NodePool wastes on blocked nodes, and decides when that deserves a warning.

``waste_estimate`` measures the present waste, and ``warnings.pool_waste`` words the warning.

Each pool has a ``BlockedSavings`` record in the process's state, with two averages. The one over several days decides
whether to warn, because a daily peak may use the nodes well for some hours, and must neither hide the waste nor end its
warning. That average lags, so the figure that users see is the average of the last day.

``plan_assembly`` keeps the records for the next cycle. All amounts are in nano-dollars per hour.
"""

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from enum import Enum, auto
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from agent.core.disruption.methods.underutilization import UnderutilizationMethod
from agent.core.disruption.waste_estimate import estimate_waste, indefinite_blocker
from agent.core.disruption_blockers.blocker import DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate, as_candidate
from agent.core.disruption_blockers.nodepool_budgets import is_always_forbidden
from agent.core.draining.delay_warnings import BLOCKED_TOO_LONG
from agent.core.state.cluster import ClusterState
from agent.model.inputs.observations import BlockedSavings, WasteSample
from agent.model.kubernetes import NodeClaim, NodePool
from agent.model.names import PoolName
from agent.model.resources import Resources
from agent.model.times import HOURS_PER_MONTH

_WARNING_THRESHOLD: Final = 50 * 10**9 // HOURS_PER_MONTH
"""$50 a month."""
_KEEP_THRESHOLD: Final = _WARNING_THRESHOLD // 2
"""A warning outlasts a somewhat smaller waste, so that it does not flap at ``_WARNING_THRESHOLD``."""
_LONGEST_DAILY_PEAK: Final = timedelta(hours=20)
"""The waste is over once it has not been large for this long."""
_MEASURE_EVERY: Final = timedelta(minutes=5)
_LONG_AVERAGE_PERIOD: Final = timedelta(days=3)
_DAY: Final = timedelta(days=1)


class _State(Enum):
    """The stages that a record goes through, until ``_has_ended`` replaces it with a new one."""

    SMALL = auto()
    """No measurement has been large yet, so the record lists no ``nodes``."""
    LARGE = auto()
    """A measurement has reached ``_WARNING_THRESHOLD``, most recently at ``large_at``. There is no warning yet."""
    REPORTED = auto()
    """The long average has reached it too, in a record at least ``BLOCKED_TOO_LONG`` old. The user is warned."""


def _state_of(record: BlockedSavings) -> _State:
    if record.is_reported:
        return _State.REPORTED
    return _State.LARGE if record.nodes else _State.SMALL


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


def find_wasteful_nodes(cluster: ClusterState, record: BlockedSavings) -> list[tuple[Candidate, DisruptionBlocker]]:
    """Return the record's nodes that still exist and are still blocked, each with its blocker, the worst first."""
    claims = []
    for name in record.nodes:
        if claim := cluster.claim_of(name):
            claims.append(claim)
    blocked_nodes: list[tuple[Candidate, DisruptionBlocker]] = []
    for candidate in running_candidates(cluster, claims):
        if (blocker := indefinite_blocker(cluster, candidate)) is not None:
            blocked_nodes.append((candidate, blocker))
    return blocked_nodes


def reported_waste_per_hour(nodes: Iterable[Candidate], record: BlockedSavings) -> int:
    """Return the pool's average waste of the last day, but at most the price of these nodes: others may be gone."""
    return min(_last_day_average(record), sum(candidate.price for candidate in nodes))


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
    waste_by_node = estimate_waste(cluster, [candidate for candidate in nodes if candidate.pods])
    waste_per_hour = sum(waste_by_node.values())

    if previous is None:
        record = _record_after_restart(waste_by_node, waste_per_hour, now)
    elif _has_ended(cluster, previous, waste_per_hour):
        record = _new_record(waste_per_hour, now)
    else:
        record = _with_updated_averages(previous, waste_per_hour, now)

    if _is_large(record, waste_per_hour):
        record = _with_large_waste(cluster, record, waste_by_node, waste_per_hour)
    # Jobs come and go, so this stays set. It makes the warning advise a separate NodePool for them.
    has_jobs = any(_is_filled_by_jobs(candidate) for candidate in nodes if candidate.node.name in record.nodes)
    return replace(record, is_from_jobs=record.is_from_jobs or has_jobs)


def _new_record(waste_per_hour: int, now: datetime) -> BlockedSavings:
    return BlockedSavings(measured_at=now, since=now, long_average=waste_per_hour, large_at=now)


def _has_ended(cluster: ClusterState, record: BlockedSavings, waste_per_hour: int) -> bool:
    """Return whether the record's history no longer applies, given the present waste."""
    has_long_been_small = cluster.snapshot.now - record.large_at >= _LONGEST_DAILY_PEAK
    match _state_of(record):
        case _State.SMALL:
            return True  # the averages begin with the first large measurement
        case _State.LARGE:
            return has_long_been_small
        case _State.REPORTED:
            # A waste that deserves a warning by itself continues this one, whichever nodes cause it now. A smaller
            # one does so only while some of the listed nodes are still blocked.
            if waste_per_hour >= _WARNING_THRESHOLD:
                return False
            return has_long_been_small or not find_wasteful_nodes(cluster, record)


def _is_large(record: BlockedSavings, waste_per_hour: int) -> bool:
    return waste_per_hour >= (_KEEP_THRESHOLD if _state_of(record) is _State.REPORTED else _WARNING_THRESHOLD)


def _with_large_waste(
    cluster: ClusterState, record: BlockedSavings, waste_by_node: Mapping[Candidate, int], waste_per_hour: int
) -> BlockedSavings:
    """Return the record with the wasteful nodes listed. It is reported once its average has long been large too."""
    now = cluster.snapshot.now
    worst_first: list[str] = [c.node.name for c in sorted(waste_by_node, key=lambda c: -waste_by_node[c])]
    if waste_per_hour < record.long_average:
        # The morning's load fills the nodes one by one. They stay listed, because they will be idle again at night.
        worst_first += [name for name in record.nodes if cluster.claim_of(name)]
    is_due = record.long_average >= _WARNING_THRESHOLD and now - record.since >= BLOCKED_TOO_LONG
    return replace(
        record, large_at=now, nodes=tuple(dict.fromkeys(worst_first)), is_reported=record.is_reported or is_due
    )


def _record_after_restart(wasteful_nodes: Iterable[Candidate], waste_per_hour: int, now: datetime) -> BlockedSavings:
    """Return a record in which the waste has lasted since the oldest pod started, so that a restart ends no warning."""
    since = now
    for candidate in wasteful_nodes:
        for pod in candidate.pods:
            since = min(since, pod.started_at or now)
    return replace(_new_record(waste_per_hour, now), since=since, last_day=(WasteSample(since, waste_per_hour),))


def _is_filled_by_jobs(candidate: Candidate) -> bool:
    """Return whether run-to-completion pods request more than a quarter of one of the node's resources."""
    job_requests = Resources.total(pod.requests for pod in candidate.pods if pod.restart_policy != "Always")
    quadrupled = Resources.total([job_requests] * 4)
    return not quadrupled.fits_in(candidate.node.allocatable)


# The two averages


def _with_updated_averages(previous: BlockedSavings, waste_per_hour: int, now: datetime) -> BlockedSavings:
    """Return the record with the present waste added, which counts for the time since the last measurement.

    That was at least ``_MEASURE_EVERY`` ago, so ``now`` is after ``previous.since``, and ``period`` is not zero.
    """
    # A moving average: 5 minutes weigh 1/12 in a record that is an hour old, and 1/864 from its third day's end on.
    period = min(now - previous.since, _LONG_AVERAGE_PERIOD)
    weight = min((now - previous.measured_at) / period, 1.0)
    long_average = round(previous.long_average * (1 - weight) + waste_per_hour * weight)

    history = list(previous.last_day)
    if not history or history[-1].per_hour != waste_per_hour:
        history.append(WasteSample(previous.measured_at, waste_per_hour))
    # A sample ends where the next one starts. Drop those that ended more than a day ago.
    last_day = [sample for sample, following in pairwise(history) if following.since > now - _DAY]
    last_day.append(history[-1])
    return replace(previous, measured_at=now, long_average=long_average, last_day=tuple(last_day))


def _last_day_average(record: BlockedSavings) -> int:
    """Return the average of the amounts in ``record.last_day``, each weighted by how long it lasted."""
    day_start = record.measured_at - _DAY
    boundaries = [max(sample.since, day_start) for sample in record.last_day]
    boundaries.append(record.measured_at)
    span = boundaries[-1] - boundaries[0]
    if not span:
        return record.long_average  # a new record has no history yet
    amounts = [sample.per_hour for sample in record.last_day]
    weights = [(end - start) / span for start, end in pairwise(boundaries)]
    return round(sum(amount * weight for amount, weight in zip(amounts, weights, strict=True)))
