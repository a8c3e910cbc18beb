"""Decides when a draining node gets the label that takes it out of its load balancers.

Normally that happens while its pods move. It waits if no other target is healthy, or if the node has a "local pod": one
that load balancers reach only through its own node. The exclusion takes such a pod out of service, as an eviction does.

A local pod may in turn wait for the exclusion (``local_pods``). ``ExclusionWait.ends_by_itself`` keeps the two from
waiting for each other.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from msgspec.structs import replace

from agent.core.draining.eviction_order import Drain, DrainBlocker, wait_timeout
from agent.core.draining.load_balancers.spare_replicas import may_stop_serving
from agent.core.draining.load_balancers.targets import (
    draining_nodes,
    first_target_healthy_at,
    is_excluded,
    is_load_balancer_target,
    is_working_target,
    joined_groups,
    reaction_time,
    why_last_target,
)
from agent.core.draining.workloads.service_endpoints import (
    has_node_ports,
    is_reached_via_own_node,
)
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.state.cluster import ClusterState, replacement_names_of
from agent.model import names
from agent.model.actions import Action, DisruptNode
from agent.model.kubernetes import Pod


class ExclusionWait(NamedTuple):
    """Why a draining node is not excluded from its load balancers yet."""

    blocker: DrainBlocker
    ends_by_itself: bool = False
    """Whether it ends because load balancers detect a new node, and not because a deadline cuts it short.

    Only then may a local pod wait for it too.
    """


def with_exclusion_deferred(cluster: ClusterState, actions: Sequence[Action]) -> tuple[Action, ...]:
    """Return the actions, with ``stays_in_load_balancers`` set on disruptions of nodes that load balancers may use.

    Such a node is then not excluded at once. Its drain decides when.
    """
    updated_actions = list(actions)
    for index, action in enumerate(actions):
        if isinstance(action, DisruptNode):
            claim = cluster.claims_by_name[names.ClaimName(action.claim.name)]
            node = cluster.node_of(claim)
            if node is not None and is_load_balancer_target(cluster, claim, node):
                updated_actions[index] = replace(action, stays_in_load_balancers=True)
    return tuple(updated_actions)


def exclusion_blocker(cluster: ClusterState, drain: Drain) -> DrainBlocker | None:
    """Return why the draining node stays in its load balancers for now, or None if it may be or is excluded."""
    wait = exclusion_wait(cluster, drain)
    return wait.blocker if wait is not None else None


def should_be_excluded(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether a draining fixed worker, or a node retained for its data, should have the exclusion label.

    This is False for a node that is no load balancer's target, for which ``exclusion_blocker`` returns None.
    """
    if is_excluded(drain.node):
        return True
    is_target = is_load_balancer_target(cluster, drain.disruption.claim, drain.node)
    return is_target and exclusion_blocker(cluster, drain) is None


def exclusion_wait(cluster: ClusterState, drain: Drain) -> ExclusionWait | None:
    """Return the first reason not to exclude the node yet, or None.

    Local pods and unread target groups delay the exclusion until ``exclude_by``. The lack of another target delays it
    up to the drain's deadline.
    """
    if not is_working_target(cluster, drain) or is_excluded(drain.node):
        return None
    now = cluster.snapshot.now
    deadline = drain.disruption.deadline
    if deadline is not None and now >= deadline:
        return None

    # DaemonSet pods, and pods that will be left Pending, are evicted only after the requests have stopped.
    pods_leaving_first = [
        pod for pod in drain.pods_to_wait_for if not pod.is_tied_to_node and not drain.will_leave_pending(pod)
    ]
    exclude_by = _exclusion_deadline(cluster, drain)
    if exclude_by is None or now < exclude_by:
        blocker = _unprepared_node_blocker(cluster, drain, pods_leaving_first, exclude_by)
        if blocker is not None:
            return ExclusionWait(blocker)

    awaits_new_node = any(
        pod.key not in drain.placements.ready_targets and needs_replacement_capacity(cluster, pod)
        for pod in pods_leaving_first
    )
    if (blocker := _last_target_blocker(cluster, drain, awaits_new_node)) is not None:
        return ExclusionWait(blocker)
    return _new_target_wait(cluster, drain, awaits_new_node)


