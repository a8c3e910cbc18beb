"""Registers Joinery's nodes in the target groups that their classes name, and deregisters them."""

from collections.abc import Mapping

from agent.core.draining.load_balancer_draining import has_other_target, is_excluded
from agent.core.state.cluster import ClusterState, target
from agent.model.actions import SetTargetGroups
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.model.target_groups import TargetGroup, group_name, target_groups_in


def target_group_changes(cluster: ClusterState) -> tuple[SetTargetGroups, ...]:
    """Return the actions that put initialized nodes into their classes' target groups, and take excluded ones out."""
    groups = cluster.snapshot.target_groups
    if groups is None:
        return ()
    changes = (_change_of(cluster, claim, groups) for claim in cluster.snapshot.claims)
    return tuple(change for change in changes if change is not None)


def _change_of(cluster: ClusterState, claim: NodeClaim, groups: Mapping[str, TargetGroup]) -> SetTargetGroups | None:
    """Return the action that brings the target groups of the claim's instance up to date, or None."""
    wanted = cluster.target_groups_of(claim)
    recorded = target_groups_in(claim.meta)
    if not (wanted or recorded) or not claim.is_true("Initialized") or claim.name in cluster.snapshot.busy:
        return None
    node = cluster.node_of(claim)
    machine = cluster.machine_of(claim)
    if node is None or machine is None:
        return None
    # A last target stays in its groups until its machine ends. It would then get requests until its checks have failed.
    has_ended = machine.state == "shutting-down" and claim.meta.deleted_at is not None
    if machine.state != "running" and not has_ended:
        return None
    readable = [arn for arn in wanted if arn in groups and not groups[arn].fault]
    registered = [arn for arn in readable if machine.id in groups[arn].registered]

    join = list[str]()
    leave = list[str]()
    if has_ended:
        leave += recorded
    elif is_excluded(node):
        leave += recorded
        if claim.meta.deleted_at is not None:
            leave += registered  # a process may have died between a registration and its record
    elif (departure := cluster.departure(claim)) is not None and departure.is_reclaimed:
        # Load balancers need minutes to let go. So no group waits for another, in which the node is the last target.
        leave += [arn for arn in recorded if arn in groups and has_other_target(cluster, node, groups[arn])]
    else:
        removed = set(readable) - set(registered)
        missing = [arn for arn in wanted if arn not in recorded or arn in removed]
        join += [arn for arn in missing if arn not in groups or not groups[arn].is_gone]
        # It leaves an old group only once it is in all new ones, so that a mistyped ARN empties nothing.
        if not missing and claim.node_class in cluster.node_class:
            leave += [arn for arn in recorded if arn not in wanted]
    if not (join or leave):
        return None
    leave = list(dict.fromkeys(leave))
    verb = "joins" if join else "leaves"
    reason = Reason("TargetGroups", f"node {node.name} {verb} target group {', '.join(map(group_name, join or leave))}")
    return SetTargetGroups(reason, target(claim.meta), machine.id, tuple(join), tuple(leave))


def notices(cluster: ClusterState) -> tuple[Notice, ...]:
    """Return a warning for each target group of a class that cannot be read."""
    groups = cluster.snapshot.target_groups or {}
    warnings = list[Notice]()
    for node_class in cluster.snapshot.classes:
        for arn in node_class.target_groups:
            if arn in groups and groups[arn].fault:
                sentence = f"target group {group_name(arn)} cannot be read: {groups[arn].fault}"
                reason = Reason("TargetGroupUnreadable", f"{sentence}; to test its ARN and the rights: `joinery check`")
                warnings.append(Notice("EC2NodeClass", node_class.name, reason, uid=node_class.meta.uid))
    return tuple(warnings)
