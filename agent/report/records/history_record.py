"""Writes history.jsonl: what the cluster cost, which nodes were launched and removed, and what happened to pods.

Kubernetes forgets deleted nodes and pods, but users ask about them later, with `joinery cost --since` and
`joinery explain`. So the daemon appends a line whenever something changes, and also at regular intervals. A long gap
between two lines therefore means that this host's daemon was down or could not write.

``HistoryRecorder`` also keeps in memory what the status page shows: the last day's lines, and hourly totals of the last
weeks. After a restart, it rebuilds these from the file. Every few seconds, ``Reporter.record_costs`` calls ``flush``,
``wait_counter.update`` and ``is_update_due``, and then ``update`` if that is due.

Terms:

* An *entry* is a ``HistoryLine`` in memory. The stored action "bought" means launched.
* A *fixed* node is one that Joinery did not launch.
* The *baseline* is the cost of the fixed nodes before Joinery's first launch. Savings are measured against it.
* *Headroom* is spare capacity that is kept ready for future pods. In a plan, *placeholder* pods stand for it.
* A *cause* is the workload or headroom that a node's price is charged to, such as ``Deployment shop/cart``.
* A *builder* is an instance that prepares an AMI. It has no NodeClaim, and never becomes a node.
"""

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from agent.core.state.node_disruptions import NodeDisruption
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.pod_changes import EVICTED, PodChange, ReplicaShortage, WorkloadWait, pods_evicted_by_cli
from agent.model.pod_wait_times import PodWaitStats
from agent.report.records.cost_baseline import CostBaseline, choose_baseline
from agent.report.records.cost_causes import CostCauses
from agent.report.records.daily_costs import HourlyTotals, TotalsByHour, with_cost_added
from agent.report.records.jsonl_file import MAX_LINE_GAP, REPEAT_LINE_AFTER, JsonlFile, iter_decoded_lines
from agent.report.records.pod_wait_times import WaitCounter
from agent.report.records.running_nodes import RunningNodes
from agent.report.status_document import (
    NodeChange,
    PoolCost,
    SavingsSinceBaseline,
    StatusDocument,
)
from agent.report.status_problems import problems_needing_attention
from agent.settings import Settings

if TYPE_CHECKING:  # reading the record must not import the Kubernetes client
    from agent.report.records.log_and_events import CycleLogger

HISTORY_FILE_NAME: Final = "history.jsonl"
"""The file's name. It is in the same directory as the record of `joinery run --dry-run`."""
MAX_FILE_BYTES: Final = 16 << 20
"""The size at which the file is rotated: 16 MiB."""
DAY: Final = timedelta(days=1)

_CHECK_INTERVAL: Final = timedelta(minutes=1)
"""How often prices and problems are compared with the last line, if no node has changed."""
_MAX_PROBLEM_TITLES: Final = 5
"""The most problems that one line lists."""
_MAX_UNWRITTEN_ENTRIES: Final = 1000
"""The most entries that are kept in memory while the disk is full."""
_BURST_LINES: Final = 30
"""Pod changes are written at once, unless this many lines in a row averaged more than one per ``_CHECK_INTERVAL``."""


def history_path(settings: Settings) -> Path:
    """Return the path of the history file."""
    return Path(settings.observe_record).with_name(HISTORY_FILE_NAME)


