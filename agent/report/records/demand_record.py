"""Writes and reads the demand record, demand.jsonl: when pods were created and deleted, and what they requested.

`joinery report` replays these pods with other NodePools, to show what a past period would have cost. A replay also
needs the DaemonSets, the *fixed* nodes (those that Joinery did not launch) and the nodes' startup times, so these are
recorded too.

The file has to cover weeks in a few megabytes:

* Pods are numbered. Pods with the same requests and constraints share one description, their *shape*.
* A shape has only the labels that some affinity or spread rule selects. Otherwise every Job would need its own shape.
* A line holds only the changes since the previous line. From time to time a line holds the full state instead, and
  restarts all numbering, so that the file stays readable after rotation has dropped its beginning.

Pod names are not stored. Namespaces, pod labels and pod selectors are stored as hashes.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from itertools import chain, dropwhile
from pathlib import Path
from typing import Final

import msgspec

from agent.core.draining import hand_over_obstacles
from agent.core.draining.single_replica_blockers import services_with_users
from agent.core.draining.workloads.disposable_pods import always_allows_hand_over, is_disposable
from agent.core.draining.workloads.pod_storage import sign_of_data
from agent.core.draining.workloads.pod_volume_claims import has_persistent_pvc
from agent.core.draining.workloads.workload_replicas import workload_of
from agent.core.forecast.history_replay.replay_records import PodLifetime
from agent.core.forecast.history_replay.start_times import RecordedStart, StartTimes
from agent.core.lifecycle.startup_durations import measure_startup
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import DaemonSet, Meta, Node, NodeClaim, Pod
from agent.model.resources import Resources
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement, Selector, TopologySpread
from agent.report.records.dry_run_totals import fixed_nodes, instance_type_of
from agent.report.records.jsonl_file import JsonlFile, read_lines
from agent.settings import Settings

DEMAND_FILE_NAME: Final = "demand.jsonl"
"""The file's name. It is in the same directory as the record of `joinery run --dry-run`."""
MAX_FILE_BYTES: Final = 8 << 20
"""The size at which the file is rotated: 8 MiB."""
_FULL_STATE_INTERVAL: Final = timedelta(days=1)
_HASH_LENGTH: Final = 8
"""The number of hexadecimal digits that are kept of a hashed name."""


def demand_path(settings: Settings) -> Path:
    """Return the path of the demand record."""
    return Path(settings.observe_record).with_name(DEMAND_FILE_NAME)


