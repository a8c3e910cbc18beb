"""Checks that the NodePools and EC2NodeClasses can launch nodes, before a pending pod depends on that.

A class must resolve to subnets, security groups, images and an instance profile. A pool must be valid and have its
class. The daemon's permissions to launch and terminate instances are tested with EC2 dry runs.

A baked image is an AMI that Joinery prepares in advance, so that nodes start faster than from the base image.
Protected mode is the state in which Joinery puts a pool after failed joins; `joinery resume` ends it.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from agent.aws.baked_images import BakedImages
from agent.aws.ec2 import Ec2
from agent.aws.errors import Denied, NoCredentials
from agent.aws.nodeclass_resolution import ResolvedClass, has_key_pair
from agent.core.lifecycle import failing_pools
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import of_kind
from agent.kube.raw_objects import uid_of_cluster
from agent.kube.state_configmap import read_state_configmap
from agent.manifests import ParsedNodeClass
from agent.model import names
from agent.model.baking.condition import BAKED_CONDITION, NOT_BAKED_REASONS
from agent.model.kubernetes import Condition, NodePool
from agent.model.messages.quoting import shell_quote
from agent.model.reasons import pluralize
from agent.preflight.account.first_launch_dry_run import dry_run_finding, dry_run_launches
from agent.preflight.account.suggested_iam_statements import baking_statements
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import CallerFinding, Finding, FindingSummary, Level, NoteFinding
from agent.report.problems.expiring_dependencies import selector_not_found_problem
from agent.report.problems.new_nodes import FIRST_POOL_ADVICE

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import TagTypeDef

_MIN_FREE_ADDRESSES: Final = 16
"""A subnet with fewer free IP addresses gets a warning. Each node takes one, and load balancers take some more."""
_NO_POOL_SUMMARY = FindingSummary("there is no NodePool, so no node is launched", "`joinery import node`")


def check_node_classes(context: CheckContext) -> Iterator[Finding]:
    """Yield a finding for each EC2NodeClass: the AWS resources that it resolves to, or why it is not ready.

    Also warns about IDs that match nothing, about nearly full subnets, and if there is no class at all.
    """
    if not context.classes:
        # If there is no pool either, use the same summary as ``check_node_pools``, so that only one line is printed.
        summary = None if context.pools else _NO_POOL_SUMMARY
        yield Finding(
            "nodeclass", "warn", "there is no EC2NodeClass, so no node can be launched", FIRST_POOL_ADVICE, summary
        )
    for manifest, resolved in context.resolved_classes:
        yield from _check_node_class(manifest, resolved)


def _check_node_class(manifest: ParsedNodeClass, resolved: ResolvedClass) -> Iterator[Finding]:
    name = manifest.meta.name
    for condition in resolved.conditions:
        if condition.type == "Ready" and condition.status != "True":
            level: Level = "fail" if condition.status == "False" else "unknown"
            yield Finding("nodeclass", level, f"{name}: {condition.message}")
            return

    yield Finding("nodeclass", "ok", f"{name}: {_describe_resources(resolved)}")
    if unmatched_ids := resolved.unmatched_ids(manifest.spec):
        yield Finding.of("nodeclass", selector_not_found_problem(name, unmatched_ids))
    for subnet in resolved.subnets:
        if subnet.free_addresses < _MIN_FREE_ADDRESSES:
            message = f"subnet {subnet.id} of {name} has only {_format_free_addresses(subnet.free_addresses)}"
            yield Finding("nodeclass", "warn", message, "add more or larger subnets to the EC2NodeClass")


def _describe_resources(resolved: ResolvedClass) -> str:
    free_addresses = sum(subnet.free_addresses for subnet in resolved.subnets)
    image_ids = ", ".join(image.id for image in resolved.images)
    plural_suffix = "s" if len(resolved.images) > 1 else ""
    return (
        f"{pluralize(len(resolved.subnets), 'subnet')} with {_format_free_addresses(free_addresses)}, "
        f"{pluralize(len(resolved.security_groups), 'security group')}, "
        f"image{plural_suffix} {image_ids}, profile {resolved.instance_profile}"
    )


def _format_free_addresses(count: int) -> str:
    return pluralize(count, "free address", "free addresses")


def check_key_pairs(context: CheckContext) -> Iterator[Finding]:
    """Check that the daemon may look up the classes' SSH key pairs. Raises ``AwsError`` if it may not.

    A missing key pair yields nothing here: it makes its class not ready, which ``check_node_classes`` reports.
    """
    key_names = {spec.key_name for spec in context.class_specs.values() if spec.key_name}
    for name in sorted(key_names):
        if has_key_pair(context.session, name):
            yield Finding("key-pair", "ok", f"the key pair {name} exists")


def check_launch_permissions(context: CheckContext) -> Iterator[Finding]:
    """Check with EC2 dry runs that the daemon may launch and terminate instances.

    Tries CreateLaunchTemplate, RunInstances (which needs PassRole) and CreateFleet. TerminateInstances is tried only
    if Joinery has a live instance.
    """
    ec2 = context.session.client("ec2")
    cluster_uid = uid_of_cluster(context.api)
    # The daemon's IAM policy has conditions on tags, so a dry run needs the tags of a real request.
    tags: list[TagTypeDef] = [
        {"Key": names.TAG_CLUSTER, "Value": context.settings.cluster_name},
        {"Key": names.TAG_CLUSTER_UID, "Value": cluster_uid},
        {"Key": names.TAG_MANAGED, "Value": "true"},
    ]
    yield dry_run_finding(
        context,
        "ec2:CreateLaunchTemplate",
        lambda: ec2.create_launch_template(
            DryRun=True,
            LaunchTemplateName="joinery-check",
            LaunchTemplateData={"InstanceType": "t3.small"},
            TagSpecifications=[{"ResourceType": "launch-template", "Tags": tags}],
        ),
    )
    yield from dry_run_launches(context, tags)

    instances = Ec2(context.session, context.settings.cluster_name, cluster_uid).list_instances()
    own_instance_ids = [
        instance.id
        for instance in instances
        if instance.is_ours(instance.tags[names.TAG_CLUSTER], cluster_uid) and instance.alive
    ]
    if own_instance_ids:
        yield dry_run_finding(
            context,
            "ec2:TerminateInstances",
            lambda: ec2.terminate_instances(DryRun=True, InstanceIds=[own_instance_ids[0]]),
        )


def check_baking_permissions(context: CheckContext) -> Iterator[Finding]:
    """If baking is on, check the permissions for it, and add a note for each class whose image was not baked."""
    if not context.settings.bake_images:
        return
    try:
        # This only tests the permission, so the cluster's UID is left empty.
        BakedImages(context.session, context.settings.cluster_name, "").snapshots()
    except NoCredentials:
        raise  # a subclass of ``Denied``, but no policy would fix it
    except Denied as error:
        fix = f"add to this host's role: `{baking_statements(context)}`"
        yield CallerFinding("baking", "warn", f"no image is baked, so nodes start more slowly: {error}", fix)
        return

    # The other permissions are not tried here. If one is missing, the daemon says so in the class's status.
    conditions = list(_baked_conditions(context))
    for _, condition in conditions:
        if condition.reason == "NotAllowed":
            fix = f"add to the daemon's role: `{baking_statements(context)}`"
            yield Finding("baking", "warn", f"no image is baked, so nodes start more slowly: {condition.message}", fix)
            return

    not_baked = [(name, condition) for name, condition in conditions if condition.reason in NOT_BAKED_REASONS]
    for name, condition in not_baked:
        image_kind = "an older prebuilt" if condition.status == "True" else "its base"
        cause = NOT_BAKED_REASONS[condition.reason]
        summary = FindingSummary(f"EC2NodeClass {name} uses {image_kind} AMI because {cause}")
        yield NoteFinding("baking", "ok", f"EC2NodeClass {name}: {condition.message}", brief=summary)
    if not not_baked:
        baked_count = sum(condition.status == "True" for _, condition in conditions)
        message = (
            f"{baked_count} of {len(context.classes)} EC2NodeClasses use an AMI that Joinery prebuilt so that nodes "
            "start faster"
        )
        yield Finding("baking", "ok", message)


def _baked_conditions(context: CheckContext) -> Iterator[tuple[str, Condition]]:
    """Yield each class's name with its status condition on baking, which is "True" while a baked image is in use."""
    for manifest in context.classes:
        for condition in manifest.conditions:
            if condition.type == BAKED_CONDITION:
                yield manifest.meta.name, condition


