"""Records which pods came and went, in a small file that can be replayed with other manifests.

Each line holds the changes since the previous one. Pods are numbered, and pods with the same requests and constraints
share a "shape". From time to time a line holds the full state, so that the file stays readable after its beginning
is dropped. Pod names are not stored; namespaces, labels and selectors are stored as hashes. Labels that no affinity or
spread rule selects are left out, because otherwise every Job's pods would need their own shape.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec

from agent.core.draining import single_replica_hand_over
from agent.core.draining.single_replica_blockers import services_with_users
from agent.core.draining.workloads.pod_storage import has_lasting_claim, is_disposable, is_opted_in, sign_of_data
from agent.core.draining.workloads.workload_replicas import workload_of
from agent.core.forecast.history_replay.replay import Stay
from agent.core.forecast.history_replay.start_times import Start, StartTimes
from agent.core.lifecycle.startup_durations import startup
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import DaemonSet, Meta, Node, NodeClaim, Pod
from agent.model.plan import Snapshot
from agent.model.resources import Resources
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement, Selector, TopologySpread
from agent.report.records.dry_run_totals import fixed_nodes, instance_type_of
from agent.report.records.jsonl_file import Record, read_lines
from agent.settings import Settings

NAME: Final = "demand.jsonl"
"""The file's name. It is in the same folder as the record of `joinery run --dry-run`."""
MOST_BYTES: Final = 8 << 20
REPEAT_ALL_AFTER: Final = timedelta(days=1)
"""How often the full state is written, so that older lines can be dropped."""
_DIGITS: Final = 8


def demand_path(settings: Settings) -> Path:
    """Return the path of the demand record, the log of pod arrivals and departures."""
    return Path(settings.observe_record).with_name(NAME)


