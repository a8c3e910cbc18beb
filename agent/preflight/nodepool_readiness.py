"""Checks that NodePools and EC2NodeClasses are usable, and with dry runs that EC2 allows launching and terminating."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from agent.aws.baked_images import BakedImages
from agent.aws.ec2 import Ec2
from agent.aws.errors import Denied, NoCredentials
from agent.aws.nodeclass_resolution import has_key_pair
from agent.core.lifecycle import failing_pools
from agent.core.state.backoffs import BackoffKind, of_kind
from agent.kube.installation.object_kinds import uid_of_cluster
from agent.kube.state_configmap import read_state_configmap
from agent.model import names
from agent.model.baking import BAKED_CONDITION, NOT_BAKED_REASONS
from agent.model.kubernetes import NodePool
from agent.model.reasons import pluralize
from agent.model.user_messages import shell_quote
from agent.preflight.account.first_launch_dry_run import dry_run_finding, dry_run_launches
from agent.preflight.account.suggested_iam_statements import baking_statements
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary, NoteFinding
from agent.report.problems.detection import FIRST_POOL
from agent.report.problems.expiring_dependencies import not_found

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import TagTypeDef

FEW_ADDRESSES: Final = 16
"""AWS itself keeps five addresses of each subnet; a node takes one, and its load balancers some more."""
_NO_POOL = FindingSummary("there is no NodePool, so nothing is bought", "`joinery import node`")


def check_node_classes(site: CheckContext) -> Iterator[Finding]:
    """Yield a finding for each EC2NodeClass: the AWS resources that it resolves to, or why it is not ready.

    Also warns about IDs that match nothing, about nearly full subnets, and if there is no class at all.
    """
    if not site.classes:
        brief = None if site.pools else _NO_POOL
        yield Finding("nodeclass", "warn", "there is no EC2NodeClass, so nothing can be bought", FIRST_POOL, brief)
    for manifest, resolved in site.resolved:
        cause = next((c for c in resolved.conditions if c.type == "Ready" and c.status != "True"), None)
        if cause is not None:
            level: Any = "fail" if cause.status == "False" else "unknown"
            yield Finding("nodeclass", level, f"{manifest.meta.name}: {cause.message}")
            continue
        free = sum(s.free_addresses for s in resolved.subnets)
        images = ", ".join(i.id for i in resolved.images)
        sentence = (
            f"{manifest.meta.name}: {pluralize(len(resolved.subnets), 'subnet')} with {_free(free)}, "
            f"{pluralize(len(resolved.security_groups), 'security group')}, "
            f"image{'s' if len(resolved.images) > 1 else ''} {images}, profile {resolved.instance_profile}"
        )
        yield Finding("nodeclass", "ok", sentence)
        if ids := resolved.unmatched_ids(manifest.spec):
            yield Finding.of("nodeclass", not_found(manifest.meta.name, ids))
        for subnet in resolved.subnets:
            if subnet.free_addresses < FEW_ADDRESSES:
                message = f"subnet {subnet.id} of {manifest.meta.name} has only {_free(subnet.free_addresses)}"
                yield Finding("nodeclass", "warn", message, "add more or larger subnets to the class")


def _free(addresses: int) -> str:
    return pluralize(addresses, "free address", "free addresses")


def check_key_pairs(site: CheckContext) -> Iterator[Finding]:
    """Check that the daemon may look the classes' key pairs up. One that is missing makes its class not ready."""
    for name in sorted({spec.key_name for spec in site.specs.values() if spec.key_name}):
        if has_key_pair(site.session, name):
            yield Finding("key-pair", "ok", f"the key pair {name} exists")


def check_launch_rights(site: CheckContext) -> Iterator[Finding]:
    """Check with EC2 dry runs that the daemon may launch and terminate instances.

    Tries CreateLaunchTemplate, RunInstances (which needs PassRole) and CreateFleet. TerminateInstances is tried only
    if Joinery has a live instance.
    """
    ec2 = site.session.client("ec2")
    uid = uid_of_cluster(site.api)
    tags: list[TagTypeDef] = [
        {"Key": names.TAG_CLUSTER, "Value": site.settings.cluster_name},
        {"Key": names.TAG_CLUSTER_UID, "Value": uid},
        {"Key": names.TAG_MANAGED, "Value": "true"},
    ]
    yield dry_run_finding(
        site,
        "ec2:CreateLaunchTemplate",
        lambda: ec2.create_launch_template(
            DryRun=True,
            LaunchTemplateName="joinery-check",
            LaunchTemplateData={"InstanceType": "t3.small"},
            TagSpecifications=[{"ResourceType": "launch-template", "Tags": tags}],
        ),
    )
    yield from dry_run_launches(site, tags)
    own = [
        m
        for m in Ec2(site.session, site.settings.cluster_name, uid).machines()
        if m.is_ours(m.tags[names.TAG_CLUSTER], uid) and m.alive
    ]
    if own:
        yield dry_run_finding(
            site, "ec2:TerminateInstances", lambda: ec2.terminate_instances(DryRun=True, InstanceIds=[own[0].id])
        )