class HistoryLine(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """One line of the history. Old files must stay readable, so new fields need a default.

    The field names are the stored keys. ``object_history._Line`` decodes some of them too, and must agree.

    It has the hourly costs that apply from the time ``at``. It also lists the nodes that were launched or removed since
    the previous line.
    """

    at: datetime
    shares: tuple[PoolCost, ...] = ()
    """The node count and hourly cost of each pool and capacity type. Fixed nodes have an empty pool name."""
    namespaces: dict[str, float] = {}
    """The hourly cost of each namespace's pods."""
    spot_saves_per_hour: float = 0
    changes: tuple[NodeChange, ...] = ()
    """The nodes that were launched or removed since the previous line."""
    troubles: tuple[str, ...] = ()
    """The titles of the most important problems that need the user's attention."""
    unpriced_nodes: int = 0
    """The number of nodes that the costs leave out, because their price is not known."""
    down_since: datetime | None = None
    """When the previous process wrote its last line. None except in the first line after a restart."""
    waits: PodWaitStats | None = None
    """The pods' waits for a node that have ended since the previous line. None in lines of 0.6.0 and earlier."""
    baseline: CostBaseline | None = None
    """Every line repeats the baseline, so that it outlasts the rotation of the file."""
    causes: dict[str, float] | None = None
    """The hourly price of Joinery's nodes, by cause. Small causes are grouped by namespace. None up to 0.12.0."""
    headroom: dict[str, float] = {}
    """The part of the hourly idle cost that is headroom, by the NodePool or CapacityBuffer that requested it."""
    pods: tuple[PodChange, ...] = ()
    """The evictions and other actions on pods since the previous line."""
    shortages: tuple[ReplicaShortage, ...] = ()
    """For how long workloads lacked ready pods because of such actions."""
    waited: tuple[WorkloadWait, ...] = ()
    """The longest of ``waits``, by workload."""
    estimated_nodes: int = 0
    """The number of nodes that are counted at another region's prices. Lines of 0.13.0 lack this field."""
    prices_of: str = ""
    """That other region."""

    @property
    def is_estimate(self) -> bool:
        """Whether some of the prices are those of another region."""
        return bool(self.estimated_nodes)

    @property
    def per_hour(self) -> float:
        """The hourly cost of all nodes, in dollars."""
        return sum(share.price_per_hour for share in self.shares)

    @property
    def is_known(self) -> bool:
        """Whether the cost is meaningful. It is not if no node has a price, as before the daemon has permissions."""
        return bool(self.per_hour) or not any(share.nodes for share in self.shares)


class HistoryRecorder:
    """Records the cluster's costs, its launched and removed nodes, and the actions on its pods.

    One thread updates it while others read it, without a lock. So ``_entries`` and ``hours`` are always replaced, and
    never changed in place.
    """

    def __init__(self, path: Path, max_bytes: int = MAX_FILE_BYTES, *, now: datetime | None = None) -> None:
        """Load the last day's entries, the hourly totals and the running nodes from the file, if it is readable.

        The costs of lines that are dated well after ``now`` are skipped.
        """
        self._file = JsonlFile[HistoryLine](path, "the cost history", max_bytes)
        self._unwritten: deque[HistoryLine] = deque(maxlen=_MAX_UNWRITTEN_ENTRIES)
        self.wait_counter = WaitCounter()
        """The pods' waits for a node that are not in any entry yet."""
        self._fingerprint: frozenset[object] = frozenset()
        """The NodeClaims and nodes as of the last update."""
        self._updated_at: datetime | None = None
        self.running_nodes = RunningNodes()
        self.hours: TotalsByHour = {}
        """Hourly cost totals of the last weeks, up to the last entry."""
        self.baseline: CostBaseline | None = None
        """None until Joinery's first launch, or if the cluster had no fixed nodes."""

        last_day = self._load(path, now)
        self._entries = sorted(last_day, key=lambda entry: entry.at)
        self._down_since = last_day[-1].at if last_day else None
        """When the previous process wrote its last line. None once this process has put that into an entry."""
        self._cli_evictions_until = self._down_since or datetime.min.replace(tzinfo=UTC)
        """The evictions by `joinery replace` up to this time are already recorded."""

    def _load(self, path: Path, now: datetime | None) -> deque[HistoryLine]:
        """Restore the running nodes, hourly totals and baseline, and return the last day's entries in file order."""
        last_day: deque[HistoryLine] = deque()
        with suppress(OSError):
            # Read line by line: the whole file would take many times the memory of what is kept.
            for entry in iter_decoded_lines(path, HistoryLine):
                if entry is None:
                    continue
                self.running_nodes.restore(entry.changes)
                is_in_future = now is not None and entry.at > now + MAX_LINE_GAP
                # As in ``_append``, the time before an entry is counted before that entry can change the baseline.
                if last_day and not is_in_future:
                    self._add_to_hours(last_day[-1], until=entry.at)
                self._update_baseline(entry, last_day)
                if is_in_future:
                    continue
                last_day.append(_without_pods(entry))
                while entry.at - last_day[0].at >= DAY:
                    last_day.popleft()
        return last_day

    @property
    def entries(self) -> tuple[HistoryLine, ...]:
        """The entries of the last day, oldest first."""
        return tuple(self._entries)

    def changes(self) -> tuple[NodeChange, ...]:
        """Return the launches and removals of the last day, newest first."""
        entries = self._entries
        if not entries:
            return ()
        cutoff = entries[-1].at - DAY
        recent_changes = []
        for entry in entries:
            recent_changes += [change for change in entry.changes if change.at > cutoff]
        return tuple(sorted(recent_changes, key=lambda change: change.at, reverse=True))

    def waits(self) -> PodWaitStats:
        """Return the pods' waits for a node during the last day, including those that have not ended."""
        unrecorded = self.wait_counter.ended + self.wait_counter.ongoing
        return sum((entry.waits for entry in self._entries if entry.waits), start=unrecorded)

    def saved(self) -> SavingsSinceBaseline | None:
        """Return the average saving of the recorded weeks, up to the last entry; None until there is a baseline."""
        totals = sum(self.hours.values(), start=HourlyTotals())
        baseline = self.baseline
        if baseline is None or not totals.compared_seconds:
            return None
        return SavingsSinceBaseline(
            per_hour=round(totals.saved * 3600 / totals.compared_seconds, 9),
            seconds=round(totals.compared_seconds),
            fixed_at=baseline.at,
            fixed_per_hour=baseline.per_hour,
            fixed_unpriced_nodes=baseline.unpriced_nodes,
        )

    def write_error(self) -> str:
        """Return why entries cannot be written, or an empty string if they can."""
        return self._file.write_error()

    def flush(self) -> None:
        """Write the buffered entries to the file, stopping at the first that fails."""
        while self._unwritten and self._file.append(self._unwritten[0]):
            self._unwritten.popleft()

    def is_update_due(self, snapshot: Snapshot, *, has_pod_records: bool = False) -> bool:
        """Return whether ``update`` should be called with this snapshot.

        Asking first saves the caller from building a status document in every cycle. ``has_pod_records`` means that
        actions on pods are waiting to be recorded.
        """
        now = snapshot.now
        has_pod_data = has_pod_records or self.wait_counter.ended.waited
        # An equal time means that ``update`` has already seen this snapshot.
        if has_pod_data and not self._is_writing_too_often(now) and now != self._updated_at:
            return True
        is_check_due = self._updated_at is None or abs(now - self._updated_at) >= _CHECK_INTERVAL
        return is_check_due or _fingerprint(snapshot) != self._fingerprint

    def _is_writing_too_often(self, now: datetime) -> bool:
        """Return whether a burst of lines was just written. Endless evictions would otherwise fill the file."""
        recent = self._entries[-_BURST_LINES:]
        return len(recent) == _BURST_LINES and now - recent[0].at < _BURST_LINES * _CHECK_INTERVAL

    def update(self, snapshot: Snapshot, status: StatusDocument, cycle_logger: CycleLogger) -> tuple[NodeChange, ...]:
        """Write an entry if one is due, and return the nodes that were launched or removed since the last call.

        ``status`` is built from the snapshot. ``cycle_logger`` knows the reasons for this process's actions.
        """
        self._fingerprint = _fingerprint(snapshot)
        self._updated_at = snapshot.now
        self._discard_future_entries(snapshot.now)

        causes = CostCauses(snapshot, cycle_logger.headroom)
        node_changes = self.running_nodes.update(snapshot, status, cycle_logger.claim_reasons, causes)
        launch_shares = self.running_nodes.launch_shares_by_claim()
        pod_changes, shortages = cycle_logger.pods.take()
        costs = status.money
        entry = HistoryLine(
            at=snapshot.now,
            shares=costs.shares,
            namespaces=costs.namespaces,
            spot_saves_per_hour=costs.spot_saves_per_hour,
            changes=node_changes,
            troubles=_problem_titles(status),
            unpriced_nodes=costs.unpriced_nodes,
            down_since=self._down_since,
            causes=causes.per_hour(status.nodes, launch_shares),
            headroom=causes.headroom_per_hour(status.nodes),
            pods=(*self._take_cli_evictions(snapshot), *pod_changes),
            shortages=shortages,
            estimated_nodes=costs.estimated_nodes,
            prices_of=costs.prices_of,
        )
        self._down_since = None

        # The node and pod changes were consumed above. They would be lost if an entry that has any were not written.
        if self._should_write(entry):
            self._append(entry)
        return node_changes

    def _should_write(self, entry: HistoryLine) -> bool:
        is_first_of_process = not self._entries or entry.down_since is not None
        if is_first_of_process:
            return True
        previous = self._entries[-1]
        if entry.at - previous.at >= REPEAT_LINE_AFTER:
            return True
        # A saving is an average between two entries, so the entry with a new baseline is followed by another at once.
        if self._is_comparable_to_baseline(entry) and self.saved() is None:
            return True
        if entry.changes or entry.pods or entry.shortages or self.wait_counter.ended.waited:
            return True
        return _significant_state(entry) != _significant_state(previous)

    def _append(self, entry: HistoryLine) -> None:
        """Complete the entry with the waits and the baseline, write it, and add it to what is kept in memory."""
        if self._entries:
            self._add_to_hours(self._entries[-1], until=entry.at)
        self._update_baseline(entry, self._entries)
        entry = msgspec.structs.replace(
            entry, waits=self.wait_counter.take(), waited=self.wait_counter.take_by_workload(), baseline=self.baseline
        )
        self._unwritten.append(entry)
        self.flush()

        entries = sorted([*self._entries, _without_pods(entry)], key=lambda kept: kept.at)
        self._entries = [kept for kept in entries if entry.at - kept.at < DAY]

    def _take_cli_evictions(self, snapshot: Snapshot) -> list[PodChange]:
        """Return the evictions by `joinery replace` that are not recorded yet, and count them as recorded.

        While no daemon leads, that command evicts pods itself, and lists them in an annotation of their node.
        """
        recorded_until = self._cli_evictions_until
        evictions = []
        for node in snapshot.nodes:
            if names.EVICTED_PODS not in node.meta.annotations:
                continue
            pods = tuple(pod for pod in pods_evicted_by_cli(node) if recorded_until < pod.at <= snapshot.now)
            if pods:
                reason = NodeDisruption.of_fixed_worker(node).reason
                evictions.append(PodChange(EVICTED, node.name, reason.code, reason.message, pods=pods))

        eviction_times = []
        for eviction in evictions:
            eviction_times += [pod.at for pod in eviction.pods]
        self._cli_evictions_until = max(eviction_times, default=recorded_until)
        return evictions

    def _update_baseline(self, entry: HistoryLine, last_day: Iterable[HistoryLine]) -> None:
        """Adopt the entry's baseline, or compute one at the first entry that has a node launched by Joinery.

        An entry has a baseline only if it was read from the file. A baseline at another region's prices is replaced
        once exact prices are known. If the history begins after the first launch, the baseline has only the fixed nodes
        that are left.
        """
        self.baseline = entry.baseline or self.baseline
        if self.baseline is None:
            if any(share.node_pool for share in entry.shares):
                # The entry itself is a candidate too, because it may be the first with this region's own prices.
                self.baseline = choose_baseline([*last_day, entry])
            return
        has_exact_prices = entry.is_known and not entry.is_estimate
        if self.baseline.is_estimate and has_exact_prices:
            self.baseline = choose_baseline([entry])

    def _is_comparable_to_baseline(self, entry: HistoryLine) -> bool:
        """Return whether there is a baseline at the prices of the same region as the entry."""
        return self.baseline is not None and self.baseline.is_estimate == entry.is_estimate

    def _add_to_hours(self, entry: HistoryLine, until: datetime) -> None:
        """Add the entry's cost to the hourly totals, for the time between ``entry.at`` and ``until``.

        At most ``MAX_LINE_GAP`` is counted. Time without any price is left out.
        """
        end = min(until, entry.at + MAX_LINE_GAP)
        if end <= entry.at or not entry.is_known:
            return
        saving = None
        if self.baseline is not None and self._is_comparable_to_baseline(entry):
            saving = self.baseline.saves_per_hour(entry.per_hour, entry.unpriced_nodes)
        self.hours = with_cost_added(
            self.hours, entry.at, end, entry.shares, saves_per_hour=saving, lacks_prices=bool(entry.unpriced_nodes)
        )

    def _discard_future_entries(self, now: datetime) -> None:
        """Forget what was recorded while the clock was far ahead. Otherwise no line would be due until that time."""
        latest_plausible = now + MAX_LINE_GAP
        if self._entries and self._entries[-1].at > latest_plausible:
            self._entries = [entry for entry in self._entries if entry.at <= latest_plausible]
            self.hours = {hour: totals for hour, totals in self.hours.items() if hour <= now}
        self._cli_evictions_until = min(self._cli_evictions_until, now)


def _without_pods(entry: HistoryLine) -> HistoryLine:
    """Return the entry without its data on pods, which would fill the daemon's memory. Only the file needs it."""
    return msgspec.structs.replace(entry, pods=(), shortages=(), waited=())


def _fingerprint(snapshot: Snapshot) -> frozenset[object]:
    """Return a value for detecting changes between snapshots.

    It changes when a node, a NodeClaim or a builder appears or disappears. It also changes when a NodeClaim gets its
    instance, or its removal begins.
    """
    claims = [(claim.name, claim.provider_id, claim.is_being_removed) for claim in snapshot.claims]
    builder_ids = [instance.id for instance in snapshot.instances or () if instance.bake and instance.alive]
    node_names = [node.name for node in snapshot.nodes]
    return frozenset([*claims, *builder_ids, *node_names])


def _problem_titles(status: StatusDocument) -> tuple[str, ...]:
    """Return the distinct titles of the most important problems, in alphabetical order."""
    titles = list(dict.fromkeys(problem.title or problem.code for problem in problems_needing_attention(status)))
    return tuple(sorted(titles[:_MAX_PROBLEM_TITLES]))


def _significant_state(entry: HistoryLine) -> tuple[object, ...]:
    """Return the part of an entry whose change is worth a new line. Idle costs are not: they change with every pod."""
    prices = {(share.node_pool, share.capacity_type): (share.nodes, share.price_per_hour) for share in entry.shares}
    return prices, entry.unpriced_nodes, entry.estimated_nodes, entry.troubles, entry.headroom.keys()
