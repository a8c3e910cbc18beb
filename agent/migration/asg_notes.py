"""Tells the user which behavior of an Auto Scaling group is lost when `joinery import asg` converts it to NodePools.

A group can do things for which a NodePool has no field, such as keeping a minimum size or running lifecycle hooks.
Each gets a *note*: a message that says what is lost, and what to do instead. Nothing here affects the manifests.
"""

from collections.abc import Iterator
from typing import Final

from agent.migration.aws_response_models import AwsDescriptions, Description, suspended_processes, target_group_arns
from agent.model import names
from agent.model.reasons import pluralize

_ADVICE_BY_HOOK_TRANSITION: Final = {
    "autoscaling:EC2_INSTANCE_LAUNCHING": (
        "does not run for new nodes, which are not in the Auto Scaling group. Move the hook's work to spec.userData, "
        "or to a DaemonSet that removes a startup taint when the work is done"
    ),
    "autoscaling:EC2_INSTANCE_TERMINATING": (
        "does not run for new nodes, which are not in the Auto Scaling group. Joinery drains nodes itself; move any "
        "other work of the hook to a preStop hook in a DaemonSet, or to an EventBridge rule for EC2 instance state "
        "changes"
    ),
}
_SUPPORTED_HEALTH_CHECKS: Final = frozenset({"EC2", "EBS"})
"""The group's health check types that need no note, because Joinery also replaces nodes that fail status checks."""
_UNSUPPORTED_GROUP_FIELDS: Final = ("InstanceMaintenancePolicy", "AvailabilityZoneImpairmentPolicy", "Context")


def behavior_notes(group: Description, descriptions: AwsDescriptions) -> Iterator[str]:
    """Yield a note for each behavior of the Auto Scaling group that the generated manifests do not reproduce."""
    yield from _size_notes(group)

    traffic_sources = [str(source.get("Identifier")) for source in group.get("TrafficSources") or ()]
    balancers = (*group.get("LoadBalancerNames", ()), *traffic_sources)
    if unsupported_balancers := [name for name in balancers if name not in target_group_arns(group)]:
        balancer_list = ", ".join(dict.fromkeys(unsupported_balancers))
        yield (
            f"the group registers its instances with a load balancer ({balancer_list}) that new nodes cannot join, so "
            "that load balancer has no targets once the last old node is removed. Before that, move its traffic to a "
            "target group"
        )

    health_checks = [check.strip() for check in str(group.get("HealthCheckType") or "").split(",")]
    if unsupported_checks := [check for check in health_checks if check and check not in _SUPPORTED_HEALTH_CHECKS]:
        yield (
            f"the group also replaces instances that fail the health check {', '.join(unsupported_checks)}, which "
            "Joinery does not use; Joinery replaces nodes that stay NotReady or fail EC2's status checks"
        )

    if group.get("NewInstancesProtectedFromScaleIn") or "Terminate" in suspended_processes(group):
        yield (
            "the group does not terminate instances when it scales in; Joinery removes nodes that no pod needs. To "
            "keep such nodes, set consolidateAfter: Never in the NodePool"
        )
    if "Launch" in suspended_processes(group):
        yield "the group's Launch process is suspended, but the NodePool can launch nodes as soon as you apply it"
    for field in _UNSUPPORTED_GROUP_FIELDS:
        if group.get(field):
            yield f"the group sets {field}, for which a NodePool has no field"
    yield from _attachment_notes(str(group["AutoScalingGroupName"]), descriptions)


def _size_notes(group: Description) -> Iterator[str]:
    """Yield notes on the group's minimum size, its warm pool, and a maximum size of 0.

    They recommend *headroom*, which is free capacity that Joinery maintains on running nodes.
    """
    min_size = int(group.get("MinSize") or 0)
    max_size = int(group.get("MaxSize") or 0)
    if not max_size:
        yield "the group's maximum size is 0, so the NodePool launches nothing until you raise its limits"
    elif min_size:
        if min_size == max_size:
            advice = f"For a fixed size, set spec.replicas: {min_size}"
        else:
            advice = f"To keep free capacity, annotate the NodePool with {names.HEADROOM}"
        instances = pluralize(min_size, "instance")
        yield f"the group keeps at least {instances} (minSize); Joinery removes nodes that no pod needs. {advice}"
    if group.get("WarmPoolConfiguration"):
        yield (
            "the group has a warm pool, which is not carried over, because Joinery keeps no stopped instances. To "
            f"keep spare capacity on running nodes, at their full price, annotate the NodePool with {names.HEADROOM}; "
            "to let new nodes join sooner, build an AMI with the packages preinstalled: `joinery ami bake`"
        )


def _attachment_notes(group_name: str, descriptions: AwsDescriptions) -> Iterator[str]:
    """Yield notes on the group's lifecycle hooks, scheduled actions and scaling policies."""
    for hook in descriptions.attachments_of("LifecycleHooks", group_name):
        advice = _ADVICE_BY_HOOK_TRANSITION.get(str(hook.get("LifecycleTransition")), "does not run for new nodes")
        yield f"the lifecycle hook {hook.get('LifecycleHookName')} {advice}"
    for action in descriptions.attachments_of("ScheduledUpdateGroupActions", group_name):
        yield (
            f"the scheduled action {action.get('ScheduledActionName')} is not carried over; to scale on a schedule, "
            f"annotate the NodePool with {names.HEADROOM} (spare capacity at set times) or {names.CLOSED_WINDOWS} (no "
            "nodes at set times)"
        )
    for policy in descriptions.attachments_of("ScalingPolicies", group_name):
        yield (
            f"the scaling policy {policy.get('PolicyName')} is not carried over; Joinery launches nodes for pending "
            "pods instead, so to scale on a metric, use a HorizontalPodAutoscaler"
        )
    if subcommands := descriptions.missing_subcommands():
        yield (
            "the group may have lifecycle hooks, scheduled actions or scaling policies that the import did not read; "
            f"check for them with aws autoscaling {', '.join(subcommands)}"
        )
