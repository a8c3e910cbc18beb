"""Estimates when load balancers will use the nodes that take over from a draining node.

A *target* is a node to which a load balancer sends requests. Only target groups report whether a target is healthy.
Otherwise a timer stands in: a node is *expected* to get requests one ``reaction_time`` after it has become ready.
"""

from collections.abc import Iterator
from datetime import datetime

from agent.core.draining.drain_state import Drain, wait_timeout
from agent.core.draining.load_balancers.targets import (
    draining_nodes,
    joined_groups,
    nodes_out_of_service,
    reaction_time,
)
from agent.core.draining.workloads.service_endpoints import has_node_ports
from agent.core.state.cluster import ClusterState
from agent.core.state.replacement_progress import replacement_names_of
from agent.core.state.state_nodes import state_nodes_of
from agent.model.kubernetes import NodeClaim


def takeover_expected_at(cluster: ClusterState, drain: Drain) -> datetime | None:
    """Return when other nodes should carry the node's requests, or None if no other worker is in service yet.

    That is the later of two times:

    * When the first worker gets requests. The deadline does not shorten this, because until then they would all fail.
    * When all of the node's replacements do. The first worker can stand in for them, so this wait is cut short one
      ``reaction_time`` before the deadline, which load balancers need to stop using the draining node.
    """
    now = cluster.snapshot.now
    first_target_at = cluster.once(first_target_expected_at) if cluster.once(has_node_ports) else now
    if first_target_at is None:
        return None
    replacements_at = max([now, *_replacements_expected_at(cluster, drain)])
    deadline = drain.disruption.deadline
    if deadline is not None:
        replacements_at = min(replacements_at, deadline - reaction_time(cluster))
    return max(first_target_at, replacements_at)


def first_target_expected_at(cluster: ClusterState) -> datetime | None:
    """Return when load balancers should first use some worker, or None if no worker is in service or about to be."""
    now = cluster.snapshot.now
    out_of_service = cluster.once(nodes_out_of_service)
    expected_times: list[datetime] = []
    for state_node in state_nodes_of(cluster):
        node = state_node.node
        claim = state_node.claim
        if node is None or node.name in out_of_service or node.is_control_plane:
            continue
        if claim is not None and not claim.is_true("Initialized"):
            # It is no target yet, and its timer has not started. It may never start, so the wait for that is limited.
            if node.ready_since is not None and now < (gives_up_at := node.ready_since + wait_timeout(cluster)):
                expected_times.append(gives_up_at)
            continue
        ready_at = claim.changed_at("Initialized") if claim is not None else node.ready_since
        # The Node is Ready. If no time is recorded for the timer to count from, it is assumed to get requests now.
        expected_times.append(ready_at + reaction_time(cluster) if ready_at is not None else now)
    return min(expected_times, default=None)


def _replacements_expected_at(cluster: ClusterState, drain: Drain) -> Iterator[datetime]:
    """Yield when load balancers should use each of the node's replacements that is not known to be healthy yet.

    A replacement without an Initialized time has no timer yet. Only the wait for the first worker covers that case.
    """
    claim = drain.disruption.claim
    if claim is None or _is_capacity_spare(cluster, drain):
        return
    for replacement_name in replacement_names_of(claim):
        replacement = cluster.claims_by_name.get(replacement_name)
        if replacement is None or _is_healthy_in_all_groups(cluster, replacement, joined_groups(drain)):
            continue
        if (initialized_at := replacement.changed_at("Initialized")) is not None:
            yield initialized_at + reaction_time(cluster)


def _is_capacity_spare(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the other targets can take the node's load: it is underused, or the only one that is draining."""
    is_only_drain = cluster.once(draining_nodes).keys() <= {drain.node.name}
    return drain.disruption.is_consolidation_without_deadline or is_only_drain


def _is_healthy_in_all_groups(cluster: ClusterState, claim: NodeClaim, arns: tuple[str, ...]) -> bool:
    """Return whether there are target groups to ask, and each of them reports the instance as healthy."""
    groups = cluster.snapshot.target_groups or {}
    instance_id = cluster.instance_id_of_node(claim.node_name)
    return bool(arns) and all(arn in groups and instance_id in groups[arn].healthy for arn in arns)
