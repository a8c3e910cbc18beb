"""Registers Joinery's instances in the ELB target groups that their EC2NodeClass names, and deregisters them.

An Auto Scaling group does this for its instances, so a cluster that moves to Joinery needs a substitute. Each cycle
compares three things for every NodeClaim: the groups that its EC2NodeClass names, those that ``SetTargetGroups`` has
recorded in the NodeClaim's annotation joinery.sh/target-groups, and those in which AWS lists the instance.

``load_balancers.exclusion`` decides when a draining node may leave its groups. It then gets the exclusion label.
"""

from collections.abc import Mapping

from agent.core.draining.load_balancers.targets import has_other_target, is_excluded
from agent.core.state.cluster import ClusterState, object_ref
from agent.model.actions import SetTargetGroups
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.model.target_groups import TargetGroup, group_name, target_groups_in


def target_group_changes(cluster: ClusterState) -> tuple[SetTargetGroups, ...]:
    """Return the actions that register initialized nodes in their target groups, and deregister excluded ones."""
    groups = cluster.snapshot.target_groups
    if groups is None:
        return ()
    changes = (_change_for(cluster, claim, groups) for claim in cluster.snapshot.claims)
    return tuple(change for change in changes if change is not None)


def _change_for(cluster: ClusterState, claim: NodeClaim, groups: Mapping[str, TargetGroup]) -> SetTargetGroups | None:
    """Return the action that updates the target groups of the NodeClaim's instance, or None if nothing changes.

    ``groups`` are the target groups that have been read from AWS, by ARN. One that is absent has not been read yet.
    """
    desired_arns = cluster.target_groups_of(claim)
    recorded_arns = target_groups_in(claim.meta)
    if not (desired_arns or recorded_arns):
        return None
    if not claim.is_true("Initialized") or claim.name in cluster.snapshot.busy:
        return None
    node = cluster.node_of(claim)
    instance = cluster.instance_of_claim(claim)
    if node is None or instance is None:
        return None
    is_terminating = instance.state == "shutting-down" and claim.meta.deleted_at is not None
    if instance.state != "running" and not is_terminating:
        return None

    readable_arns = [arn for arn in desired_arns if arn in groups and not groups[arn].fault]
    registered_arns = [arn for arn in readable_arns if instance.id in groups[arn].registered]
    to_join: list[str] = []
    to_leave: list[str] = []
    if is_terminating:
        # A group's last target stays registered until now. If left in, it gets requests until its health checks fail.
        to_leave += recorded_arns
    elif is_excluded(node):
        to_leave += recorded_arns
        if claim.meta.deleted_at is not None:
            to_leave += registered_arns  # the daemon may have died between a registration and its record
    elif (disruption := cluster.disruption_of(claim)) is not None and disruption.is_reclaimed:
        # EC2 takes the instance within minutes, and deregistration takes as long. So leave each group as soon as it has
        # another healthy target, without waiting for the other groups.
        to_leave += [arn for arn in recorded_arns if arn in groups and has_other_target(cluster, node, groups[arn])]
    else:
        # Registering again restores a lost record, and also a registration that someone else has removed.
        unregistered_arns = set(readable_arns) - set(registered_arns)
        missing_arns = [arn for arn in desired_arns if arn not in recorded_arns or arn in unregistered_arns]
        to_join += [arn for arn in missing_arns if arn not in groups or not groups[arn].is_gone]
        # Leave an old group only once the instance is in all new ones, so that a mistyped ARN empties nothing.
        # A missing EC2NodeClass names no groups, which is no reason to leave any either.
        if not missing_arns and claim.node_class in cluster.node_classes_by_name:
            to_leave += [arn for arn in recorded_arns if arn not in desired_arns]
    if not (to_join or to_leave):
        return None

    to_leave = list(dict.fromkeys(to_leave))  # without duplicates, in order
    verb = "joins" if to_join else "leaves"
    group_names = ", ".join(group_name(arn) for arn in to_join or to_leave)
    reason = Reason("TargetGroups", f"node {node.name} {verb} target group {group_names}")
    return SetTargetGroups(reason, object_ref(claim.meta), instance.id, tuple(to_join), tuple(to_leave))


def notices(cluster: ClusterState) -> tuple[Notice, ...]:
    """Return a warning for each target group of an EC2NodeClass that cannot be read."""
    groups = cluster.snapshot.target_groups or {}
    warnings: list[Notice] = []
    for node_class in cluster.snapshot.classes:
        for arn in node_class.target_groups:
            if arn in groups and groups[arn].fault:
                message = f"target group {group_name(arn)} cannot be read: {groups[arn].fault}"
                reason = Reason(
                    "TargetGroupUnreadable", f"{message}; to test its ARN and the permissions: `joinery check`"
                )
                warnings.append(Notice("EC2NodeClass", node_class.name, reason, uid=node_class.meta.uid))
    return tuple(warnings)
