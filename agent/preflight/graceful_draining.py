"""Checks that requests are answered while a node goes: single replicas, and the target groups of the classes."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from agent.aws.errors import AwsError, Denied, Gone, NoCredentials, translate_errors
from agent.aws.target_groups import READ_ACTIONS, WRITE_ACTIONS, TargetGroups
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.forecast.effects_on_workloads import assess_workloads
from agent.kube.installation.install import serves_admission_policies
from agent.kube.list_objects import read_workload_snapshot
from agent.model import names
from agent.model.ec2 import Subnet
from agent.model.plan import ClusterIdentity, Snapshot
from agent.model.target_groups import group_name, target_groups_in
from agent.model.user_messages import shell_quote
from agent.preflight.account.iam_simulation import is_allowed, own_role
from agent.preflight.account.suggested_iam_statements import allowing
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary, NoteFinding
from agent.preflight.list_formatting import listing
from agent.report.plans.workloads_table import group_downtime, join_workload_names

REPLICAS: Final = "replicas"
GROUPS: Final = "target-groups"
_ROUTINE: Final = {DowntimeCause.NO_SERVICE, DowntimeCause.EXPENDABLE}
_CROSS_ZONE: Final = "load_balancing.cross_zone.enabled"
_CONNECTION_TERMINATION: Final = "deregistration_delay.connection_termination.enabled"
_NETWORK_PROTOCOLS: Final = {"TCP", "TLS", "UDP", "TCP_UDP", "QUIC", "TCP_QUIC"}


def check_single_replicas(site: CheckContext) -> Iterator[Finding]:
    """Name the workloads that are down during a move, or keep nodes for data, as `joinery workloads` does."""
    base = Snapshot(site.clock(), ClusterIdentity("", ""), site.settings.for_decisions)
    if site.settings.hand_over and not serves_admission_policies(site.api):
        message = "handOver needs an admission policy, which came with Kubernetes 1.30, so no pod is handed over"
        yield Finding(REPLICAS, "warn", message, "upgrade Kubernetes, then: `joinery install`")
        base = msgspec.structs.replace(base, may_patch_pods=False)
    snapshot, _ = read_workload_snapshot(site.api, base)
    movable = {pod.model.key for pod in site.pods if any(site.may_run_on(pod, name) for name in site.specs)}
    found = assess_workloads(snapshot, lambda pod: pod.key in movable and pod.restart_policy == "Always")
    # Nearly every cluster has workers without a Service, so they get no warning.
    at_risk = [one for one in found if one.on_drift.cause not in _ROUTINE]
    findings = [Finding(REPLICAS, "warn", *harm) for harm in group_downtime(at_risk)]
    if guessed := [one for one in found if one.data.is_lost_on_eviction]:
        message = f"{join_workload_names(guessed)} may hold data that a move would lose, which keeps nodes from updates and savings"
        fix = "to see why, and how to give the data up: `joinery workloads`"
        holders = ", ".join(sorted(one.workload.key for one in guessed))
        brief = f"a move may lose data of {holders}, so their nodes are neither updated nor removed"
        findings.append(Finding(REPLICAS, "warn", message, fix, FindingSummary(brief, "`joinery workloads`")))
    yield from findings or [Finding(REPLICAS, "ok", "no move takes a Service down, or loses data that Joinery can see")]

    clauses = list[str]()
    if unprobed := [one.workload.key for one in found if one.on_consolidation.cause is DowntimeCause.NO_PROBE]:
        clauses.append(f"without a readiness probe, consolidation does not move {listing(unprobed)}")
    if workers := [one.workload.key for one in found if one.on_consolidation.cause is DowntimeCause.NO_SERVICE]:
        clauses.append(f"consolidation may restart {listing(workers)}")
    if clauses:
        message, command = "; ".join(clauses), "`joinery workloads -v`"
        yield NoteFinding(REPLICAS, "ok", message, f"to see what helps: {command}", FindingSummary(message, command))


def check_target_groups(site: CheckContext) -> Iterator[Finding]:
    """Check that the nodes of each class can join the target groups that it names, and would get requests there."""
    for manifest, resolved in site.resolved if any(target_groups_in(one.meta) for one in site.classes) else ():
        for arn in target_groups_in(manifest.meta):
            about = f"target group {group_name(arn)} of EC2NodeClass {manifest.meta.name}"
            try:
                faults = list(_faults(site, arn, resolved.subnets))
            except Gone:
                faults = [("does not exist", f"correct the annotation {names.TARGET_GROUPS}")]
            except NoCredentials:
                raise
            except Denied as error:
                faults = [
                    (f"cannot be read: {error}", f"add to this machine's role: `{allowing(READ_ACTIONS, ['*'])}`")
                ]
            yield from (Finding(GROUPS, "fail", f"{about} {fault}", fix) for fault, fix in faults)
            if not faults:
                yield _rights(site, arn, about)
                yield from _check_attributes(site, arn, about)


def _faults(site: CheckContext, arn: str, subnets: tuple[Subnet, ...]) -> Iterator[tuple[str, str]]:
    """Yield what keeps nodes in these subnets from serving in the group, each with its fix. Raises ``AwsError``."""
    api = TargetGroups(site.session)
    group, _ = api.described(arn), api.targets(arn)
    if group["TargetType"] != "instance":
        yield f"takes targets of the type {group['TargetType']}", "name a group of the type instance"
        return
    if subnets:
        with translate_errors("ec2:DescribeSubnets"):
            listed = site.session.client("ec2").describe_subnets(SubnetIds=[subnet.id for subnet in subnets])
        if others := {subnet["VpcId"] for subnet in listed["Subnets"]} - {group["VpcId"]}:
            yield f"is in {group['VpcId']}, but its nodes are in {listing(others)}", "name a group of their VPC"
            return
    if not group.get("LoadBalancerArns"):
        yield "belongs to no load balancer, so its nodes get no requests", "add it to a listener"
    elif unserved := {subnet.zone for subnet in subnets} - api.zones(group["LoadBalancerArns"]):
        fault = f"gets no requests in {listing(unserved)}, where its load balancer has no subnet"
        yield fault, "add that zone to the load balancer, or take it out of the class"


def _check_attributes(site: CheckContext, arn: str, about: str) -> Iterator[Finding]:
    """Warn of two defaults of network load balancers by which requests fail when a node goes."""

    def turn_on(attribute: str) -> str:
        return (
            f"`aws elbv2 modify-target-group-attributes --region {shell_quote(site.settings.region)} "
            f"--target-group-arn {shell_quote(arn)} --attributes Key={shell_quote(attribute)},Value=true`"
        )

    try:
        if _stays_in_zone(site, arn):
            message = f"{about} has no cross-zone load balancing, so requests fail when a zone's last node goes"
            yield Finding(GROUPS, "warn", message, turn_on(_CROSS_ZONE))
        if _keeps_connections(site, arn):
            message = f"{about} keeps a deregistered node's connections open, so they hang when its machine ends"
            yield Finding(GROUPS, "warn", message, turn_on(_CONNECTION_TERMINATION))
    except AwsError as error:
        message = f"whether {about} has cross-zone load balancing and connection termination is not known: {error}"
        yield Finding(GROUPS, "unknown", message)


def _keeps_connections(site: CheckContext, arn: str) -> bool:
    """Return whether a network load balancer goes on using connections to a drained target. Raises ``AwsError``."""
    if TargetGroups(site.session).described(arn).get("Protocol") not in _NETWORK_PROTOCOLS:
        return False  # an application load balancer sends each request to a registered target
    with translate_errors("elasticloadbalancing:DescribeTargetGroupAttributes"):
        attributes = site.session.client("elbv2").describe_target_group_attributes(TargetGroupArn=arn)
    return _attribute(attributes, _CONNECTION_TERMINATION) != "true"


def _stays_in_zone(site: CheckContext, arn: str) -> bool:
    """Return whether the group gets requests in several zones, each only for its own targets. Raises ``AwsError``."""
    api = TargetGroups(site.session)
    elbv2 = site.session.client("elbv2")
    with translate_errors("elasticloadbalancing:DescribeTargetGroupAttributes"):
        own = _attribute(elbv2.describe_target_group_attributes(TargetGroupArn=arn), _CROSS_ZONE)
    for balancer in api.described(arn)["LoadBalancerArns"] if own != "true" else ():
        with translate_errors("elasticloadbalancing:DescribeLoadBalancerAttributes"):
            inherited = _attribute(elbv2.describe_load_balancer_attributes(LoadBalancerArn=balancer), _CROSS_ZONE)
        if "false" in {own, inherited} and len(api.zones([balancer])) > 1:
            return True
    return False


def _attribute(answer: Mapping[str, Any], key: str) -> str:
    return next((one["Value"] for one in answer["Attributes"] if one["Key"] == key), "")


def _rights(site: CheckContext, arn: str, about: str) -> Finding:
    """Return whether IAM's simulator lets this machine change the group's targets."""
    try:
        refused = [action for action in WRITE_ACTIONS if not is_allowed(site, own_role(site), action, arn)]
    except AwsError as error:
        return Finding(GROUPS, "unknown", f"{about} suits its nodes; the right to register them is not known: {error}")
    if refused:
        fix = f"add it to target_group_arns in Terraform, or add to this machine's role: `{allowing(WRITE_ACTIONS, [arn])}`"
        return Finding(GROUPS, "fail", f"{about}: {refused[0]} is not allowed", fix)
    return Finding(GROUPS, "ok", f"{about} takes its nodes")
