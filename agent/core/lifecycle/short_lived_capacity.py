"""Remembers which capacity EC2 takes away soon after its launch, so that a pool buys something else for a while.

For spot, all of a pool's spot capacity is suspected, because EC2 has already chosen among its types and zones.
Otherwise it is one type in one zone. What is avoided is still used for pods that can run nowhere else.
"""

from collections.abc import Iterator
from typing import Final

from agent.core.lifecycle.failed_launches import STEADY, failed_launches, ready_since
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind, Backoffs
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Backoff
from agent.model.reasons import Reason

SUSPECT_TRIES: Final = 2
"""After this many early ends in a row, the capacity is avoided. Nodes that were bought together count once."""
_OFFERING: Final = (names.NODEPOOL, names.CAPACITY_TYPE, names.INSTANCE_TYPE, names.ZONE)


def with_early_ends(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return the back-offs with those of early ends brought up to date.

    One starts or grows when EC2 ends a node early. It ends when an equal node of about the same age, or a younger one,
    has lasted.
    """
    updated = _without_disproved(cluster, current)
    for failure in failed_launches(cluster):
        claim = failure.claim
        if not failure.is_ended_by_ec2 or names.CAPACITY_TYPE not in claim.meta.labels:
            continue
        key = BackoffKind.EARLY_END.key(_subject(claim))
        before = updated.get(key)
        if backoffs.is_new_failure(before, claim, failure.ended_at):
            instance = (claim.provider_id or "").rpartition("/")[2]
            reason = Reason(BackoffKind.EARLY_END.code, f"EC2 keeps ending new instances, last {instance}")
            pool = cluster.pool[claim.pool or names.PoolName("")]
            updated[key] = backoffs.after_failure(
                cluster, BackoffKind.EARLY_END, before, reason, pool=pool, failed_at=failure.ended_at
            )
    return _without_disproved(cluster, updated)


def _without_disproved(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return the back-offs without those of early ends whose capacity has since given a node that lasts."""
    kept = dict(current)
    for subject, backoff in backoffs.of_kind(current, BackoffKind.EARLY_END).items():
        lasting = (claim for claim in cluster.snapshot.claims if _has_lasted(cluster, claim, backoff))
        if subject in map(_subject, lasting):
            del kept[BackoffKind.EARLY_END.key(subject)]
    return kept


def suspects(cluster: ClusterState) -> Iterator[tuple[CapacityError, Reason]]:
    """Yield what is avoided now, in the form of a capacity error, and why."""
    for subject, backoff in sorted(backoffs.of_kind(backoffs.stored(cluster.snapshot), BackoffKind.EARLY_END).items()):
        parts = subject.split("/")
        if len(parts) == len(_OFFERING) and backoff.tries >= SUSPECT_TRIES and backoff.until > cluster.snapshot.now:
            pool, capacity_type, kind, zone = parts
            error = CapacityError(capacity_type, backoff.until, kind, zone, code=backoff.reason.code, pool=pool)
            yield error, backoff.reason


def _has_lasted(cluster: ClusterState, claim: NodeClaim, backoff: Backoff) -> bool:
    """Return whether the claim's node became ready around the time of the last failure or later, and has stayed."""
    ready = ready_since(claim)
    if ready is None or claim.interruption is not None or claim.meta.deleted_at is not None:
        return False
    return ready > backoff.ended_at - STEADY and cluster.snapshot.now - ready >= STEADY


def _subject(claim: NodeClaim) -> str:
    pool, capacity_type, kind, zone = (claim.meta.labels.get(key, "") for key in _OFFERING)
    return f"{pool}/spot//" if capacity_type == "spot" else f"{pool}/{capacity_type}/{kind}/{zone}"
