"""Checks that removing a node causes no failed requests and loses no data.

Two things can go wrong, and each has a check:

* A workload is down while its pod is rescheduled, typically because it has a single replica. A hand-over avoids that:
  the pod is released from its ReplicaSet, and serves until its replacement is available.
* A load balancer's target group is set up wrongly. An annotation on an EC2NodeClass names the groups in which the
  daemon registers that class's instances, and from which it deregisters them before they are terminated.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from agent.aws.errors import AwsError, Denied, Gone, NoCredentials, translate_errors
from agent.aws.target_groups import READ_ACTIONS, WRITE_ACTIONS, TargetGroups
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.forecast.effects_on_workloads import WorkloadAssessment, assess_workloads
from agent.kube.installation.install import serves_admission_policies
from agent.kube.list_objects import read_workload_snapshot
from agent.model import names
from agent.model.ec2 import Subnet
from agent.model.inputs.snapshot import ClusterIdentity, Snapshot
from agent.model.messages.quoting import shell_quote
from agent.model.target_groups import group_name, target_groups_in
from agent.preflight.account.iam_simulation import caller_role_arn, is_allowed
from agent.preflight.account.suggested_iam_statements import format_allow_statement
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import CallerFinding, Finding, FindingSummary, NoteFinding
from agent.preflight.list_formatting import format_name_list
from agent.report.plans.workloads_table import group_downtime, join_workload_names

REPLICAS: Final = "replicas"
"""The name of ``check_single_replicas`` in the output."""
GROUPS: Final = "target-groups"
"""The name of ``check_target_groups`` in the output."""
_HARMLESS_CAUSES: Final = {DowntimeCause.NO_SERVICE, DowntimeCause.EXPENDABLE}
"""These get no warning. Nearly every cluster has background workloads without a Service."""
_CROSS_ZONE_ATTRIBUTE: Final = "load_balancing.cross_zone.enabled"
_CONNECTION_TERMINATION_ATTRIBUTE: Final = "deregistration_delay.connection_termination.enabled"
_NETWORK_LOAD_BALANCER_PROTOCOLS: Final = {"TCP", "TLS", "UDP", "TCP_UDP", "QUIC", "TCP_QUIC"}


class _GroupProblem(NamedTuple):
    """Why a class's nodes cannot serve in a target group."""

    description: str
    """Continues a sentence that begins with the group's name, such as "does not exist"."""
    fix: str


def check_single_replicas(context: CheckContext) -> Iterator[Finding]:
    """Warn about the workloads that a drain would interrupt, or whose data blocks the removal of nodes.

    This summarizes what `joinery workloads` reports in detail.
    """
    # ``read_workload_snapshot`` fills this with the cluster's objects.
    empty_snapshot = Snapshot(context.clock(), ClusterIdentity("", ""), context.settings.for_decisions)
    if context.settings.hand_over and not serves_admission_policies(context.api):
        message = (
            "the setting handOver (start a pod's replacement before the pod stops) has no effect, because it needs a "
            "ValidatingAdmissionPolicy, which requires Kubernetes 1.30"
        )
        yield Finding(REPLICAS, "warn", message, "upgrade Kubernetes, then: `joinery install`")
        empty_snapshot = msgspec.structs.replace(empty_snapshot, may_patch_pods=False)
    snapshot, _ = read_workload_snapshot(context.api, empty_snapshot)

    # Only long-running pods that may run on Joinery's nodes are of interest.
    pod_keys: set[str] = set()
    for pod in context.pods:
        if any(context.may_run_on(pod, class_name) for class_name in context.class_specs):
            pod_keys.add(pod.model.key)
    assessments = assess_workloads(snapshot, lambda pod: pod.key in pod_keys and pod.restart_policy == "Always")

    warnings = [*_downtime_warnings(assessments), *_data_loss_warnings(assessments)]
    yield from warnings
    if not warnings:
        yield Finding(
            REPLICAS,
            "ok",
            "found no workload for Joinery's nodes whose eviction would cause Service downtime or data loss",
        )
    yield from _consolidation_notes(assessments)


def _downtime_warnings(assessments: list[WorkloadAssessment]) -> Iterator[Finding]:
    """Yield one warning for each cause of downtime when a drifted node is replaced."""
    at_risk = [assessment for assessment in assessments if assessment.on_drift.cause not in _HARMLESS_CAUSES]
    for message, fix in group_downtime(at_risk):
        yield Finding(REPLICAS, "warn", message, fix)


