"""Registers Joinery's instances in the ELB target groups that their EC2NodeClass names, and deregisters them.

An Auto Scaling group does this for its instances, so a cluster that moves to Joinery needs a substitute. Each cycle
compares three sets of groups for every NodeClaim:

* *desired*: its EC2NodeClass names them.
* *recorded*: ``SetTargetGroups`` has listed them in the NodeClaim's annotation joinery.sh/target-groups.
* *registered*: AWS lists the instance in them. That is unknown for a group that is not read yet, or cannot be read.

The first row that applies to a node decides::

    node                  joins                   leaves
    terminating           -                       recorded groups
    excluded              -                       recorded groups; registered ones too if its NodeClaim is deleted
    reclaimed by EC2      -                       recorded groups that have another healthy target
    lacks desired groups  those that still exist  -
    any other             -                       recorded groups that are no longer desired

``load_balancers.exclusion`` decides when a draining node is *excluded* from load balancers, and labels it so.
"""

from collections.abc import Mapping
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from agent.core.draining.load_balancers.targets import has_other_healthy_target, is_excluded
from agent.core.state.cluster import ClusterState
from agent.core.state.removals import disruption_of
from agent.model.actions import SetTargetGroups, object_ref
from agent.model.kubernetes import Node, NodeClaim
from agent.model.names import InstanceId
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.model.target_groups import TargetGroup, group_name, target_groups_in


class _Member(NamedTuple):
    """An initialized node whose target groups may be changed now."""

    claim: NodeClaim
    node: Node
    instance_id: InstanceId
    is_terminating: bool
    desired_arns: tuple[str, ...]
    recorded_arns: tuple[str, ...]


class _Registration(Enum):
    """Whether AWS lists an instance in a group."""

    PRESENT = auto()
    ABSENT = auto()
    UNKNOWN = auto()
    """The group has not been read yet, or cannot be read."""


class _Direction(StrEnum):
    """The value is the verb in the action's message."""

    JOIN = "joins"
    LEAVE = "leaves"


class _Change(NamedTuple):
    direction: _Direction
    arns: list[str]
    """Empty if there is nothing to do."""


def target_group_changes(cluster: ClusterState) -> tuple[SetTargetGroups, ...]:
    """Return the actions that register initialized nodes in their target groups, and deregister excluded ones."""
    groups = cluster.snapshot.target_groups  # those that have been read from AWS, by ARN
    if groups is None:
        return ()
    actions: list[SetTargetGroups] = []
    for claim in cluster.snapshot.claims:
        member = _member_of(cluster, claim)
        if member is None:
            continue
        change = _change_for(cluster, member, groups)
        if change.arns:
            actions.append(_action(member, change))
    return tuple(actions)


def _member_of(cluster: ClusterState, claim: NodeClaim) -> _Member | None:
    """Return the NodeClaim's node, or None if it has no target groups, or if they cannot be changed now."""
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
    return _Member(claim, node, instance.id, is_terminating, desired_arns, recorded_arns)


def _change_for(cluster: ClusterState, member: _Member, groups: Mapping[str, TargetGroup]) -> _Change:
    if member.is_terminating:
        # A group's last target is still registered. If left in, it gets requests until its health checks fail.
        return _Change(_Direction.LEAVE, list(member.recorded_arns))
    if is_excluded(member.node):
        return _change_when_excluded(member, groups)
    disruption = disruption_of(cluster, member.claim)
    if disruption is not None and disruption.is_reclaimed:
        return _change_when_reclaimed(cluster, member, groups)
    return _change_in_service(cluster, member, groups)


def _change_when_excluded(member: _Member, groups: Mapping[str, TargetGroup]) -> _Change:
    arns = list(member.recorded_arns)
    if member.claim.meta.deleted_at is not None:
        # The daemon may have died between a registration and its record.
        arns += [arn for arn in member.desired_arns if _registration(member, groups.get(arn)) is _Registration.PRESENT]
    return _Change(_Direction.LEAVE, list(dict.fromkeys(arns)))  # without duplicates, in order


def _change_when_reclaimed(cluster: ClusterState, member: _Member, groups: Mapping[str, TargetGroup]) -> _Change:
    """EC2 takes the instance within minutes, and deregistration takes as long. So leave all groups at once."""
    known_arns = [arn for arn in member.recorded_arns if arn in groups]
    spare_arns = [arn for arn in known_arns if has_other_healthy_target(cluster, member.node, groups[arn])]
    return _Change(_Direction.LEAVE, spare_arns)


def _change_in_service(cluster: ClusterState, member: _Member, groups: Mapping[str, TargetGroup]) -> _Change:
    """Leave an old group only once the instance is in all desired ones, so that a mistyped ARN empties nothing."""
    missing_arns = [arn for arn in member.desired_arns if _lacks_group(member, arn, groups)]
    if missing_arns:
        # Skip only groups known to be deleted. A new node replaces an old one only once all others are recorded.
        deleted_arns = {arn for arn, group in groups.items() if group.is_gone}
        return _Change(_Direction.JOIN, [arn for arn in missing_arns if arn not in deleted_arns])
    if member.claim.node_class not in cluster.node_classes_by_name:
        return _Change(_Direction.LEAVE, [])  # a missing EC2NodeClass names no groups, which is no reason to leave any
    return _Change(_Direction.LEAVE, [arn for arn in member.recorded_arns if arn not in member.desired_arns])


def _lacks_group(member: _Member, arn: str, groups: Mapping[str, TargetGroup]) -> bool:
    """Return whether the group is not recorded, or someone else has deregistered the instance. Joining mends both."""
    return arn not in member.recorded_arns or _registration(member, groups.get(arn)) is _Registration.ABSENT


def _registration(member: _Member, group: TargetGroup | None) -> _Registration:
    if group is None or group.fault:
        return _Registration.UNKNOWN
    return _Registration.PRESENT if member.instance_id in group.registered else _Registration.ABSENT


def _action(member: _Member, change: _Change) -> SetTargetGroups:
    group_names = ", ".join(group_name(arn) for arn in change.arns)
    reason = Reason("TargetGroups", f"node {member.node.name} {change.direction} target group {group_names}")
    claim = object_ref(member.claim.meta)
    if change.direction is _Direction.JOIN:
        return SetTargetGroups(reason, claim, member.instance_id, join=tuple(change.arns))
    return SetTargetGroups(reason, claim, member.instance_id, leave=tuple(change.arns))


def notices(cluster: ClusterState) -> tuple[Notice, ...]:
    """Return a warning for each target group of an EC2NodeClass that cannot be read."""
    groups = cluster.snapshot.target_groups or {}
    warnings: list[Notice] = []
    for node_class in cluster.snapshot.classes:
        for arn in node_class.target_groups:
            if arn in groups and groups[arn].fault:
                message = f"Joinery cannot read target group {group_name(arn)}: {groups[arn].fault}"
                advice = f"to test the ARN in EC2NodeClass {node_class.name} and Joinery's IAM permissions"
                reason = Reason("TargetGroupUnreadable", f"{message}; {advice}: `joinery check`")
                warnings.append(Notice("EC2NodeClass", node_class.name, reason, uid=node_class.meta.uid))
    return tuple(warnings)
