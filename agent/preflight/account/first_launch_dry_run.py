"""Tries the first launch of each EC2NodeClass as an EC2 dry run, which launches nothing.

Whether EC2 accepts a launch depends on its details: IAM conditions, the disks, the instance type, the account's plan.
So the request is built as the daemon would build it, with the offering (instance type, zone and capacity type) that one
of the class's NodePools would try first.

The daemon launches with CreateFleet, which needs a launch template, and a check must not create one. So the template's
content is tested with RunInstances, and CreateFleet is tested separately.
"""

import secrets
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from agent.aws.catalog_for_manifests import types_of_class
from agent.aws.create_fleet import build_fleet_request
from agent.aws.errors import (
    ACCOUNT_RESTRICTIONS,
    FREE_PLAN,
    AwsError,
    CapacityUnavailable,
    Denied,
    Invalid,
    Retryable,
    Throttled,
    translate_errors,
)
from agent.aws.instance_types import RegionCatalog, describe_catalog, is_on_free_plan
from agent.aws.launch_templates import (
    TEMPLATE_VERSION,
    LaunchTemplates,
    TemplateContent,
    launch_template_data,
    template_content,
    with_shutdown_behavior,
)
from agent.aws.nodeclass_resolution import ResolvedClass
from agent.aws.price_table import bundled_price_table
from agent.core.provisioning.bin_packing.index_cache import OfferingIndexInput, cached_indexes
from agent.core.provisioning.bin_packing.offering_index import BASE_RESOURCES
from agent.core.scheduling.offerings import LaunchCandidates, best_subnets, build_overrides
from agent.join.errors import UserDataRenderError
from agent.join.userdata import render_options, render_user_data
from agent.manifests import EC2NodeClassSpec, ParsedNodeClass, node_class
from agent.manifests.userdata_checks.cloud_init import pack_user_data
from agent.model import names
from agent.model.ec2 import CapacityType, FleetOverride, KubeletSettings, LaunchRequest, NodeClass
from agent.model.kubernetes import NodePool
from agent.model.messages.quoting import shell_quote
from agent.model.names import ClassName, InstanceTypeName
from agent.preflight.account.suggested_iam_statements import fix_for
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, Level, UntestedFinding

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import TagTypeDef

CHECK: Final = "launch"
_DRY_RUN_SUCCESS_CODE: Final = "DryRunOperation"
"""The error code with which EC2 says that the real call would have succeeded."""
_SMALL_TYPE_BY_ARCHITECTURE: Final = {"amd64": InstanceTypeName("t3.small"), "arm64": InstanceTypeName("t4g.small")}
"""The types for a class that no NodePool uses yet. AWS's Free plan allows them too."""
_IPV6_FAMILY: Final = 6
_MADE_UP_TEMPLATE_ID: Final = "lt-00000000000000000"


def dry_run_launches(context: CheckContext, tags: list[TagTypeDef]) -> Iterator[Finding]:
    """Try a launch for each ready EC2NodeClass as a dry run, and yield the findings.

    The offering comes from the class's first pool that can launch anything. A class without valid pools is tried with
    a small type. Also yields a failure for each pool that allows no instance type.

    ``tags`` are those that the daemon gives every instance. They must include ``names.TAG_CLUSTER_UID``.
    """
    catalog = describe_catalog(context.session)
    for manifest, resolved in context.resolved_classes:
        if manifest.spec is None or not resolved.ready:
            continue  # the check "nodeclass" reports that
        valid_pools = [pool for pool in context.pools if pool.node_class == manifest.meta.name and not pool.faults]

        empty_pool_findings = []
        candidates = LaunchCandidates()  # empty until a pool has offerings, which CreateFleet calls ``overrides``
        for pool in valid_pools:
            class_model = resolved.of(node_class(manifest, KubeletSettings()))
            pool_candidates = _pool_candidates(context, pool, class_model, catalog)
            if not pool_candidates.overrides:
                empty_pool_findings.append(_no_instance_type_finding(context, pool))
            if not candidates.overrides:
                candidates = pool_candidates
        yield from empty_pool_findings

        # If the class has valid pools and none can launch anything, the failures above say enough.
        if candidates.overrides or not valid_pools:
            yield from _dry_run_launch(context, manifest, resolved, candidates, tags)