def _data_loss_warnings(assessments: list[WorkloadAssessment]) -> Iterator[Finding]:
    """Yield one warning for all the workloads that seem to have data which an eviction would lose, if there are any."""
    with_data = [assessment for assessment in assessments if assessment.data.is_lost_on_eviction]
    if not with_data:
        return
    message = (
        f"{join_workload_names(with_data)} may have data that eviction would destroy, so Joinery does not replace or "
        "consolidate the nodes that run those pods"
    )
    fix = "to see why, and how to mark the data as disposable: `joinery workloads`"
    workloads = ", ".join(sorted(assessment.workload.key for assessment in with_data))
    summary = f"eviction may destroy data of {workloads}, so their nodes are neither updated nor removed"
    yield Finding(REPLICAS, "warn", message, fix, FindingSummary(summary, "`joinery workloads`"))


def _consolidation_notes(assessments: list[WorkloadAssessment]) -> Iterator[Finding]:
    """Yield one note on the workloads that consolidation leaves alone or simply restarts, if there are any."""

    def workloads_with(cause: DowntimeCause) -> list[str]:
        return [assessment.workload.key for assessment in assessments if assessment.on_consolidation.cause is cause]

    parts = []
    short_parts = []
    if without_probe := workloads_with(DowntimeCause.NO_PROBE):
        workloads = format_name_list(without_probe)
        parts.append(f"consolidation does not move {workloads} (one replica and no readiness probe)")
        short_parts.append(f"without a readiness probe, consolidation does not evict {workloads}")
    if without_service := workloads_with(DowntimeCause.NO_SERVICE):
        workloads = format_name_list(without_service)
        parts.append(f"consolidation may restart {workloads} (one replica, but no Service in use depends on it)")
        short_parts.append(f"consolidation may restart {workloads}")
    if parts:
        message = "; ".join(parts)
        command = "`joinery workloads -v`"
        summary = FindingSummary("; ".join(short_parts), command)
        yield NoteFinding(REPLICAS, "ok", message, f"to see what you can change in each workload: {command}", summary)


def check_target_groups(context: CheckContext) -> Iterator[Finding]:
    """Check that the nodes of each class can be registered in its target groups, and would get requests there."""
    if not any(target_groups_in(manifest.meta) for manifest in context.classes):
        return  # ``context.resolved_classes`` would call AWS for nothing
    for manifest, resolved in context.resolved_classes:
        for arn in target_groups_in(manifest.meta):
            subject = f"target group {group_name(arn)} of EC2NodeClass {manifest.meta.name}"
            yield from _check_target_group(context, arn, subject, resolved.subnets)


def _check_target_group(
    context: CheckContext, arn: str, subject: str, subnets: tuple[Subnet, ...]
) -> Iterator[Finding]:
    """Yield the findings for one group of one class. ``subject`` names both in messages, here and below."""
    try:
        problem = _find_group_problem(context, arn, subnets)
    except Gone:
        problem = _GroupProblem("does not exist", f"correct the annotation {names.TARGET_GROUPS}")
    except NoCredentials:
        raise  # a subclass of ``Denied``, but no policy would fix it
    except Denied as error:
        fix = f"add to this host's role: `{format_allow_statement(READ_ACTIONS, ['*'])}`"
        yield CallerFinding(GROUPS, "fail", f"{subject} cannot be read: {error}", fix)
        return

    if problem is not None:
        yield Finding(GROUPS, "fail", f"{subject} {problem.description}", problem.fix)
        return
    yield _check_registration_permissions(context, arn, subject)
    yield from _check_attributes(context, arn, subject)


def _find_group_problem(context: CheckContext, arn: str, subnets: tuple[Subnet, ...]) -> _GroupProblem | None:
    """Return the first reason why nodes in these subnets cannot serve in the group, or None. Raises ``AwsError``."""
    target_groups = TargetGroups(context.session)
    group = target_groups.describe(arn)
    target_groups.targets(arn)  # only tests the permission, which the daemon needs
    if group["TargetType"] != "instance":
        return _GroupProblem(f"has the target type {group['TargetType']}", "use a group with the target type instance")

    if subnets:
        with translate_errors("ec2:DescribeSubnets"):
            response = context.session.client("ec2").describe_subnets(SubnetIds=[subnet.id for subnet in subnets])
        other_vpcs = {subnet["VpcId"] for subnet in response["Subnets"]} - {group["VpcId"]}
        if other_vpcs:
            description = f"is in {group['VpcId']}, but its nodes are in {format_name_list(other_vpcs)}"
            return _GroupProblem(description, "use a group in the nodes' VPC")

    if not group.get("LoadBalancerArns"):
        return _GroupProblem(
            "belongs to no load balancer, so new nodes get no requests through it", "add the target group to a listener"
        )
    unserved_zones = {subnet.zone for subnet in subnets} - target_groups.zones(group["LoadBalancerArns"])
    if unserved_zones:
        description = f"gets no requests in {format_name_list(unserved_zones)}, where its load balancer has no subnet"
        return _GroupProblem(description, "add that zone to the load balancer, or remove it from the EC2NodeClass")
    return None


