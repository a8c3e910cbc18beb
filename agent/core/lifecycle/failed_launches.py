"""Decides whether a NodeClaim's launch has failed, and how.

Several rules react to failed launches, and they must agree on what a failure is. A launch has failed if it produced an
instance, and that instance ended before its node had been ready for ``MIN_SUCCESSFUL_UPTIME``. A request that EC2
rejected is not a failed launch in this sense: it is remembered as a capacity error instead.

The rules differ only in which failures they count:

* ``launch_backoff`` delays the next launch after any failure.
* ``failed_joins`` avoids a zone or an instance type, and ``image_tests`` an image, after an instance failed to start.
* ``failing_pools`` reports a NodePool whose nodes fail to start, until one works.
* ``short_lived_capacity`` avoids capacity that EC2 reclaims early.
* ``core/in_process_state.py`` counts the instances that never joined. Too many in a row put the NodePool into
  protected mode, in which it launches only an occasional trial node.
"""

from datetime import datetime, timedelta
from typing import Final, NamedTuple

from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import POLICIES_BY_REASON, Urgency
from agent.core.state.node_disruptions import read_disruption_reason
from agent.model import names
from agent.model.kubernetes import NodeClaim
from agent.model.names import ClaimName

MIN_SUCCESSFUL_UPTIME: Final = timedelta(minutes=5)
"""A node that was ready for this long counts as a successful launch, whatever happens to it later."""
_VOLUNTARY_REASON_CODES: Final = frozenset(
    code for code, policy in POLICIES_BY_REASON.items() if policy.urgency < Urgency.REPAIR
)
"""The reasons for which Joinery chooses to remove a healthy node, such as emptiness or drift."""


class FailedLaunch(NamedTuple):
    """A NodeClaim whose instance ended too early."""

    claim: NodeClaim
    ended_at: datetime
    """The earlier of EC2's interruption notice and the NodeClaim's deletion. A replacement is launched from then on."""
    failed_to_start: bool
    """Whether the node was never initialized, because it ran out of time or its boot script powered it off."""
    is_ended_by_ec2: bool
    """Whether EC2 reclaimed the instance, ended it for a problem of its own, or reported a failed status check."""


def failed_launches(cluster: ClusterState) -> list[FailedLaunch]:
    """Return the failed launches of all existing NodePools.

    Test nodes, such as those of `joinery try`, are left out: they must not delay or steer real launches.
    Callers rely on each NodeClaim's pool being in ``cluster.pools_by_name``.
    """
    failures = []
    for claim in cluster.snapshot.claims:
        if claim.pool not in cluster.pools_by_name or claim.is_test_node:
            continue
        failure = detect_failed_launch(cluster, claim)
        if failure is not None:
            failures.append(failure)
    return failures


def detect_failed_launch(
    cluster: ClusterState, claim: NodeClaim, *, is_deleted_by_plan: bool = False
) -> FailedLaunch | None:
    """Return how the NodeClaim's launch has failed, or None if it has not.

    Pass ``is_deleted_by_plan=True`` if the current plan deletes the NodeClaim. It then counts as having ended now.
    """
    planned_deletion_at = cluster.snapshot.now if is_deleted_by_plan else None
    ended_at = min(filter(None, (claim.interruption, claim.meta.deleted_at, planned_deletion_at)), default=None)
    if ended_at is None or _was_ready_long_enough(cluster, claim, ended_at):
        return None
    instance = cluster.instance_of_claim(claim)
    if claim.provider_id is None and instance is None:
        return None  # no instance was launched
    if has_drifted_before_initialization(claim):
        return None

    # EC2's state reasons begin with "Client." if a user or the instance itself acted, and otherwise with "Server.".
    state_reason = instance.state_reason if instance is not None else ""
    is_spot = claim.meta.labels.get(names.CAPACITY_TYPE) == "spot"
    is_reclaimed = is_spot and claim.interruption is not None and not state_reason.startswith("Client.")

    disruption_reason = read_disruption_reason(claim)
    is_removed_voluntarily = disruption_reason is not None and disruption_reason.code in _VOLUNTARY_REASON_CODES
    # A rebalance recommendation often starts a voluntary replacement just before EC2 reclaims the instance. That
    # reclaim still counts as a failure.
    if is_removed_voluntarily and not is_reclaimed:
        return None

    registration_timeout = timedelta(seconds=cluster.snapshot.settings.registration_timeout_seconds)
    has_timed_out = ended_at - (claim.meta.created_at or ended_at) >= registration_timeout
    has_powered_off = "InstanceInitiatedShutdown" in state_reason
    has_failed_status_check = names.FAILED_STATUS_CHECK in claim.meta.annotations
    return FailedLaunch(
        claim,
        ended_at,
        failed_to_start=(has_powered_off or has_timed_out) and not claim.is_true("Initialized"),
        is_ended_by_ec2=is_reclaimed or state_reason.startswith("Server.") or has_failed_status_check,
    )


def has_drifted_before_initialization(claim: NodeClaim) -> bool:
    """Return whether the NodeClaim's node has joined, and drifted before it was initialized.

    If such a node fails, that says nothing about the next one, which gets the edited NodePool or EC2NodeClass.
    """
    return claim.is_true("Drifted") and claim.is_true("Registered") and not claim.is_true("Initialized")


def _was_ready_long_enough(cluster: ClusterState, claim: NodeClaim, ended_at: datetime) -> bool:
    """Return whether the NodeClaim's node had been ready for ``MIN_SUCCESSFUL_UPTIME`` when it ended."""
    initialized_at = initialized_since(claim)
    if initialized_at is not None:
        return ended_at - initialized_at >= MIN_SUCCESSFUL_UPTIME

    # A NodeClaim that was rebuilt for an old instance (adopted) can end before it gets its Initialized condition. The
    # Node's label then shows that it was ready. If the Node was lost too, assume that it was.
    node = cluster.node_of(claim)
    is_adopted = names.ADOPTED_INSTANCE in claim.meta.annotations
    return is_adopted and (node is None or names.INITIALIZED in node.meta.labels)


def initialized_since(claim: NodeClaim) -> datetime | None:
    """Return when the NodeClaim's node was initialized, or None if it has not been."""
    return claim.changed_at("Initialized") if claim.is_true("Initialized") else None


def launch_error_message(cluster: ClusterState, claim_name: str | None) -> str:
    """Return EC2's last error message for a NodeClaim's launch, or "" if there is none or it has launched since."""
    claim = cluster.claims_by_name.get(ClaimName(claim_name or ""))
    if claim is None or claim.provider_id:
        return ""
    error = cluster.snapshot.in_process_state.launch_errors.get(claim.uid)
    if error is None:
        return ""
    return error.message or error.code