class Entry(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """One line of the demand record, the log of pod arrivals and departures.

    A line holds the changes since the previous line, or the full state if ``whole`` is set.
    """

    at: datetime
    whole: bool = False
    shapes: tuple[Pod, ...] = ()
    """New shapes. They are numbered in order, starting from 0 at each ``whole`` line."""
    came: tuple[tuple[int, int, datetime], ...] = ()
    """New pods, as (pod number, shape number, creation time)."""
    ran: tuple[tuple[int, datetime], ...] = ()
    """Pods that got a node, as (pod number, start time)."""
    went: tuple[int, ...] = ()
    fixed: tuple[Node, ...] | None = None
    """Nodes that Joinery did not launch, if they have changed."""
    daemonsets: tuple[DaemonSet, ...] | None = None
    starts: tuple[Start, ...] = ()
    """Joinery's nodes that have become ready. A ``whole`` line repeats those that are still there."""


class Demand:
    """Writes the demand record: a file that logs pod arrivals and departures, so that they can be replayed.

    Pods with the same requests and constraints share one anonymous description, their "shape". Used by one thread.
    """

    def __init__(self, path: Path, most_bytes: int = MOST_BYTES) -> None:
        self._record = Record[Entry](path, "what pods ask for", most_bytes)
        self._last_whole: datetime | None = None
        self._next = 0
        self._shapes: dict[bytes, int] = {}
        """Shape numbers, by the hash of the shape."""
        self._selected: frozenset[str] = frozenset()
        """The label keys that affinity and spread rules select."""
        self._pods: dict[str, tuple[int, bool]] = {}
        """By UID: the pod's number, and whether it has a node."""
        self._fixed: tuple[Node, ...] = ()
        self._daemonsets: tuple[DaemonSet, ...] = ()
        self._ready: set[str] = set()
        """The UIDs of the NodeClaims whose start is recorded."""
        self._objects: object = None
        """The objects at the last call. Comparing unchanged ones is quick, because they are the very same."""

    def update(self, snapshot: Snapshot) -> None:
        """Append a line to the record with the changes to pods, fixed nodes and DaemonSets since the last call.

        Writes nothing if nothing has changed. The full state is written instead of the changes in four cases: on the
        first call, once a day, after a failed write, and when pods' rules start to select a new label key.
        """
        is_due = self._last_whole is None or abs(snapshot.now - self._last_whole) >= REPEAT_ALL_AFTER
        before, self._objects = self._objects, (snapshot.pods, snapshot.nodes, snapshot.claims, snapshot.daemonsets)
        if self._objects == before and not is_due:
            return
        new = (pod for pod in snapshot.pods if pod.meta.uid not in self._pods)
        selected = self._selected.union(*map(_selected, new))
        whole = is_due or selected != self._selected
        if whole:
            self._shapes, self._pods, self._next, self._ready = {}, {}, 0, set()
            self._selected = frozenset().union(*map(_selected, snapshot.pods))
        shapes, came, ran = list[Pod](), list[tuple[int, int, datetime]](), list[tuple[int, datetime]]()
        present = dict[str, tuple[int, bool]]()
        cluster = ClusterState.of(msgspec.structs.replace(snapshot, pods=()))  # only Services and workloads are asked
        for pod in snapshot.pods:
            if pod.goes_with_node or pod.is_finished:
                continue
            known = self._pods.get(pod.meta.uid)
            if known is None:
                number, self._next = self._next, self._next + 1
                came.append((number, self._shape_number(cluster, pod, shapes), pod.meta.created_at or snapshot.now))
            else:
                number = known[0]
            if pod.node_name is not None and (known is None or not known[1]):
                ran.append((number, pod.started_at or snapshot.now))
            present[pod.meta.uid] = (number, pod.node_name is not None)
        went = tuple(number for uid, (number, _) in self._pods.items() if uid not in present)
        fixed, daemonsets = (
            _fixed(snapshot),
            tuple(_anonymous_daemonset(daemonset, self._selected) for daemonset in snapshot.daemonsets),
        )
        ready = {claim.meta.uid: claim for claim in snapshot.claims if claim.is_true("Initialized")}
        entry = Entry(
            at=snapshot.now,
            whole=whole,
            shapes=tuple(shapes),
            came=tuple(came),
            ran=tuple(ran),
            went=went,
            fixed=fixed if whole or fixed != self._fixed else None,
            daemonsets=daemonsets if whole or daemonsets != self._daemonsets else None,
            starts=tuple(_starts(claim for uid, claim in ready.items() if uid not in self._ready)),
        )
        if entry == Entry(at=snapshot.now):
            return
        if not self._record.append(entry):
            self._last_whole = None  # write the full state once the disk has room again
            return
        self._pods, self._fixed, self._daemonsets, self._ready = present, fixed, daemonsets, set(ready)
        self._last_whole = snapshot.now if whole else self._last_whole

    def _shape_number(self, cluster: ClusterState, pod: Pod, new: list[Pod]) -> int:
        """Return the number of the pod's shape. An unseen shape gets the next number and is added to ``new``."""
        shape = _with_workload(cluster, pod, shape_of(pod, self._selected))
        key = hashlib.sha256(msgspec.json.encode(shape)).digest()
        if key not in self._shapes:
            self._shapes[key] = len(self._shapes)
            new.append(shape)
        return self._shapes[key]


def _starts(claims: Iterable[NodeClaim]) -> Iterator[Start]:
    """Yield the starts of these ready claims. Test nodes are left out, because no pod may ever use their image."""
    for claim in claims:
        took, ready_at = startup(claim, None, None), claim.changed_at("Initialized")
        if took and took.ready_seconds and ready_at and claim.pool and not claim.is_trial:
            yield Start(ready_at, claim.pool, took.ready_seconds)


def _selected(pod: Pod) -> Iterator[str]:
    """Yield the label keys that the pod's affinity and spread rules select."""
    terms = (pod.affinity, pod.anti_affinity, pod.preferred_affinity, pod.preferred_anti_affinity)
    for selector in (*(term.selector for term in chain.from_iterable(terms)), *(rule.selector for rule in pod.spread)):
        yield from (requirement.key for requirement in selector or ())


def shape_of(pod: Pod, selected: frozenset[str]) -> Pod:
    """Return an anonymous copy of the pod with just its requests and scheduling constraints.

    Only labels with a key in ``selected`` are kept. Labels, namespaces and pod selectors are hashed.
    """
    labels = {_digest(key): _digest(value) for key, value in pod.meta.labels.items() if key in selected}
    return Pod(
        meta=Meta("", _digest(pod.meta.namespace), labels=labels),
        requests=pod.requests,
        owner_kind=pod.owner_kind,
        node_selector=pod.node_selector,
        affinity_terms=pod.affinity_terms,
        preferred_terms=pod.preferred_terms,
        affinity=_hashed_terms(pod.affinity),
        anti_affinity=_hashed_terms(pod.anti_affinity),
        preferred_affinity=_hashed_terms(pod.preferred_affinity),
        preferred_anti_affinity=_hashed_terms(pod.preferred_anti_affinity),
        spread=tuple(_hashed_spread(rule) for rule in pod.spread),
        host_ports=pod.host_ports,
        tolerations=pod.tolerations,
        priority=pod.priority,
        restart_policy=pod.restart_policy,
    )


def _with_workload(cluster: ClusterState, pod: Pod, shape: Pod) -> Pod:
    """Return a server's shape with the digest of its workload, and with the facts that ``holds`` asks of its pods.

    A replay judges these by the daemon's own rules. All that rules a second pod out is recorded as an opt-out.
    """
    if pod.restart_policy != "Always" or not pod.owner_uid:
        return shape
    if pod.owner_kind != "StatefulSet" and not services_with_users(cluster, pod):
        return shape
    annotations = {names.HAND_OVER: "true"} if is_opted_in(pod) else {}
    if is_opted_in(pod) or is_disposable(cluster, pod):
        annotations[names.DISPOSABLE] = "true"
    if not single_replica_hand_over.can_run_twice(cluster, pod):
        annotations[names.HAND_OVER] = "false"
    labels = shape.meta.labels | {names.RECORDED_WORKLOAD: _digest(workload_of(cluster, pod.owner_uid))}
    return msgspec.structs.replace(
        shape,
        meta=msgspec.structs.replace(shape.meta, labels=labels, annotations=annotations),
        lacks_probe=single_replica_hand_over.lacks_probe(cluster, pod),
        empty_dir="data" if pod.empty_dir else "",
        sign_of_store="a store" if sign_of_data(cluster, pod) else "",
        writes_to_network_volume=pod.writes_to_network_volume or has_lasting_claim(pod),
    )


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:_DIGITS] if text else ""


