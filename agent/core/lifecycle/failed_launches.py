"""Says whether a NodeClaim's launch has failed, and how. Every lesson that is drawn from a launch starts here.

A launch has failed if it gave an instance, and that ended before its node had been ready for ``STEADY``. The lessons
differ only in which failures they count:

* ``launch_backoff`` delays the next purchase after any of them.
* ``failed_joins`` avoids a zone or type, and ``image_tests`` an image, after a machine has failed to start.
* ``failing_pools`` reports a pool whose nodes fail to start, until one works.
* ``short_lived_capacity`` avoids capacity that EC2 takes away.
* ``state_between_cycles`` counts the machines that never joined, for a pool's protected mode.
"""

from datetime import datetime, timedelta
from typing import Final, NamedTuple

from agent.core.state.cluster import ClusterState
from agent.core.state.leaving_nodes import REASONS, Urgency, marked_reason
from agent.model import names
from agent.model.kubernetes import NodeClaim

STEADY: Final = timedelta(minutes=5)
"""A node that was ready for this long counts as a successful launch, whatever happens to it later."""
NOT_WANTED: Final = frozenset(code for code, policy in REASONS.items() if policy.urgency < Urgency.REPAIR)
"""Reasons for which a node goes because Joinery decided so."""


class FailedLaunch(NamedTuple):
    """A claim whose instance ended too early."""

    claim: NodeClaim
    ended_at: datetime
    """When EC2 gave notice or the claim was deleted, whichever came first. The replacement is launched from then on."""
    failed_to_start: bool
    """Whether the machine had its chance to become a ready node: it ran out of time, or gave up and powered off."""
    is_ended_by_ec2: bool
    """Whether EC2 took the instance back, ended it for a fault of its own, or found it dead."""


def failed_launches(cluster: ClusterState) -> list[FailedLaunch]:
    """Return the failed launches of the existing pools. Those of `joinery try` are left out, and teach nothing."""
    claims = (claim for claim in cluster.snapshot.claims if claim.pool in cluster.pool and not claim.is_trial)
    failures = (failed_launch(cluster, claim) for claim in claims)
    return [failure for failure in failures if failure is not None]


def failed_launch(cluster: ClusterState, claim: NodeClaim, *, is_given_up: bool = False) -> FailedLaunch | None:
    """Return how the claim's launch has failed, or None if it has not. ``is_given_up``: this plan deletes the claim."""
    ends = (claim.interruption, claim.meta.deleted_at, cluster.snapshot.now if is_given_up else None)
    ended_at = min(filter(None, ends), default=None)
    if ended_at is None or _was_steady(cluster, claim, ended_at):
        return None
    machine = cluster.machine_of(claim)
    if claim.provider_id is None and machine is None:
        return None  # nothing was bought; EC2's refusals are remembered as capacity errors
    if is_outdated_at_start(claim):
        return None

    cause = machine.state_reason if machine is not None else ""
    timeout = timedelta(seconds=cluster.snapshot.settings.registration_timeout_seconds)
    had_its_chance = "InstanceInitiatedShutdown" in cause or ended_at - (claim.meta.created_at or ended_at) >= timeout
    # EC2's causes begin with "Client." if the account's owner or the machine acted, and else with "Server.".
    is_spot = claim.meta.labels.get(names.CAPACITY_TYPE) == "spot"
    is_reclaimed = is_spot and claim.interruption is not None and not cause.startswith("Client.")
    marked = marked_reason(claim)
    # EC2 often recommends replacing a spot node just before it takes it, which is no less a failure.
    if marked is not None and marked.code in NOT_WANTED and not is_reclaimed:
        return None  # Joinery gave it back, for example because it was empty
    return FailedLaunch(
        claim,
        ended_at,
        failed_to_start=had_its_chance and not claim.is_true("Initialized"),
        is_ended_by_ec2=is_reclaimed or cause.startswith("Server.") or names.FAILED_CHECK in claim.meta.annotations,
    )


def is_outdated_at_start(claim: NodeClaim) -> bool:
    """Return whether the claim's node has joined, and drifted before it was initialized.

    If it fails, that says nothing about the next node, which is launched with the edited pool or class.
    """
    return claim.is_true("Drifted") and claim.is_true("Registered") and not claim.is_true("Initialized")


def _was_steady(cluster: ClusterState, claim: NodeClaim, ended_at: datetime) -> bool:
    """Return whether the claim's node had been ready for ``STEADY`` when it ended."""
    ready = ready_since(claim)
    if ready is not None:
        return ended_at - ready >= STEADY
    # A rebuilt claim can end before it records that its node has long been ready, or the Node was lost too.
    node = cluster.node_of(claim)
    return names.ADOPT in claim.meta.annotations and (node is None or names.INITIALIZED in node.meta.labels)


def ready_since(claim: NodeClaim) -> datetime | None:
    """Return when the claim's node was initialized, or None if it has not been."""
    return claim.changed_at("Initialized") if claim.is_true("Initialized") else None