def _check_registration_permissions(context: CheckContext, arn: str, subject: str) -> Finding:
    """Return a finding on whether IAM's policy simulator lets the caller register and deregister targets."""
    try:
        denied = [action for action in WRITE_ACTIONS if not is_allowed(context, caller_role_arn(context), action, arn)]
    except AwsError as error:
        message = (
            f"{subject} is suitable for new nodes, but the IAM permissions to register and deregister its targets "
            f"could not be checked: {error}"
        )
        return Finding(GROUPS, "unknown", message)
    if denied:
        statement = format_allow_statement(WRITE_ACTIONS, [arn])
        fix = (
            "add the target group to target_group_arns in Terraform, or add this statement to this host's IAM role: "
            f"`{statement}`"
        )
        return CallerFinding(GROUPS, "fail", f"{subject}: {denied[0]} is not allowed", fix)
    return Finding(GROUPS, "ok", f"{subject} accepts new nodes")


def _check_attributes(context: CheckContext, arn: str, subject: str) -> Iterator[Finding]:
    """Warn about two defaults of Network Load Balancers that make requests fail when a node is removed."""

    def command_to_enable(attribute: str) -> str:
        return (
            f"`aws elbv2 modify-target-group-attributes --region {shell_quote(context.settings.region)} "
            f"--target-group-arn {shell_quote(arn)} --attributes Key={shell_quote(attribute)},Value=true`"
        )

    try:
        if _lacks_cross_zone_balancing(context, arn):
            message = f"{subject} has no cross-zone load balancing, so requests fail when a zone's last node is removed"
            yield Finding(GROUPS, "warn", message, command_to_enable(_CROSS_ZONE_ATTRIBUTE))
        if _lacks_connection_termination(context, arn):
            message = (
                f"{subject} keeps a deregistered node's connections open, so requests hang when the instance is "
                "terminated"
            )
            yield Finding(GROUPS, "warn", message, command_to_enable(_CONNECTION_TERMINATION_ATTRIBUTE))
    except AwsError as error:
        message = (
            f"could not check cross-zone load balancing and connection termination for {subject}; the request to AWS "
            f"failed: {error}"
        )
        yield Finding(GROUPS, "unknown", message)


def _lacks_connection_termination(context: CheckContext, arn: str) -> bool:
    """Return whether the load balancer goes on using its connections to a deregistered target. Raises ``AwsError``."""
    protocol = TargetGroups(context.session).describe(arn).get("Protocol")
    if protocol not in _NETWORK_LOAD_BALANCER_PROTOCOLS:
        return False  # an Application Load Balancer sends each request to a registered target
    with translate_errors("elasticloadbalancing:DescribeTargetGroupAttributes"):
        response = context.session.client("elbv2").describe_target_group_attributes(TargetGroupArn=arn)
    return _attribute_value(response, _CONNECTION_TERMINATION_ATTRIBUTE) != "true"


def _lacks_cross_zone_balancing(context: CheckContext, arn: str) -> bool:
    """Return whether a load balancer of the group spans zones without balancing across them. Raises ``AwsError``."""
    target_groups = TargetGroups(context.session)
    elbv2 = context.session.client("elbv2")
    with translate_errors("elasticloadbalancing:DescribeTargetGroupAttributes"):
        group_attributes = elbv2.describe_target_group_attributes(TargetGroupArn=arn)
    # The group's "true" or "false" overrides its load balancers. With any other value, their settings apply.
    group_setting = _attribute_value(group_attributes, _CROSS_ZONE_ATTRIBUTE)
    if group_setting == "true":
        return False

    for balancer_arn in target_groups.describe(arn)["LoadBalancerArns"]:
        with translate_errors("elasticloadbalancing:DescribeLoadBalancerAttributes"):
            balancer_attributes = elbv2.describe_load_balancer_attributes(LoadBalancerArn=balancer_arn)
        balancer_setting = _attribute_value(balancer_attributes, _CROSS_ZONE_ATTRIBUTE)
        is_off = "false" in {group_setting, balancer_setting}
        if is_off and len(target_groups.zones([balancer_arn])) > 1:
            return True
    return False


def _attribute_value(response: Mapping[str, Any], key: str) -> str:
    """Return the value of an attribute in a Describe*Attributes response, or "" if it is not there."""
    return next((attribute["Value"] for attribute in response["Attributes"] if attribute["Key"] == key), "")