def _hashed_selector(selector: Selector | None) -> Selector | None:
    if selector is None:
        return None
    return tuple(Requirement(_digest(r.key), r.operator, tuple(_digest(v) for v in r.values)) for r in selector)


def _hashed_terms(terms: Iterable[PodAffinityTerm]) -> tuple[PodAffinityTerm, ...]:
    """Return the affinity terms with their selectors and namespaces hashed."""
    return tuple(
        msgspec.structs.replace(
            term,
            selector=_hashed_selector(term.selector),
            namespaces=tuple(_digest(name) for name in term.namespaces),
            namespace_selector=_hashed_selector(term.namespace_selector),
        )
        for term in terms
    )


def _hashed_spread(rule: TopologySpread) -> TopologySpread:
    return msgspec.structs.replace(rule, selector=_hashed_selector(rule.selector))


def _anonymous_daemonset(daemonset: DaemonSet, selected: frozenset[str]) -> DaemonSet:
    name = _digest(f"{daemonset.meta.namespace}/{daemonset.meta.name}")
    return DaemonSet(Meta(name, uid=name), shape_of(daemonset.template, selected))


def _fixed(snapshot: Snapshot) -> tuple[Node, ...]:
    """Return the ready nodes that Joinery did not launch, sorted by name and reduced to their stable fields.

    Each gets the label of its instance type, by which `joinery report` finds its price.
    """

    def labels(node: Node) -> dict[str, str]:
        kind = instance_type_of(snapshot, node)
        kept = {key: value for key, value in node.meta.labels.items() if key != names.HOSTNAME}
        return kept | ({names.INSTANCE_TYPE: kind} if kind else {})

    return tuple(
        Node(
            Meta(node.name, uid=node.name, labels=labels(node)),
            taints=node.taints,
            unschedulable=node.unschedulable,
            capacity=node.capacity,
            allocatable=node.allocatable,
            ready="True",
        )
        for node in sorted(fixed_nodes(snapshot), key=lambda node: node.name)
        if node.ready == "True"
    )