class DemandLine(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """One line of the demand record. The field names are the file's JSON keys."""

    at: datetime
    whole: bool = False
    """Whether the line holds the full state. Otherwise it holds the changes since the previous line."""
    shapes: tuple[Pod, ...] = ()
    """New shapes. They are numbered in order, starting from 0 at each ``whole`` line."""
    came: tuple[tuple[int, int, datetime], ...] = ()
    """New pods, as (pod number, shape number, creation time)."""
    ran: tuple[tuple[int, datetime], ...] = ()
    """Pods that got a node, as (pod number, start time)."""
    went: tuple[int, ...] = ()
    """The numbers of the pods that have finished or were deleted."""
    fixed: tuple[Node, ...] | None = None
    """All fixed nodes; None if they have not changed."""
    daemonsets: tuple[DaemonSet, ...] | None = None
    """All DaemonSets; None if they have not changed."""
    starts: tuple[RecordedStart, ...] = ()
    """The startup times of Joinery's nodes that have become ready. A ``whole`` line has those of all current nodes."""


type _PodStates = dict[str, tuple[int, bool]]
"""By UID: the pod's number, and whether it has a node."""


class DemandRecorder:
    """Writes the demand record. Used by one thread."""

    def __init__(self, path: Path, max_bytes: int = MAX_FILE_BYTES) -> None:
        self._file = JsonlFile[DemandLine](path, "pod requests", max_bytes)
        self._full_state_at: datetime | None = None
        """When the full state was last written. None if the next line must have it."""
        self._next_pod_number = 0
        self._shape_numbers: dict[bytes, int] = {}
        """By the hash of the shape."""
        self._selected_keys: frozenset[str] = frozenset()
        """The label keys that affinity and spread rules select."""
        self._last_objects: object = None
        """The snapshot's objects at the last call. Unchanged ones compare quickly, because they are identical."""

        # What the file says as of its last line.
        self._pod_states: _PodStates = {}
        self._fixed_nodes: tuple[Node, ...] = ()
        self._daemonsets: tuple[DaemonSet, ...] = ()
        self._ready_claim_uids: set[str] = set()

    def update(self, snapshot: Snapshot) -> None:
        """Append a line with the changes since the last call, unless nothing has changed.

        The full state is written instead in four cases: on the first call, once a day, after a failed write, and when
        a pod's rules select a new label key, which the recorded shapes lack.
        """
        is_full_state_due = (
            self._full_state_at is None or abs(snapshot.now - self._full_state_at) >= _FULL_STATE_INTERVAL
        )
        previous_objects = self._last_objects
        self._last_objects = (snapshot.pods, snapshot.nodes, snapshot.claims, snapshot.daemonsets)
        if self._last_objects == previous_objects and not is_full_state_due:
            return

        new_pods = (pod for pod in snapshot.pods if pod.meta.uid not in self._pod_states)
        is_full_state = is_full_state_due or not _selected_label_keys(new_pods) <= self._selected_keys
        if is_full_state:
            self._restart_numbering(snapshot)

        # This uses up pod and shape numbers before the line is written. After a failed write, they are all reset.
        pod_entry, pod_states = self._number_and_diff_pods(snapshot)
        ready_fixed_nodes = _ready_fixed_nodes(snapshot)
        daemonsets = tuple(_anonymous_daemonset(daemonset, self._selected_keys) for daemonset in snapshot.daemonsets)
        ready_claims = {claim.meta.uid: claim for claim in snapshot.claims if claim.is_true("Initialized")}
        newly_ready_claims = [claim for uid, claim in ready_claims.items() if uid not in self._ready_claim_uids]
        entry = msgspec.structs.replace(
            pod_entry,
            whole=is_full_state,
            fixed=ready_fixed_nodes if is_full_state or ready_fixed_nodes != self._fixed_nodes else None,
            daemonsets=daemonsets if is_full_state or daemonsets != self._daemonsets else None,
            starts=tuple(_startup_times(newly_ready_claims)),
        )
        has_no_changes = entry == DemandLine(at=snapshot.now)
        if has_no_changes:
            return

        if not self._file.append(entry):
            self._full_state_at = None  # later lines could not build on the lost one
            return
        self._pod_states = pod_states
        self._fixed_nodes = ready_fixed_nodes
        self._daemonsets = daemonsets
        self._ready_claim_uids = set(ready_claims)
        if is_full_state:
            self._full_state_at = snapshot.now

    def _restart_numbering(self, snapshot: Snapshot) -> None:
        """Forget what has been written, so that the next line lists every pod, shape and startup time as new."""
        self._shape_numbers = {}
        self._pod_states = {}
        self._next_pod_number = 0
        self._ready_claim_uids = set()
        self._selected_keys = _selected_label_keys(snapshot.pods)

    def _number_and_diff_pods(self, snapshot: Snapshot) -> tuple[DemandLine, _PodStates]:
        """Return an entry with only the changes of pods, and the pods' new states. New pods and shapes get numbers."""
        # Shapes need only the cluster's Services and workloads, so its pods need not be indexed.
        cluster = ClusterState.of(msgspec.structs.replace(snapshot, pods=()))
        new_shapes: list[Pod] = []
        created: list[tuple[int, int, datetime]] = []
        started: list[tuple[int, datetime]] = []
        pod_states: _PodStates = {}
        for pod in snapshot.pods:
            if pod.is_tied_to_node or pod.is_finished:
                continue
            previous_state = self._pod_states.get(pod.meta.uid)
            if previous_state is not None:
                number, had_node = previous_state
            else:
                number = self._next_pod_number
                self._next_pod_number += 1
                had_node = False
                shape_number = self._assign_shape_number(cluster, pod, new_shapes)
                created.append((number, shape_number, pod.meta.created_at or snapshot.now))

            has_node = pod.node_name is not None
            if has_node and not had_node:
                started.append((number, pod.started_at or snapshot.now))
            pod_states[pod.meta.uid] = (number, has_node)

        ended = tuple(number for uid, (number, _) in self._pod_states.items() if uid not in pod_states)
        entry = DemandLine(
            at=snapshot.now, shapes=tuple(new_shapes), came=tuple(created), ran=tuple(started), went=ended
        )
        return entry, pod_states

    def _assign_shape_number(self, cluster: ClusterState, pod: Pod, new_shapes: list[Pod]) -> int:
        """Return the number of the pod's shape. An unseen shape gets the next number and is added to ``new_shapes``."""
        shape = _with_workload_facts(cluster, pod, shape_of(pod, self._selected_keys))
        shape_hash = hashlib.sha256(msgspec.json.encode(shape)).digest()
        if shape_hash not in self._shape_numbers:
            self._shape_numbers[shape_hash] = len(self._shape_numbers)
            new_shapes.append(shape)
        return self._shape_numbers[shape_hash]


def _startup_times(ready_claims: Iterable[NodeClaim]) -> Iterator[RecordedStart]:
    """Yield how long each NodeClaim took to become ready, if that is known."""
    for claim in ready_claims:
        # Test nodes are left out, because their image may never be used for pods.
        if not claim.pool or claim.is_test_node:
            continue
        durations = measure_startup(claim, None, None)
        ready_at = claim.changed_at("Initialized")
        if durations and durations.ready_seconds and ready_at:
            yield RecordedStart(ready_at, claim.pool, durations.ready_seconds)


def _selected_label_keys(pods: Iterable[Pod]) -> frozenset[str]:
    """Return the label keys that the pods' affinity and spread rules select."""
    keys: set[str] = set()
    for pod in pods:
        terms = chain(pod.affinity, pod.anti_affinity, pod.preferred_affinity, pod.preferred_anti_affinity)
        selectors = [term.selector for term in terms] + [rule.selector for rule in pod.spread]
        for selector in selectors:
            keys.update(requirement.key for requirement in selector or ())
    return frozenset(keys)


def shape_of(pod: Pod, selected_keys: frozenset[str]) -> Pod:
    """Return an anonymous copy of the pod with just its requests and scheduling constraints.

    Only labels with a key in ``selected_keys`` are kept. Labels, namespaces and pod selectors are hashed.
    """
    labels = {_digest(key): _digest(value) for key, value in pod.meta.labels.items() if key in selected_keys}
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


def _with_workload_facts(cluster: ClusterState, pod: Pod, shape: Pod) -> Pod:
    """Return the shape with what a replay needs to decide whether the pod blocks the removal of its node.

    This concerns only long-running pods of a StatefulSet or behind a Service. The replay applies the daemon's own
    rules for them, but has no Services, volumes or images to examine. So the findings are stored in the shape.
    """
    if pod.restart_policy != "Always" or not pod.owner_uid:
        return shape
    if pod.owner_kind != "StatefulSet" and not services_with_users(cluster, pod):
        return shape

    # In a hand-over, a replacement pod starts before the old one stops. A disposable pod's local data may be lost.
    annotations = {names.HAND_OVER: "true"} if always_allows_hand_over(pod) else {}
    if always_allows_hand_over(pod) or is_disposable(cluster, pod):
        annotations[names.DISPOSABLE] = "true"
    if not hand_over_obstacles.can_run_twice(cluster, pod):
        annotations[names.HAND_OVER] = "false"  # whatever rules out a second pod is recorded as an opt-out

    labels = shape.meta.labels | {names.RECORDED_WORKLOAD: _digest(workload_of(cluster, pod.owner_uid))}
    return msgspec.structs.replace(
        shape,
        meta=msgspec.structs.replace(shape.meta, labels=labels, annotations=annotations),
        lacks_probe=hand_over_obstacles.lacks_probe(cluster, pod),
        # Fixed words replace the real values, which could reveal names.
        empty_dir="data" if pod.empty_dir else "",
        data_store_evidence="a store" if sign_of_data(cluster, pod) else "",
        writes_to_network_volume=pod.writes_to_network_volume or has_persistent_pvc(cluster, pod),
    )


def _digest(text: str) -> str:
    """Return a short hash that stands for a name in the record. An empty name stays empty."""
    return hashlib.sha256(text.encode()).hexdigest()[:_HASH_LENGTH] if text else ""


def _hashed_selector(selector: Selector | None) -> Selector | None:
    if selector is None:
        return None
    return tuple(_hashed_requirement(requirement) for requirement in selector)


def _hashed_requirement(requirement: Requirement) -> Requirement:
    values = tuple(_digest(value) for value in requirement.values)
    return Requirement(_digest(requirement.key), requirement.operator, values)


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


def _anonymous_daemonset(daemonset: DaemonSet, selected_keys: frozenset[str]) -> DaemonSet:
    name = _digest(f"{daemonset.meta.namespace}/{daemonset.meta.name}")
    return DaemonSet(Meta(name, uid=name), shape_of(daemonset.template, selected_keys))


def _ready_fixed_nodes(snapshot: Snapshot) -> tuple[Node, ...]:
    """Return the fixed nodes that are Ready, sorted by name and reduced to the fields that rarely change."""
    nodes = sorted(fixed_nodes(snapshot), key=lambda node: node.name)
    return tuple(_reduced_node(snapshot, node) for node in nodes if node.ready == "True")


def _reduced_node(snapshot: Snapshot, node: Node) -> Node:
    labels = {key: value for key, value in node.meta.labels.items() if key != names.HOSTNAME}
    # `joinery report` finds the node's price by this label, which a fixed node may lack.
    if instance_type := instance_type_of(snapshot, node):
        labels[names.INSTANCE_TYPE] = instance_type
    return Node(
        Meta(node.name, uid=node.name, labels=labels),
        taints=node.taints,
        unschedulable=node.unschedulable,
        capacity=node.capacity,
        allocatable=node.allocatable,
        ready="True",
    )


class RecordedDemand(msgspec.Struct, frozen=True):
    """The pods, fixed nodes and DaemonSets that the demand record has for one period."""

    began: datetime
    ended: datetime
    lifetimes: tuple[PodLifetime, ...]
    """The lifetime of each pod that existed during the period."""
    fixed: tuple[Node, ...]
    """The fixed nodes at the end of the period."""
    daemonsets: tuple[DaemonSet, ...]
    unreadable_lines: int
    """The number of lines that could not be read."""
    start_times: StartTimes
    """The startup times of the latest nodes in the whole record, whatever the period."""


def read_demand(path: Path, since: datetime | None = None) -> RecordedDemand | None:
    """Read the demand record from ``since`` to its end. Returns None if it has no data for that period.

    Pods that ended before ``since`` are left out. Raises ``OSError`` if the file cannot be read.
    """
    all_entries, unreadable_count = read_lines(path, DemandLine)
    # Lines before the first full state refer to pods and shapes that rotation has dropped.
    entries = list(dropwhile(lambda entry: not entry.whole, all_entries))
    if not entries or (since is not None and entries[-1].at <= since):
        return None
    entries = _with_future_times_corrected(entries)

    last_fixed_nodes: tuple[Node, ...] = ()
    last_daemonsets: tuple[DaemonSet, ...] = ()
    for entry in entries:
        if entry.fixed is not None:
            last_fixed_nodes = entry.fixed
        if entry.daemonsets is not None:
            last_daemonsets = entry.daemonsets

    began = entries[0].at if since is None else max(entries[0].at, since)
    lifetimes = tuple(life for life in _pod_lifetimes(entries) if life.ended_at is None or life.ended_at > began)
    return RecordedDemand(
        began=began,
        ended=entries[-1].at,
        lifetimes=lifetimes,
        fixed=last_fixed_nodes,
        daemonsets=last_daemonsets,
        unreadable_lines=unreadable_count,
        start_times=StartTimes.of(chain.from_iterable(entry.starts for entry in all_entries)),
    )


def _with_future_times_corrected(entries: list[DemandLine]) -> list[DemandLine]:
    """Return the entries, where each that is dated after the last one gets the time of the entry that follows it.

    For example, the hours 1, 9, 2, 3 become 1, 2, 2, 3. Such a line comes from a clock that was ahead. It cannot be
    dropped or moved, because later lines build on it.
    """
    corrected = list(entries)
    for index in reversed(range(len(entries) - 1)):
        if entries[index].at > entries[-1].at:
            corrected[index] = msgspec.structs.replace(entries[index], at=corrected[index + 1].at)
    return corrected


def _pod_lifetimes(entries: Iterable[DemandLine]) -> Iterator[PodLifetime]:
    """Yield one ``PodLifetime`` per recorded pod, with the times when the pod was created, got a node and ended.

    ``entries`` must begin with a full state. Each full state lists the live pods again, under new numbers. Such a pod
    is yielded only once, as it was last listed; one that is no longer listed has ended.
    """
    shapes_by_json: dict[bytes, Pod] = {}
    shapes: list[Pod] = []
    live_pods: dict[int, PodLifetime] = {}
    for entry in entries:
        pods_before_renumbering: dict[int, PodLifetime] = {}
        if entry.whole:
            pods_before_renumbering = live_pods
            shapes = []
            live_pods = {}

        # Equal shapes share one object, even across lines, so that the replay can compare them by id().
        for shape in entry.shapes:
            shapes.append(shapes_by_json.setdefault(msgspec.json.encode(shape), shape))
        for number, shape_number, created_at in entry.came:
            live_pods[number] = PodLifetime(shapes[shape_number], created_at)
        for number, started_at in entry.ran:
            live_pods[number] = msgspec.structs.replace(live_pods[number], scheduled_at=started_at)

        if pods_before_renumbering:
            for lifetime in _missing_pods(pods_before_renumbering.values(), live_pods.values()):
                yield msgspec.structs.replace(lifetime, ended_at=entry.at)
        for number in entry.went:
            if number in live_pods:
                yield msgspec.structs.replace(live_pods.pop(number), ended_at=entry.at)
    yield from live_pods.values()


def _missing_pods(before: Iterable[PodLifetime], after: Iterable[PodLifetime]) -> Iterator[PodLifetime]:
    """Yield the pods from before a full-state line that this line does not list again, and that have thus ended."""
    unmatched_counts = Counter(_identity(lifetime) for lifetime in after)
    for lifetime in before:
        identity = _identity(lifetime)
        if unmatched_counts[identity]:
            unmatched_counts[identity] -= 1
        else:
            yield lifetime


def _identity(lifetime: PodLifetime) -> tuple[datetime, str, Resources]:
    """Return what identifies a pod after renumbering. The rest of its shape can change, as when it gets a Service."""
    return lifetime.created_at, lifetime.pod.meta.namespace, lifetime.pod.requests