def check_node_pools(context: CheckContext) -> Iterator[Finding]:
    """Yield one finding for each NodePool, and warn if there is none."""
    if not context.pools:
        yield Finding(
            "nodepool", "warn", "there is no NodePool, so no node is launched", FIRST_POOL_ADVICE, _NO_POOL_SUMMARY
        )
    class_names = {manifest.meta.name for manifest in context.classes}
    for pool in context.pools:
        yield _check_pool(pool, class_names, has_price_cap=context.settings.max_price_per_hour is not None)


def _check_pool(pool: NodePool, class_names: set[str], *, has_price_cap: bool) -> Finding:
    """Return the finding for the pool's most serious problem, or "ok"."""
    if pool.faults:  # validation errors
        return Finding("nodepool", "fail", f"{pool.name}: {'; '.join(pool.faults)}", "`joinery check -f nodepool.yaml`")
    if pool.node_class not in class_names:
        return Finding("nodepool", "fail", f"{pool.name}: there is no EC2NodeClass {pool.node_class}", "create it")
    if names.PROTECTED_MODE in pool.meta.annotations:
        message = f"{pool.name}: in protected mode after failed joins"
        return Finding("nodepool", "warn", message, f"once joins work again: `joinery resume {shell_quote(pool.name)}`")
    if not pool.limits:
        price_cap = ", maxPricePerHour" if has_price_cap else ""
        global_limits = f"maxNodes{price_cap} and launchesPerMinute"
        message = f"{pool.name}: has no limits; only {global_limits} restrict what it launches"
        return Finding("nodepool", "warn", message, "set spec.limits")
    return Finding("nodepool", "ok", f"{pool.name}: may launch nodes within its limits")


def check_failed_joins(context: CheckContext) -> Iterator[Finding]:
    """Yield a failure for each NodePool whose new nodes fail to join, as the daemon has recorded in its ConfigMap."""
    if context.only_pool:
        return  # `joinery try` is about to test the pool, and an earlier failure must not fail that test
    stored_state = read_state_configmap(context.api, context.settings.namespace).stored
    backoff_by_pool = of_kind(stored_state.backoffs, BackoffKind.FAILING_POOL)
    for pool in context.pools:
        if pool.name in backoff_by_pool:
            description = failing_pools.describe(pool.name, backoff_by_pool[pool.name])
            message, _, fix = description.rpartition("; ")  # the advice follows the last semicolon
            yield Finding("nodepool", "fail", message, fix)