class Recorded(msgspec.Struct, frozen=True):
    """The pods, fixed nodes and DaemonSets that the demand record has for one period."""

    began: datetime
    ended: datetime
    stays: tuple[Stay, ...]
    fixed: tuple[Node, ...]
    """The fixed nodes at the end of the period."""
    daemonsets: tuple[DaemonSet, ...]
    torn: int
    """The number of lines that could not be read."""
    start_times: StartTimes
    """Those of the latest nodes in the whole record, whatever the period."""


def read_demand(path: Path, since: datetime | None = None) -> Recorded | None:
    """Read the log of pod arrivals and departures at ``path``. Returns None if it has no data for the period.

    Pods that ended before ``since`` are left out. Raises ``OSError`` if the file cannot be read.
    """
    entries, torn = read_lines(path, Entry)
    first = next((number for number, entry in enumerate(entries) if entry.whole), None)
    if first is None or (since is not None and entries[-1].at <= since):
        return None
    kept = _with_future_times_corrected(entries[first:])
    fixed, daemonsets = tuple[Node, ...](), tuple[DaemonSet, ...]()
    for entry in kept:
        fixed = entry.fixed if entry.fixed is not None else fixed
        daemonsets = entry.daemonsets if entry.daemonsets is not None else daemonsets
    began = max(kept[0].at, since or kept[0].at)
    stays = tuple(stay for stay in _stays(kept) if stay.went is None or stay.went > began)
    start_times = StartTimes.of(start for entry in entries for start in entry.starts)
    return Recorded(began, kept[-1].at, stays, fixed, daemonsets, torn, start_times)


def _with_future_times_corrected(entries: list[Entry]) -> list[Entry]:
    """Return the entries, of which each that is later than the last one gets the time of the entry after it.

    Such a line comes from a clock that was ahead. It cannot be dropped or moved, because later lines build on it.
    """
    corrected = list(entries)
    for index in reversed(range(len(entries) - 1)):
        if entries[index].at > entries[-1].at:
            corrected[index] = msgspec.structs.replace(entries[index], at=corrected[index + 1].at)
    return corrected


def _stays(entries: Iterable[Entry]) -> Iterator[Stay]:
    """Yield one ``Stay`` per recorded pod, with the times when the pod was created, got a node and ended.

    A line with the full state gives all pods new numbers. Pods are then matched to their earlier entries by creation
    time, namespace and requests. The rest of a shape can change, as when the pod gets a Service.
    """
    known = dict[bytes, Pod]()
    shapes, there = list[Pod](), dict[int, Stay]()
    for entry in entries:
        before = there if entry.whole else {}
        if entry.whole:
            shapes, there = [], {}
        # Equal shapes share one object, even across lines, so that id() can compare them.
        shapes += [known.setdefault(msgspec.json.encode(shape), shape) for shape in entry.shapes]
        there |= {number: Stay(shapes[shape], came) for number, shape, came in entry.came}
        for number, at in entry.ran:
            there[number] = msgspec.structs.replace(there[number], ran=at)
        still = Counter(map(_identity, there.values())) if before else Counter()
        for stay in before.values():
            same = _identity(stay)
            if still[same]:
                still[same] -= 1
            else:
                yield msgspec.structs.replace(stay, went=entry.at)
        for number in entry.went:
            if number in there:
                yield msgspec.structs.replace(there.pop(number), went=entry.at)
    yield from there.values()


def _identity(stay: Stay) -> tuple[datetime, str, Resources]:
    return stay.came, stay.pod.meta.namespace, stay.pod.requests
