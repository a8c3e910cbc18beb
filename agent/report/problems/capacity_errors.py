"""Reports the launches that EC2 has rejected, and the offerings for which it has no capacity.

Most of these errors need no action, because Joinery launches something else. So they raise an alert only if the user
has to fix the cause. An *offering* is an instance type in one zone with one capacity type.
"""

from collections.abc import Iterator
from datetime import timedelta
from typing import Final

import msgspec

from agent.aws.capacity_error_codes import PLACEMENT_GROUP_FULL, PLACEMENT_GROUP_IN_OTHER_ZONE, SPOT_ROLE_MISSING
from agent.core.disruption_blockers.blocker import BlockerKind
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.plan import Plan
from agent.report.problems.titles_and_topics import launch_rejected_problem
from agent.report.status_document import Problem

_BLOCKERS_AWAITING_NEW_NODE: Final = frozenset(
    {BlockerKind.NO_TARGET_NODE, BlockerKind.NO_REPLACEMENT, BlockerKind.BACKOFF}
)
"""The disruption blockers that a successful launch would remove."""
_RECENT_LAUNCH_AGE: Final = timedelta(minutes=5)
_QUOTA: Final = (
    "the AWS account's EC2 quota is too low to launch {}; raise it in Service Quotas; to see the quotas: "
    "`joinery check`"
)
_EC2_ERROR_TEXTS: Final = {
    "VcpuLimitExceeded": _QUOTA,
    "MaxSpotInstanceCountExceeded": _QUOTA,
    "InstanceLimitExceeded": _QUOTA,
    "FreePlan": "the account's Free plan does not include {}",
    "Unsupported": "EC2 does not offer {}",
    "InvalidFleetConfiguration": "EC2 does not offer {}",
    PLACEMENT_GROUP_FULL: "EC2 cannot launch {}, because the group is at its limit of seven instances per zone",
    PLACEMENT_GROUP_IN_OTHER_ZONE: (
        "EC2 cannot launch {}, because the group's existing instances are in a different zone"
    ),
    "InsufficientFreeAddressesInSubnet": "a subnet has no free addresses in {}",
    SPOT_ROLE_MISSING: (
        "EC2 cannot launch {}, because the account lacks the service-linked role for spot; to create the role: "
        "`aws iam create-service-linked-role --aws-service-name spot.amazonaws.com`"
    ),
}
"""Message templates for the EC2 error codes that do not mean a lack of capacity. ``{}`` is the offering."""


def lacks_capacity(plan: Plan, pool_name: str) -> bool:
    """Return whether some pod gets no node from the NodePool because EC2 has no capacity."""
    for failure in plan.scheduling_failures:
        for reason_pool, reason in failure.reasons:
            if reason_pool == pool_name and reason.code == "InsufficientCapacity":
                return True
    return False


def find_capacity_problems(cluster: ClusterState, plan: Plan) -> Iterator[Problem]:
    """Yield a problem for each NodePool whose launches EC2 rejects, and for each offering that is unavailable now."""
    errors = [error for error in plan.in_process_state.capacity_errors if error.until > cluster.snapshot.now]

    # An error has a message only if its cause was not a lack of capacity.
    rejection_by_pool = {error.pool: error for error in errors if error.message}
    for pool_name, error in sorted(rejection_by_pool.items()):
        # An error is remembered for some minutes, but needs no action once it affects nothing.
        is_over = not _still_affects_pool(cluster, plan, error)
        verb = "recently rejected" if is_over else "keeps rejecting"
        message = (
            f"EC2 {verb} launches of NodePool {pool_name}: {error.message}; to test the permissions and settings "
            "that a launch needs: `joinery check`"
        )
        yield msgspec.structs.replace(launch_rejected_problem("NodePool", pool_name, message), handled=is_over)

    for error in errors:
        if not error.message:
            yield _unavailable_offering_problem(error)


def _unavailable_offering_problem(error: CapacityError) -> Problem:
    location = ""
    if error.subnet:
        location = f"({error.subnet})"
    elif error.placement_group:
        location = f"in placement group {error.placement_group}"
    offering = " ".join(part for part in (error.capacity_type, error.instance_type, error.zone, location) if part)

    cause = _EC2_ERROR_TEXTS.get(error.code, "EC2 has no capacity for {}").format(offering or "the requested instances")
    message = f"{cause}; the next attempt is after {error.until:%H:%M} UTC"
    title = f"EC2 cannot launch {offering}"
    # Joinery uses other offerings meanwhile. But only the user can create the service-linked role for spot.
    needs_no_action = error.code != SPOT_ROLE_MISSING
    return Problem(
        "Offering", offering, "InsufficientCapacity", message, title, handled=needs_no_action, topic="offerings"
    )


def _still_affects_pool(cluster: ClusterState, plan: Plan, error: CapacityError) -> bool:
    """Return whether anything waits for a node of the error's pool, or has just got another capacity type instead."""
    pool = cluster.pools_by_name.get(names.PoolName(error.pool))
    if pool is None:
        # An error without a pool is that of a NodeClaim which was created by hand. Otherwise the pool was deleted.
        return not error.pool
    if lacks_capacity(plan, pool.name):
        return True

    claims = [claim for claim in cluster.snapshot.claims if claim.pool == pool.name]
    lacks_static_replicas = len(claims) < (pool.replicas or 0)
    has_unlaunched_claim = any(claim.provider_id is None for claim in claims)
    has_planned_launch = any(launch.draft.pool == pool.name for launch in plan.launches)
    if lacks_static_replicas or has_unlaunched_claim or has_planned_launch:
        return True

    node_names = {claim.node_name for claim in claims}
    if any(blocked.node in node_names and blocked.kind in _BLOCKERS_AWAITING_NEW_NODE for blocked in plan.blocked):
        return True

    # For example, EC2 rejects spot launches, and the pool has just launched an on-demand node instead.
    for claim in claims:
        is_recent = claim.meta.created_at is not None and plan.now - claim.meta.created_at < _RECENT_LAUNCH_AGE
        if is_recent and error.capacity_type and error.capacity_type != claim.meta.labels.get(names.CAPACITY_TYPE):
            return True
    return False
