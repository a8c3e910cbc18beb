"""Keeps a draining node running until load balancers have stopped sending requests to it.

They take minutes to react to the exclusion label. Until then, DaemonSet pods remain too, as they carry the traffic.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

from agent.core.draining.drain_state import Drain, DrainBlocker
from agent.core.draining.load_balancers.exclusion import exclusion_blocker
from agent.core.draining.load_balancers.new_targets import first_target_expected_at
from agent.core.draining.load_balancers.targets import (
    exclusion_time,
    is_excluded,
    joined_groups,
    reaction_time,
    waits_for_load_balancers,
)
from agent.core.state.cluster import ClusterState
from agent.model.target_groups import group_name

DEREGISTERED_WITHIN: Final = timedelta(minutes=5)
"""How much longer a node waits while it cannot be deregistered from a target group."""
MAX_DEREGISTRATION_DELAY: Final = timedelta(hours=1)
"""The longest deregistration delay that a target group can have."""


def termination_blocker(cluster: ClusterState, drain: Drain) -> DrainBlocker | None:
    """Return a blocker while load balancers may still send requests to the node, else None."""
    if not is_excluded(drain.node):
        return exclusion_blocker(cluster, drain)
    excluded_at = exclusion_time(cluster, drain.node)
    if excluded_at is None or not waits_for_load_balancers(cluster, drain):
        return None
    is_ordered_by_user = drain.disruption.may_leave_pods_pending
    if is_ordered_by_user and cluster.once(first_target_expected_at) is None:
        return None  # no other node could take its requests, and its replacement may need its capacity

    deadline = drain.disruption.deadline
    for cause, timeout_at in _causes_of_late_requests(cluster, drain, excluded_at):
        until = timeout_at if deadline is None else min(timeout_at, deadline)
        if cluster.snapshot.now < until:
            return DrainBlocker(f"{cause}, at most until {until:%H:%M:%S} UTC", next_at=until)
    return None


def _causes_of_late_requests(
    cluster: ClusterState, drain: Drain, excluded_at: datetime
) -> Iterator[tuple[str, datetime]]:
    """Yield each reason why an excluded node may still get requests, with the time until which that is waited for."""
    reacted_at = excluded_at + reaction_time(cluster)
    yield "load balancers may still send it requests", reacted_at
    for arn in joined_groups(drain):
        yield f"it is still in target group {group_name(arn)}", reacted_at + DEREGISTERED_WITHIN

    groups = cluster.snapshot.target_groups
    if groups is None:
        return
    claim = drain.disruption.claim
    if claim is not None and any(arn not in groups for arn in cluster.target_groups_of(claim)):
        # A daemon that has just started does not know whether these groups are still draining the instance.
        yield "its target groups have not been read yet", reacted_at + DEREGISTERED_WITHIN
    for arn, group in groups.items():
        if cluster.instance_id_of_node(drain.node.name) in group.draining:
            yield f"target group {group_name(arn)} is draining it", excluded_at + MAX_DEREGISTRATION_DELAY