def dry_run_finding(context: CheckContext, action: str, call: Callable[[], object]) -> Finding:
    """Make a dry run of an EC2 call, and return a finding that says whether the real call would be allowed.

    ``call`` must set DryRun itself. ``action`` is the call's IAM name, such as ec2:RunInstances.
    """
    try:
        with translate_errors(action):
            call()
    except AwsError as error:
        return _interpret_dry_run_error(context, action, error)
    return Finding(CHECK, "unknown", f"{action}: EC2 ignored DryRun")


def _interpret_dry_run_error(context: CheckContext, action: str, error: AwsError) -> Finding:
    """Return the finding for EC2's response to a dry run, which is an error even if the call would succeed."""
    if error.code == _DRY_RUN_SUCCESS_CODE:
        return Finding(CHECK, "ok", f"{action} is allowed")
    cause = str(error).removeprefix(f"{action}: ")
    # This comes before ``Denied``, because a restriction of the account applies whoever the caller is.
    if error.code == FREE_PLAN or error.code in ACCOUNT_RESTRICTIONS:
        return Finding(CHECK, "fail", f"EC2 would reject {action}: {cause}")
    if isinstance(error, Denied):
        if not context.is_daemon:
            return Finding(CHECK, "unknown", f"with your credentials, not the daemon's: {action} is not allowed")
        return Finding(CHECK, "fail", str(error), fix_for(error, context))
    if isinstance(error, CapacityUnavailable):
        return Finding(CHECK, "ok", f"{action} is allowed (EC2 adds: {cause})")
    if isinstance(error, Retryable | Throttled):
        # The error's advice, after a semicolon, is meant for real calls.
        message = f"{action} could not be tested, because its dry run (which changes nothing) failed: "
        return Finding(CHECK, "unknown", message + cause.partition("; ")[0], "run the check again")
    level: Level = "fail" if isinstance(error, Invalid) else "warn"
    return Finding(
        CHECK,
        level,
        f"EC2 would reject {action}: {cause}",
        "if the error names a value from the EC2NodeClass, correct it there",
    )


def _pool_candidates(
    context: CheckContext, pool: NodePool, class_model: NodeClass, catalog: RegionCatalog
) -> LaunchCandidates:
    """Return the offerings that the pool would try to launch for a minimal pod, cheapest first.

    Uses the price table that ships with Joinery, not live prices.
    """
    market = bundled_price_table(context.settings.region).market(catalog.zones)
    class_types = types_of_class(catalog.types, market, class_model)
    # The index has one entry for each pool. The empty tuple says that no DaemonSet needs capacity.
    [pool_offerings] = cached_indexes(OfferingIndexInput((pool,), (class_types,), BASE_RESOURCES, ()))
    allowed_names = {offering.type.name for offering in pool_offerings.by_price}
    allowed_types = [instance_type for instance_type in class_types if instance_type.name in allowed_names]
    return build_overrides(pool.requirements, class_model, allowed_types, capacity_errors=(), now=context.clock())


def _no_instance_type_finding(context: CheckContext, pool: NodePool) -> Finding:
    """Return the failure for a pool whose requirements no instance type meets."""
    if is_on_free_plan(context.session):
        message = f"{pool.name}: the account's Free plan has no instance type that meets the NodePool's requirements"
        fix = "allow m7i-flex.large, or upgrade the account to the Paid plan"
    else:
        message = (
            f"{pool.name}: no instance type that EC2 offers in the EC2NodeClass's zones meets the NodePool's "
            "requirements"
        )
        fix = f"to see which types the NodePool allows: `joinery types --live --pool {shell_quote(pool.name)}`"
    return Finding(CHECK, "fail", message, fix)


