"""Corrects timestamps of past events that lie in the far future.

The API server accepts any time in a status or an annotation, so a kubelet with a wrong clock can report that its node
became NotReady in the year 2099. A timeout that counts from then would never end, and a record of it would never
expire. That node would use up its NodePool's disruption budget forever.

So each such time in a pod or a Node is replaced by the object's creation time, which the API server itself has set.
Only Joinery's in-memory copy (the snapshot) is changed.
"""

from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Meta, Node, Pod
from agent.model.times import parse_time, rfc3339

_MAX_CLOCK_SKEW: Final = timedelta(days=1)
"""How far ahead a time may be and still count as plausible. A clock in the wrong time zone stays within this."""
_TIME_ANNOTATIONS: Final = (
    names.CORDONED_AT,
    names.DRAINED_AT,
    names.EXCLUDED_AT,
    names.FINISHING_SINCE,
    names.HANDED_OVER,
)
"""Joinery's annotations on pods and Nodes that record when something happened. A deadline does not belong here."""


def without_future_times(snapshot: Snapshot) -> Snapshot:
    """Return a copy of the snapshot in which the implausible times of pods and Nodes are corrected."""
    latest_plausible = snapshot.now + _MAX_CLOCK_SKEW
    return replace(
        snapshot,
        pods=tuple(_corrected_pod(pod, latest_plausible) for pod in snapshot.pods),
        evicted_pods=tuple(_corrected_pod(pod, latest_plausible) for pod in snapshot.evicted_pods),
        nodes=tuple(_corrected_node(node, latest_plausible) for node in snapshot.nodes),
    )


def _corrected_pod(pod: Pod, latest_plausible: datetime) -> Pod:
    # This runs for every pod in every cycle, so it copies a pod only if something is wrong.
    created_at = pod.meta.created_at
    if created_at is None:
        return pod

    if pod.ready_since is not None and pod.ready_since > latest_plausible:
        pod = replace(pod, ready_since=created_at)
    if pod.started_at is not None and pod.started_at > latest_plausible:
        pod = replace(pod, started_at=created_at)
    if pod.running_since is not None and pod.running_since > latest_plausible:
        pod = replace(pod, running_since=created_at)
    if pod.crashed_at is not None and pod.crashed_at > latest_plausible:
        pod = replace(pod, crashed_at=created_at)

    if pod.oom_kill is not None:
        killed_at, limit_bytes = pod.oom_kill
        if killed_at > latest_plausible:
            pod = replace(pod, oom_kill=(created_at, limit_bytes))

    if not pod.meta.annotations:
        return pod
    meta = _corrected_annotations(pod.meta, created_at, latest_plausible)
    return pod if meta is pod.meta else replace(pod, meta=meta)


def _corrected_node(node: Node, latest_plausible: datetime) -> Node:
    created_at = node.meta.created_at
    if created_at is None:
        return node

    if node.ready_since is not None and node.ready_since > latest_plausible:
        node = replace(node, ready_since=created_at)

    if any(_is_after(condition.last_transition, latest_plausible) for condition in node.problems):
        conditions = []
        for condition in node.problems:
            is_implausible = _is_after(condition.last_transition, latest_plausible)
            conditions.append(replace(condition, last_transition=created_at) if is_implausible else condition)
        node = replace(node, problems=tuple(conditions))

    meta = _corrected_annotations(node.meta, created_at, latest_plausible)
    return node if meta is node.meta else replace(node, meta=meta)


def _corrected_annotations(meta: Meta, created_at: datetime, latest_plausible: datetime) -> Meta:
    """Return the metadata with its implausible times corrected, or the very same object if it has none."""
    corrections = {}
    for key in _TIME_ANNOTATIONS:
        if key in meta.annotations and _is_after(parse_time(meta.annotations[key]), latest_plausible):
            corrections[key] = rfc3339(created_at)
    if not corrections:
        return meta
    return replace(meta, annotations=meta.annotations | corrections)


def _is_after(time: datetime | None, limit: datetime) -> bool:
    return time is not None and time > limit
