"""Decides when a draining node gets the label that takes it out of its load balancers.

Normally that happens at once, while its pods move. Four waits can delay it, and the first that applies is reported:

1. A *local pod*, which load balancers reach only through this node, cannot be spared. Ends when it can, or has moved.
2. The node's target groups are unread. Ends when the daemon has read them.
3. The node is a group's last target. Ends when the group has another, or none can come and the removal is forced.
4. Load balancers do not use the nodes that take over yet. Ends by a timer (``new_targets``).

A drain's deadline ends every wait. Waits 1 and 2 end earlier, at ``exclude_by``, so that load balancers have time to
react. Wait 4 ends by then too, unless they use no other worker yet.

Local pods may in turn wait for the exclusion (``local_pods``), but only for wait 4's timer, which runs without them.
A blocker's ``next_at`` says when to check again, and its ``overdue_at`` when to warn the user.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from msgspec.structs import replace

from agent.core.draining.drain_state import Drain, DrainBlocker, wait_timeout
from agent.core.draining.load_balancers.new_targets import takeover_expected_at
from agent.core.draining.load_balancers.spare_replicas import may_stop_serving
from agent.core.draining.load_balancers.targets import (
    is_excluded,
    is_load_balancer_target,
    joined_groups,
    reaction_time,
    waits_for_load_balancers,
    why_last_target,
)
from agent.core.draining.workloads.service_endpoints import is_reached_via_own_node
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Action, DisruptNode
from agent.model.kubernetes import Pod


class ExclusionWait(NamedTuple):
    """Why a draining node is not excluded from its load balancers yet."""

    blocker: DrainBlocker
    holds_local_pods: bool = False
    """Whether local pods wait too. True only while wait 4 is expected to end with a takeover, and not be cut short."""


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
    """Return whether the node has the exclusion label, or is a load balancer's target and may get the label now.

    This is for nodes that keep running: fixed workers, which Joinery did not launch, and nodes retained for their data.
    """
    if is_excluded(drain.node):
        return True
    is_target = is_load_balancer_target(cluster, drain.disruption.claim, drain.node)
    return is_target and exclusion_blocker(cluster, drain) is None


def exclusion_wait(cluster: ClusterState, drain: Drain) -> ExclusionWait | None:
    """Return the first of the four waits that applies, or None."""
    if not waits_for_load_balancers(cluster, drain) or is_excluded(drain.node):
        return None  # the node is dead, is no load balancer's target, or has the label already
    now = cluster.snapshot.now
    deadline = drain.disruption.deadline
    if deadline is not None and now >= deadline:
        return None

    exclude_by = _exclude_by(cluster, drain)
    if exclude_by is None or now < exclude_by:
        blocker = _local_pod_blocker(cluster, drain, exclude_by) or _unread_groups_blocker(cluster, drain, exclude_by)
        if blocker is not None:
            return ExclusionWait(blocker)
    if (blocker := _last_target_blocker(cluster, drain)) is not None:
        return ExclusionWait(blocker)
    return _new_target_wait(cluster, drain, exclude_by)


def _exclude_by(cluster: ClusterState, drain: Drain) -> datetime | None:
    """Return when the node must be excluded so that requests stop by its deadline, or None without a deadline."""
    deadline = drain.disruption.deadline
    if deadline is None:
        return None
    # Even in a short drain, the pods get the first half to move while the node still serves.
    half_of_drain = (deadline - drain.began_at) / 2
    return deadline - min(reaction_time(cluster), half_of_drain)


def _local_pod_blocker(cluster: ClusterState, drain: Drain, exclude_by: datetime | None) -> DrainBlocker | None:
    """Wait 1: the exclusion would take a local pod out of service that its workload cannot spare."""
    for pod in _pods_leaving_first(drain):
        if is_reached_via_own_node(cluster, pod) and not may_stop_serving(cluster, drain, pod):
            return DrainBlocker("it stays in its load balancers until its pods have moved", next_at=exclude_by)
    return None


def _unread_groups_blocker(cluster: ClusterState, drain: Drain, exclude_by: datetime | None) -> DrainBlocker | None:
    """Wait 2: until its target groups are read, it is not known whether the node is their last target."""
    known_groups = cluster.snapshot.target_groups or {}
    if all(arn in known_groups for arn in joined_groups(drain)):
        return None
    overdue_at = drain.began_at + wait_timeout(cluster)
    return DrainBlocker("its target groups have not been read yet", next_at=exclude_by, overdue_at=overdue_at)


def _last_target_blocker(cluster: ClusterState, drain: Drain) -> DrainBlocker | None:
    """Wait 3: it lasts up to the deadline, because without a group's last target all its requests fail."""
    cause = why_last_target(cluster, drain.node)
    if not cause or _gives_up_waiting_for_target(cluster, drain):
        return None
    command = "`aws elbv2 describe-target-health --target-group-arn ARN`"
    message = f"it stays in its load balancers, because {cause}; see: {command}"
    return DrainBlocker(message, next_at=drain.disruption.deadline, overdue_at=drain.began_at + wait_timeout(cluster))