def _dry_run_launch(
    context: CheckContext,
    manifest: ParsedNodeClass,
    resolved: ResolvedClass,
    candidates: LaunchCandidates,
    tags: list[TagTypeDef],
) -> Iterator[Finding]:
    """Try RunInstances and CreateFleet for one ready EC2NodeClass as dry runs, and yield the findings.

    Uses the first offering in ``candidates``, or a small type if there is none. Also reports subnets that lack the IPv6
    addresses that the cluster needs, and KMS keys, which a dry run cannot test.
    """
    class_name = manifest.meta.name
    spec = manifest.spec
    assert spec is not None  # ``dry_run_launches`` has checked
    needs_ipv6 = _IPV6_FAMILY in context.facts.families
    if needs_ipv6:
        yield from _check_ipv6_subnets(context, resolved, class_name)

    try:
        user_data = render_user_data(spec, context.facts, manifest.meta.annotations, render_options(context.settings))
        content = template_content(spec, resolved, ClassName(class_name), user_data, ipv6=needs_ipv6)
    except (UserDataRenderError, Invalid) as error:
        yield Finding(CHECK, "fail", f"EC2NodeClass {class_name}: {error}")
        return

    capacity_type = candidates.capacity_type
    offering = candidates.overrides[0] if candidates.overrides else _small_offering(resolved)
    class_tags: list[TagTypeDef] = [{"Key": key, "Value": value} for key, value in spec.tags.items()]
    all_tags = [*tags, *class_tags]
    yield _dry_run_run_instances(context, class_name, content, capacity_type, offering, all_tags)
    yield _dry_run_create_fleet(context, class_name, capacity_type, offering, all_tags)
    yield from _kms_key_findings(class_name, spec)


def _dry_run_run_instances(
    context: CheckContext,
    class_name: str,
    content: TemplateContent,
    capacity_type: CapacityType,
    offering: FleetOverride,
    tags: list[TagTypeDef],
) -> Finding:
    """Try RunInstances as a dry run, and return a finding that names the class and the offering."""
    request = _run_instances_request(with_shutdown_behavior(content, capacity_type), offering, tags)
    if capacity_type == "spot":
        request["InstanceMarketOptions"] = {"MarketType": "spot"}
    ec2 = context.session.ec2_without_retries()
    finding = dry_run_finding(context, "ec2:RunInstances", lambda: ec2.run_instances(**request))

    # An error's text may have advice after a semicolon. The offering is inserted before that.
    result, separator, advice = finding.message.partition("; ")
    offering_text = f"{capacity_type} {offering.instance_type} in {offering.zone}"
    return msgspec.structs.replace(
        finding, message=f"EC2NodeClass {class_name}: {result} ({offering_text}){separator}{advice}"
    )


def _dry_run_create_fleet(
    context: CheckContext, class_name: str, capacity_type: CapacityType, offering: FleetOverride, tags: list[TagTypeDef]
) -> Finding:
    """Try CreateFleet as a dry run, with any launch template of the cluster, and return the finding.

    If the cluster has no template yet, a made-up ID is sent. If EC2 objects to that ID, the finding is "unknown".
    """
    tag_values = {tag["Key"]: tag["Value"] for tag in tags}
    cluster_uid = tag_values[names.TAG_CLUSTER_UID]
    templates = LaunchTemplates(context.session, context.settings.cluster_name, cluster_uid).listed()
    template_id = templates[0].id if templates else _MADE_UP_TEMPLATE_ID

    # Reserved capacity is launched as on-demand.
    fleet_capacity_type: CapacityType = "spot" if capacity_type == "spot" else "on-demand"
    launch = LaunchRequest(1, template_id, TEMPLATE_VERSION, fleet_capacity_type, (offering,), tag_values)
    client_token = secrets.token_hex(16)
    request = build_fleet_request(launch, client_token)
    request["DryRun"] = True
    finding = dry_run_finding(
        context, "ec2:CreateFleet", lambda: context.session.ec2_without_retries().create_fleet(**request)
    )

    # When IAM denies the use of a template that does not exist, its message has * instead of the ID.
    is_made_up_template_denied = not templates and "launch-template/*" in finding.message
    if _MADE_UP_TEMPLATE_ID in finding.message or is_made_up_template_denied:
        message = (
            f"EC2NodeClass {class_name}: ec2:CreateFleet cannot be fully tested until the first launch creates a "
            "launch template"
        )
        return UntestedFinding(
            CHECK, "unknown", message, "to test it by launching one instance: `joinery try NODEPOOL`"
        )
    return msgspec.structs.replace(finding, message=f"EC2NodeClass {class_name}: {finding.message}")


