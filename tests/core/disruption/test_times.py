"""Timing guarantees for users: a pod's grace period, and consolidateAfter."""

from datetime import timedelta

import msgspec

from agent.model import actions as a
from agent.model import names
from agent.model.kubernetes import Pod
from tests.build import NOW, meta, pod
from tests.core.draining.termination_helpers import ID, leaving, steps, world

MINUTE = timedelta(minutes=1)


def told_to_end(minutes_ago: int, within_minutes: int) -> Pod:
    asked = NOW - minutes_ago * MINUTE
    about = meta(
        "patient",
        namespace="default",
        deleted_at=asked + within_minutes * MINUTE,
        deletion_grace_seconds=within_minutes * 60,
    )
    return pod("patient", node=ID, meta=about, termination_grace_seconds=3600)


def test_terminating_pod_keeps_its_grace_period_up_to_node_deadline() -> None:
    """Told half an hour ago to end within the hour, on a node that goes in a quarter of an hour."""
    text = (NOW + 15 * MINUTE).isoformat()
    claim = leaving(termination_grace_seconds=3600)
    annotations = {names.TERMINATION_TIMESTAMP: text}
    about = msgspec.structs.replace(claim.meta, annotations=annotations, deleted_at=NOW - 45 * MINUTE)
    claims = (msgspec.structs.replace(claim, meta=about),)
    (cut,) = steps(world(told_to_end(30, 60), claims=claims))
    assert isinstance(cut, a.DeletePod)
    # Kubernetes counts from the first request.
    assert cut.grace_seconds == 45 * 60
    assert steps(world(told_to_end(30, 45), claims=claims)) == []
    assert steps(world(told_to_end(30, 40), claims=claims)) == []
