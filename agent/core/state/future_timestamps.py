"""Corrects the times in the far future that a pod or a Node reports about its past.

The API server accepts any time in a status or an annotation. A wait that counts from such a time would never end, and
a record of it would never expire. A node that is not ready would use up its pool's disruption budget for ever.
"""

from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.model import names
from agent.model.kubernetes import Meta, Node, Pod
from agent.model.plan import Snapshot
from agent.model.times import parse_time, rfc3339

CLOCKS_DIFFER: Final = timedelta(days=1)
"""How far a time may lie ahead. A clock that is set to the wrong time zone stays within that."""
_DATED: Final = (names.CORDONED_AT, names.DRAINED_AT, names.EXCLUDED_AT, names.FINISHING_SINCE, names.HANDED_OVER)


def without_future_times(snapshot: Snapshot) -> Snapshot:
    """Return the snapshot with each such time replaced by its object's creation, which the API server has dated."""
    latest = snapshot.now + CLOCKS_DIFFER
    return replace(
        snapshot,
        pods=tuple(_corrected_pod(pod, latest) for pod in snapshot.pods),
        evicted_pods=tuple(_corrected_pod(pod, latest) for pod in snapshot.evicted_pods),
        nodes=tuple(_corrected_node(node, latest) for node in snapshot.nodes),
    )


def _corrected_pod(pod: Pod, latest: datetime) -> Pod:
    created = pod.meta.created_at
    if created is None:
        return pod
    for field in ("ready_since", "started_at", "running_since", "crashed_at"):
        if (time := getattr(pod, field)) is not None and time > latest:
            pod = replace(pod, **{field: created})
    if pod.oom_kill is not None and pod.oom_kill[0] > latest:
        pod = replace(pod, oom_kill=(created, pod.oom_kill[1]))
    if pod.meta.annotations and (meta := _corrected_annotations(pod.meta, created, latest)) is not pod.meta:
        return replace(pod, meta=meta)
    return pod


def _corrected_node(node: Node, latest: datetime) -> Node:
    created = node.meta.created_at
    if created is None:
        return node
    if (node.ready_since or latest) > latest:
        node = replace(node, ready_since=created)
    if any((one.last_transition or latest) > latest for one in node.problems):
        problems = (
            replace(one, last_transition=created) if (one.last_transition or latest) > latest else one
            for one in node.problems
        )
        node = replace(node, problems=tuple(problems))
    meta = _corrected_annotations(node.meta, created, latest)
    return node if meta is node.meta else replace(node, meta=meta)


def _corrected_annotations(meta: Meta, created: datetime, latest: datetime) -> Meta:
    given = meta.annotations
    future = [key for key in _DATED if key in given and (parse_time(given[key]) or latest) > latest]
    return replace(meta, annotations=given | dict.fromkeys(future, rfc3339(created))) if future else meta