def _small_offering(resolved: ResolvedClass) -> FleetOverride:
    """Return an offering for a class that no pool uses yet. It must be ready, so it has an image and a subnet."""
    image = resolved.images[0]
    subnet = next(iter(best_subnets(resolved.subnets).values()))
    return FleetOverride(_SMALL_TYPE_BY_ARCHITECTURE[image.architecture], subnet.zone, subnet.id, image.id)


def _run_instances_request(content: TemplateContent, offering: FleetOverride, tags: list[TagTypeDef]) -> dict[str, Any]:
    """Return the arguments for a RunInstances dry run, built from a launch template's content and one offering."""
    request: dict[str, Any] = dict(launch_template_data(content))
    subnet = {"SubnetId": offering.subnet_id}
    # A request with network interfaces must name the subnet in each of them, and not at the top level.
    if "NetworkInterfaces" in request:
        request["NetworkInterfaces"] = [interface | subnet for interface in request["NetworkInterfaces"]]
    else:
        request |= subnet
    return request | {
        "DryRun": True,
        "MinCount": 1,
        "MaxCount": 1,
        "ImageId": offering.image_id,
        "InstanceType": offering.instance_type,
        "UserData": pack_user_data(content.user_data),  # not in base64: for RunInstances, botocore encodes it
        "TagSpecifications": [{"ResourceType": kind, "Tags": tags} for kind in ("instance", "volume")],
    }


def _check_ipv6_subnets(context: CheckContext, resolved: ResolvedClass, class_name: str) -> Iterator[Finding]:
    """Yield a failure for each of the class's subnets that has no IPv6 CIDR block."""
    with translate_errors("ec2:DescribeSubnets"):
        response = context.session.client("ec2").describe_subnets(SubnetIds=[subnet.id for subnet in resolved.subnets])
    for subnet in sorted(response["Subnets"], key=lambda subnet: subnet["SubnetId"]):
        blocks = subnet.get("Ipv6CidrBlockAssociationSet", ())
        has_ipv6 = any(block.get("Ipv6CidrBlockState", {}).get("State") == "associated" for block in blocks)
        if not has_ipv6:
            subnet_id = subnet["SubnetId"]
            message = (
                f"EC2NodeClass {class_name}: subnet {subnet_id} has no IPv6 addresses, which this cluster's nodes need"
            )
            fix = "associate an IPv6 CIDR block with the subnet, or remove the subnet from subnetSelectorTerms"
            yield Finding(CHECK, "fail", message, fix)


def _kms_key_findings(class_name: str, spec: EC2NodeClassSpec) -> Iterator[Finding]:
    """Yield an "unknown" finding for each KMS key of the class's disks.

    A dry run does not test keys, and an instance whose disk cannot be encrypted terminates at once.
    """
    disks = (mapping.ebs for mapping in spec.block_device_mappings if mapping.ebs is not None)
    keys = {disk.kms_key_id for disk in disks if disk.kms_key_id}
    for key in sorted(keys):
        message = (
            f"EC2NodeClass {class_name}: Joinery cannot check whether it is allowed to encrypt disks with the KMS key "
            f"{key}"
        )
        fix = (
            "if the key is customer managed, grant the KMS permissions in docs/operate/security.md, Encrypted disks; "
            "without them, instances terminate right after launch (Client.InternalError)"
        )
        yield Finding(CHECK, "unknown", message, fix)
