"""Times that a pod or a Node reports far ahead."""

from datetime import timedelta

import msgspec
import pytest

from agent import wire
from agent.core.state.future_timestamps import without_future_times
from agent.core.state.node_health import conditions_due_for_repair
from agent.model import names
from agent.model.times import rfc3339
from tests.build import NOW, snapshot

CREATED, SOON = rfc3339(NOW - timedelta(days=3)), rfc3339(NOW + timedelta(hours=14))


@pytest.mark.parametrize(
    ("written", "read"),
    [
        (SOON, SOON),
        ("2099-01-01T00:00:00Z", CREATED),
        ("9999-12-31T23:59:59Z", CREATED),
        ("10000-01-01T09:59:59Z", CREATED),
        ("0000-02-29T00:00:00Z", "1970-01-01T00:00:00Z"),
    ],
)
def test_future_timestamps_in_status_and_annotations_are_clamped(written: str, read: str) -> None:
    metadata = {"name": "a", "creationTimestamp": CREATED, "annotations": {names.HANDED_OVER: written}}
    conditions = [
        {"type": kind, "status": "True", "lastTransitionTime": written} for kind in ("Ready", "KernelDeadlock")
    ]
    end = {"terminated": {"reason": "OOMKilled", "exitCode": 137, "finishedAt": written}}
    container = {"name": "main", "restartCount": 3, "state": {}, "lastState": end}
    status = {"startTime": written, "conditions": conditions, "containerStatuses": [container]}
    raw = msgspec.json.encode({"metadata": metadata, "status": status})

    seen = without_future_times(snapshot(pods=(wire.pod(raw),), nodes=(wire.node(raw),)))

    (pod,), (node,) = seen.pods, seen.nodes
    times = (pod.started_at, pod.ready_since, pod.crashed_at, pod.oom_kill[0])
    assert set(map(rfc3339, (*times, node.ready_since, node.problems[0].last_transition))) == {read}
    assert pod.meta.annotations == node.meta.annotations == {names.HANDED_OVER: read}


@pytest.mark.parametrize("status", ["False", "Unknown"])
def test_not_ready_condition_without_timestamp_becomes_due_for_repair(status: str) -> None:
    metadata = {"name": "a", "creationTimestamp": CREATED, "labels": {names.INITIALIZED: "true"}}
    raw = msgspec.json.encode({"metadata": metadata, "status": {"conditions": [{"type": "Ready", "status": status}]}})

    seen = snapshot(nodes=(wire.node(raw),))

    assert conditions_due_for_repair(seen.nodes[0], seen.settings, NOW)
