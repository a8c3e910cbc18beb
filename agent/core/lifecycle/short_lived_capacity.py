"""Makes a NodePool avoid, for a while, capacity that EC2 keeps ending soon after its launch.

Without this, a pod could move from one short-lived node to the next and never run for long. Each early end is stored
as a back-off, and after ``_EARLY_ENDS_TO_AVOID`` in a row the pool prefers other capacity:

* For spot, it avoids all spot capacity, because EC2 has already chosen the best of the pool's types and zones.
* Otherwise it avoids that instance type in that zone.

This is only a preference: pods that can run nowhere else still get the avoided capacity.
"""

from collections.abc import Iterator
from typing import Final

from agent.core.lifecycle.failed_launches import MIN_SUCCESSFUL_UPTIME, failed_launches, initialized_since
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim
from agent.model.reasons import Reason

_EARLY_ENDS_TO_AVOID: Final = 2
"""After this many early ends in a row, the capacity is avoided. Nodes that were launched together count once."""


def with_early_ends(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return a copy of ``current`` in which the back-offs for early ends are up to date.

    A back-off starts or grows when EC2 ends a node early. It is removed when a node on the same capacity, of about the
    same age or younger, has survived for ``MIN_SUCCESSFUL_UPTIME``.
    """
    kind = BackoffKind.EARLY_END
    updated = _without_recovered_capacity(cluster, current)  # so that a failure after a recovery counts as the first
    for failure in failed_launches(cluster):
        claim = failure.claim
        if not failure.is_ended_by_ec2 or names.CAPACITY_TYPE not in claim.meta.labels:
            continue
        key = kind.key(_backoff_subject(claim))
        previous = updated.get(key)
        if not backoffs.is_new_failure(previous, claim, failure.ended_at):
            continue

        instance_id = (claim.provider_id or "").rpartition("/")[2]
        message = (
            f"EC2 interrupted instance {instance_id} soon after its launch; after {_EARLY_ENDS_TO_AVOID} such "
            "interruptions in a row, Joinery temporarily avoids that instance type in that zone"
        )
        reason = Reason(kind.code, message)
        pool = cluster.pools_by_name[claim.pool or names.PoolName("")]  # failed_launches() checked that it exists
        updated[key] = backoffs.after_failure(cluster, kind, previous, reason, pool=pool, failed_at=failure.ended_at)
    # A failed NodeClaim that still exists may just have brought back a back-off that was removed above.
    return _without_recovered_capacity(cluster, updated)


def _without_recovered_capacity(cluster: ClusterState, current: Backoffs) -> Backoffs:
    """Return a copy of ``current`` without the back-offs for capacity on which a node has since survived."""
    remaining = dict(current)
    for subject, backoff in backoffs.of_kind(current, BackoffKind.EARLY_END).items():
        survivors = (claim for claim in cluster.snapshot.claims if _has_survived(cluster, claim, backoff))
        if any(_backoff_subject(claim) == subject for claim in survivors):
            del remaining[BackoffKind.EARLY_END.key(subject)]
    return remaining


def capacity_to_avoid(cluster: ClusterState) -> Iterator[tuple[CapacityError, Reason]]:
    """Yield the capacity to avoid now, each with the reason.

    It is expressed as a capacity error, which is the form in which offerings are filtered elsewhere.
    """
    early_ends = backoffs.of_kind(backoffs.stored_in(cluster.snapshot), BackoffKind.EARLY_END)
    for subject, backoff in sorted(early_ends.items()):
        if backoff.tries < _EARLY_ENDS_TO_AVOID or backoff.until <= cluster.snapshot.now:
            continue
        match subject.split("/"):  # as ``_backoff_subject`` has stored it; a malformed one is skipped
            case [pool, capacity_type, instance_type, zone]:
                reason = backoff.reason
                error = CapacityError(capacity_type, backoff.until, instance_type, zone, code=reason.code, pool=pool)
                yield error, reason


def _has_survived(cluster: ClusterState, claim: NodeClaim, backoff: Backoff) -> bool:
    """Return whether the node has run for ``MIN_SUCCESSFUL_UPTIME``.

    A node that was already that old at the back-off's last failure (``failed_at``) does not count.
    """
    initialized_at = initialized_since(claim)
    if initialized_at is None or claim.interruption is not None or claim.meta.deleted_at is not None:
        return False
    is_recent_enough = initialized_at > backoff.failed_at - MIN_SUCCESSFUL_UPTIME
    return is_recent_enough and cluster.snapshot.now - initialized_at >= MIN_SUCCESSFUL_UPTIME


def _backoff_subject(claim: NodeClaim) -> str:
    """Return the name under which the back-off for the NodeClaim's capacity is stored. An empty part matches any."""
    labels = claim.meta.labels
    pool = labels.get(names.NODEPOOL, "")
    capacity_type = labels.get(names.CAPACITY_TYPE, "")
    if capacity_type == "spot":
        return f"{pool}/spot//"
    instance_type = labels.get(names.INSTANCE_TYPE, "")
    zone = labels.get(names.ZONE, "")
    return f"{pool}/{capacity_type}/{instance_type}/{zone}"
