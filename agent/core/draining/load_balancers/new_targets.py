"""Estimates when load balancers will use the nodes that take over from a draining node.

The load balancers in front of node ports cannot be asked, so a timer stands in for their health checks: a node is
*expected* to get requests one ``reaction_time`` after it has become ready.
"""

from collections.abc import Iterator
from datetime import datetime

from agent.core.draining.drain_state import Drain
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


def takeover_expected_at(cluster: ClusterState, drain: Drain) -> datetime | None:
    """Return when other nodes should carry the node's requests, or None if no other worker is a target yet."""
    now = cluster.snapshot.now
    first_target_at = cluster.once(first_target_expected_at) if cluster.once(has_node_ports) else now
    if first_target_at is None:
        return None
    replacements_at = max([now, *_replacements_expected_at(cluster, drain)])
    deadline = drain.disruption.deadline
    if deadline is not None:
        # The first target can carry the requests, so leave load balancers the time to react to the node's exclusion.
        replacements_at = min(replacements_at, deadline - reaction_time(cluster))
    return max(first_target_at, replacements_at)


def first_target_expected_at(cluster: ClusterState) -> datetime | None:
    """Return from when on load balancers should use some worker that is in service, or None if there is none."""
    out_of_service = cluster.once(nodes_out_of_service)
    expected_times: list[datetime] = []
    for state_node in state_nodes_of(cluster):
        node = state_node.node
        claim = state_node.claim
        if node is None or node.name in out_of_service or node.is_control_plane:
            continue
        ready_at = claim.changed_at("Initialized") if claim is not None else node.ready_since
        # Without a time to count from, there is no timer to wait for.
        expected_times.append(ready_at + reaction_time(cluster) if ready_at is not None else cluster.snapshot.now)
    return min(expected_times, default=None)


def _replacements_expected_at(cluster: ClusterState, drain: Drain) -> Iterator[datetime]:
    """Yield when load balancers should use each of the node's replacements that is not known to be healthy yet."""
    claim = drain.disruption.claim
    is_only_drain = cluster.once(draining_nodes).keys() <= {drain.node.name}
    # Load balancers can spare a single node, and the underused nodes that consolidation removes.
    if claim is None or drain.disruption.is_consolidation_without_deadline or is_only_drain:
        return
    groups = cluster.snapshot.target_groups or {}
    arns = joined_groups(drain)
    for replacement_name in replacement_names_of(claim):
        replacement = cluster.claims_by_name.get(replacement_name)
        if replacement is None:
            continue
        instance_id = cluster.instance_id_of_node(replacement.node_name)
        if arns and all(arn in groups and instance_id in groups[arn].healthy for arn in arns):
            continue
        initialized_at = replacement.changed_at("Initialized")
        if initialized_at is not None:
            yield initialized_at + reaction_time(cluster)