def _gives_up_waiting_for_target(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the node must be removed even as the last target, and no other node is about to become one."""
    is_ordered_by_user = drain.disruption.may_leave_pods_pending  # the flag is set when the user demands a removal
    # A deleted pool's drain evicts pods that fit nowhere only if this node keeps its replacement from launching.
    blocks_own_replacement = drain.disruption.waits_after_pool_deletion and drain.evicts_stranded_pods
    another_target_may_come = _awaits_new_node(cluster, drain) or cluster.once(_has_usable_or_starting_claim)
    return (is_ordered_by_user or blocks_own_replacement) and not another_target_may_come


def _new_target_wait(cluster: ClusterState, drain: Drain, exclude_by: datetime | None) -> ExclusionWait | None:
    """Wait 4: load balancers need time to find the nodes that take over."""
    takeover_at = takeover_expected_at(cluster, drain)
    # While no other worker is in service, no timer runs. Then wait only if one is needed for this node's pods.
    must_wait = _awaits_new_node(cluster, drain) if takeover_at is None else cluster.snapshot.now < takeover_at
    if not must_wait:
        return None

    message = "it stays in its load balancers until they start to send requests to the nodes that replace it"
    deadline = drain.disruption.deadline
    if takeover_at is None or (deadline is not None and takeover_at >= deadline):
        return ExclusionWait(DrainBlocker(message, next_at=deadline))
    # The timer gives up on late replacements one reaction time before the deadline, which is normally ``exclude_by``.
    # In a short drain it is earlier, and local pods wait for it as for a takeover.
    is_cut_short = takeover_at == exclude_by
    return ExclusionWait(DrainBlocker(message, next_at=takeover_at), holds_local_pods=not is_cut_short)


def _pods_leaving_first(drain: Drain) -> list[Pod]:
    """Leave out DaemonSet pods and pods that will stay Pending, which are evicted only after the requests stop."""
    return [pod for pod in drain.pods_to_wait_for if not pod.is_tied_to_node and not drain.will_leave_pending(pod)]


def _awaits_new_node(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether a pod needs capacity elsewhere, and no node can start it yet."""
    return any(
        pod.key not in drain.placements.ready_targets and needs_replacement_capacity(cluster, pod)
        for pod in _pods_leaving_first(drain)
    )


def _has_usable_or_starting_claim(cluster: ClusterState) -> bool:
    """Return whether one of Joinery's nodes is starting or Ready, and is not being removed."""
    for claim in cluster.snapshot.claims:
        if claim.is_being_removed:
            continue
        node = cluster.node_of(claim)
        if not claim.is_true("Initialized") or (node is not None and node.ready == "True"):
            return True
    return False