def check_baking_rights(site: CheckContext) -> Iterator[Finding]:
    """Check the rights for baked images if baking is on, and mention each class that baking does not help."""
    if not site.settings.bake_images:
        return
    try:
        BakedImages(site.session, site.settings.cluster_name, "").snapshots()
    except NoCredentials:
        raise
    except Denied as error:
        fix = f"add to this machine's role: `{baking_statements(site)}`"
        yield Finding("baking", "warn", f"no image is baked, so nodes start more slowly: {error}", fix)
        return
    conditions = [(m.meta.name, c) for m in site.classes for c in m.conditions if c.type == BAKED_CONDITION]
    if denied := next((condition for _, condition in conditions if condition.reason == "NotAllowed"), None):
        fix = f"add to the daemon's role: `{baking_statements(site)}`"
        yield Finding("baking", "warn", f"no image is baked, so nodes start more slowly: {denied.message}", fix)
        return
    unhelped = [(name, condition) for name, condition in conditions if condition.reason in NOT_BAKED_REASONS]
    for name, condition in unhelped:
        image = "an older baked" if condition.status == "True" else "the plain"
        brief = FindingSummary(f"EC2NodeClass {name} starts from {image} image: {NOT_BAKED_REASONS[condition.reason]}")
        yield NoteFinding("baking", "ok", f"EC2NodeClass {name}: {condition.message}", brief=brief)
    if not unhelped:
        baked = sum(condition.status == "True" for _, condition in conditions)
        yield Finding("baking", "ok", f"baked images are in use for {baked} of {len(site.classes)} EC2NodeClasses")


def check_node_pools(site: CheckContext) -> Iterator[Finding]:
    """Check each NodePool, and warn if there is none."""
    if not site.pools:
        yield Finding("nodepool", "warn", "there is no NodePool, so nothing is bought", FIRST_POOL, _NO_POOL)
    known = {manifest.meta.name for manifest in site.classes}
    for pool in site.pools:
        yield from _check_pool(pool, known, has_price_cap=site.settings.max_price_per_hour is not None)


def check_failed_joins(site: CheckContext) -> Iterator[Finding]:
    """Yield a failure for each NodePool whose new nodes fail to join, as the daemon has recorded it."""
    if site.only_pool:
        return  # `joinery try` is about to test the pool, and an earlier failure must not fail that test
    stored = read_state_configmap(site.api, site.settings.namespace).stored
    records = of_kind(stored.backoffs, BackoffKind.FAILING_POOL)
    for pool in site.pools:
        if pool.name in records:
            message, _, fix = failing_pools.describe(pool.name, records[pool.name]).rpartition("; ")
            yield Finding("nodepool", "fail", message, fix)


def _check_pool(pool: NodePool, classes: set[str], *, has_price_cap: bool) -> Iterator[Finding]:
    """Yield one finding for a pool: it has faults, lacks its class, is in protected mode, has no limits, or is fine."""
    if pool.faults:
        yield Finding("nodepool", "fail", f"{pool.name}: {'; '.join(pool.faults)}", "`joinery check -f nodepool.yaml`")
        return
    if pool.node_class not in classes:
        yield Finding("nodepool", "fail", f"{pool.name}: there is no EC2NodeClass {pool.node_class}", "create it")
        return
    if names.PROTECTED_MODE in pool.meta.annotations:
        message = f"{pool.name}: in protected mode after failed joins"
        yield Finding("nodepool", "warn", message, f"once joins work again: `joinery resume {shell_quote(pool.name)}`")
    elif not pool.limits:
        caps = f"maxNodes{', maxPricePerHour' * has_price_cap} and launchesPerMinute"
        message = f"{pool.name}: has no limits; only {caps} restrict what it buys"
        yield Finding("nodepool", "warn", message, "set spec.limits")
    else:
        yield Finding("nodepool", "ok", f"{pool.name}: may buy within its limits")