def _unprepared_node_blocker(
    cluster: ClusterState, drain: Drain, pods_leaving_first: Sequence[Pod], exclude_by: datetime | None
) -> DrainBlocker | None:
    """Return a blocker while a local pod has to keep serving, or the node's target groups are unknown; else None."""
    for pod in pods_leaving_first:
        if is_reached_via_own_node(cluster, pod) and not may_stop_serving(cluster, drain, pod):
            return DrainBlocker("it stays in its load balancers until its pods have moved", next_at=exclude_by)
    known_groups = cluster.snapshot.target_groups or {}
    if any(arn not in known_groups for arn in joined_groups(drain)):
        overdue_at = drain.began_at + wait_timeout(cluster)
        return DrainBlocker("its target groups have not been read yet", next_at=exclude_by, overdue_at=overdue_at)
    return None


def _exclusion_deadline(cluster: ClusterState, drain: Drain) -> datetime | None:
    """Return when the node must be excluded so that requests stop by its deadline, or None without a deadline."""
    deadline = drain.disruption.deadline
    if deadline is None:
        return None
    # Even in a short drain, the pods get the first half to move while the node still serves.
    half_of_drain = (deadline - drain.began_at) / 2
    return deadline - min(reaction_time(cluster), half_of_drain)


def _last_target_blocker(cluster: ClusterState, drain: Drain, awaits_new_node: bool) -> DrainBlocker | None:
    """Return a blocker if the node is a target group's last target, else None.

    It lasts up to the deadline, because without the node all requests fail.
    """
    disruption = drain.disruption
    another_target_may_come = awaits_new_node or cluster.once(_has_usable_or_starting_claim)
    cause = why_last_target(cluster, drain.node)
    if not cause:
        return None
    # If no other target can come, two kinds of nodes stop waiting. One is a node whose removal the user has ordered.
    # The other belongs to a deleted NodePool, and keeps its own replacement from launching (maxNodes, maxPricePerHour).
    frees_cap = disruption.waits_after_pool_deletion and drain.evicts_stranded_pods
    if (disruption.may_leave_pods_pending or frees_cap) and not another_target_may_come:
        return None
    command = "`aws elbv2 describe-target-health --target-group-arn ARN`"
    message = f"it stays in its load balancers, because {cause}; see: {command}"
    return DrainBlocker(message, next_at=disruption.deadline, overdue_at=drain.began_at + wait_timeout(cluster))


def _new_target_wait(cluster: ClusterState, drain: Drain, awaits_new_node: bool) -> ExclusionWait | None:
    """Return a wait until load balancers should have started to use the nodes that take over, else None."""
    now = cluster.snapshot.now
    deadline = drain.disruption.deadline
    message = "it stays in its load balancers until they start to send requests to the nodes that replace it"

    # The load balancers in front of node ports cannot be asked, so a timer stands in for their health checks.
    first_target_at = cluster.once(first_target_healthy_at) if cluster.once(has_node_ports) else now
    if first_target_at is None:  # no other worker is a target yet
        return ExclusionWait(DrainBlocker(message, next_at=deadline)) if awaits_new_node else None

    replacements_at = max([now, *_replacements_healthy_at(cluster, drain)])
    if deadline is not None:
        # Other targets can carry the requests, so exclude the node while load balancers still have time to react.
        replacements_at = min(replacements_at, deadline - reaction_time(cluster))
    until = max(first_target_at, replacements_at)
    if now >= until:
        return None
    if deadline is None:
        return ExclusionWait(DrainBlocker(message, next_at=until), ends_by_itself=True)
    is_cut_short = until >= deadline or until == _exclusion_deadline(cluster, drain)
    return ExclusionWait(DrainBlocker(message, next_at=min(until, deadline)), ends_by_itself=not is_cut_short)


def _has_usable_or_starting_claim(cluster: ClusterState) -> bool:
    """Return whether one of Joinery's nodes is starting or Ready, and is not being removed."""
    for claim in cluster.snapshot.claims:
        if claim.is_being_removed:
            continue
        node = cluster.node_of(claim)
        if not claim.is_true("Initialized") or (node is not None and node.ready == "True"):
            return True
    return False


def _replacements_healthy_at(cluster: ClusterState, drain: Drain) -> Iterator[datetime]:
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
