"""Checks the first launch that the daemon would request, with dry runs that buy nothing."""

import secrets
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from agent.aws.bundled_instance_types import bundled_price_table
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
from agent.core.provisioning.bin_packing.offering_index import BASE_RESOURCES, OfferingIndex, OfferingIndexInput
from agent.core.scheduling.offerings import LaunchCandidates, best_subnets, build_overrides
from agent.join.errors import UserDataRenderError
from agent.join.userdata import render_options, render_user_data
from agent.manifests import EC2NodeClassSpec, ParsedNodeClass, node_class
from agent.manifests.userdata_checks.cloud_init import packed
from agent.model import names
from agent.model.ec2 import CapacityType, FleetOverride, KubeletSettings, LaunchRequest, NodeClass
from agent.model.kubernetes import NodePool
from agent.model.names import ClassName, InstanceTypeName
from agent.model.user_messages import shell_quote
from agent.preflight.account.suggested_iam_statements import fix_for
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, Level, UntestedFinding

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import TagTypeDef

CHECK: Final = "launch"
_WOULD_HAVE: Final = "DryRunOperation"
_SMALL: Final = {"amd64": InstanceTypeName("t3.small"), "arm64": InstanceTypeName("t4g.small")}
"""For a class that no NodePool uses yet; AWS's Free plan has them, too."""
_IPV6: Final = 6
_NO_TEMPLATE: Final = "lt-00000000000000000"


def dry_run_launches(site: CheckContext, tags: list[TagTypeDef]) -> Iterator[Finding]:
    """Try a launch for each ready node class as a dry run, and yield the findings.

    The instance type comes from the class's first pool that can launch anything. A class without pools is tried with
    a small type. Also yields a failure for each pool that allows no instance type.
    """
    catalog = describe_catalog(site.session)
    for manifest, resolved in site.resolved:
        if manifest.spec is None or not resolved.ready:
            continue
        name = manifest.meta.name
        found, bought = [], LaunchCandidates()
        for pool in (p for p in site.pools if p.node_class == name and not p.faults):
            offered = _pool_candidates(site, pool, resolved.of(node_class(manifest, KubeletSettings())), catalog)
            bought = bought if bought.overrides else offered
            if not offered.overrides:
                found.append(_no_type_finding(site, pool))
        yield from found
        if not found or bought.overrides:
            yield from _dry_run_launch(site, manifest, resolved, bought, tags)


def dry_run_finding(site: CheckContext, action: str, ask: Callable[[], object]) -> Finding:
    """Make a dry run of an EC2 call, and return a finding that says whether the real call would be allowed.

    ``ask`` makes the call. ``action`` is its IAM name, such as ec2:RunInstances.
    """
    try:
        with translate_errors(action):
            ask()
    except AwsError as error:
        return _answer_finding(site, action, error)
    return Finding(CHECK, "unknown", f"{action}: EC2 ignored DryRun")


def _answer_finding(site: CheckContext, action: str, error: AwsError) -> Finding:
    """Return the finding for EC2's answer to a dry run, which is an error even if the call would succeed."""
    if error.code == _WOULD_HAVE:
        return Finding(CHECK, "ok", f"{action} is allowed")
    if error.code == FREE_PLAN or error.code in ACCOUNT_RESTRICTIONS:
        return Finding(CHECK, "fail", f"{action} would be refused: {error}")
    if isinstance(error, Denied):
        if not site.is_daemon:
            return Finding(CHECK, "unknown", f"with your credentials, not the daemon's: {action} is not allowed")
        return Finding(CHECK, "fail", str(error), fix_for(error, site))
    if isinstance(error, CapacityUnavailable):
        return Finding(CHECK, "ok", f"{action} is allowed (EC2 adds: {error})")
    if isinstance(error, Retryable | Throttled):
        return Finding(CHECK, "unknown", f"could not be tried: {error}", "run the check again")
    level: Level = "fail" if isinstance(error, Invalid) else "warn"
    return Finding(CHECK, level, f"{action} would be refused: {error}", "check the class that it names")


def _pool_candidates(
    site: CheckContext, pool: NodePool, node_class: NodeClass, catalog: RegionCatalog
) -> LaunchCandidates:
    """Return the offerings that the pool would try to launch for a minimal pod.

    Uses the price table that ships with Joinery, not live prices.
    """
    market = bundled_price_table(site.settings.region).market(catalog.zones)
    types = types_of_class(catalog.types, market, node_class)
    [offerings] = OfferingIndex.of(OfferingIndexInput((pool,), (types,), BASE_RESOURCES, ()))
    allowed = {one.type.name for one in offerings.by_price}
    bought = [kind for kind in types if kind.name in allowed]
    return build_overrides(pool.requirements, node_class, bought, (), site.clock())


def _no_type_finding(site: CheckContext, pool: NodePool) -> Finding:
    """Return the failure for a pool whose requirements no instance type meets."""
    message = f"{pool.name}: no instance type that EC2 has in the class's zones meets the NodePool's requirements"
    if is_on_free_plan(site.session):
        message = f"{pool.name}: the account's Free plan has no instance type that meets the NodePool's requirements"
        return Finding(CHECK, "fail", message, "allow m7i-flex.large, or upgrade the account to the Paid plan")
    return Finding(
        CHECK, "fail", message, f"to see what it allows: `joinery types --live --pool {shell_quote(pool.name)}`"
    )


def _dry_run_launch(
    site: CheckContext,
    manifest: ParsedNodeClass,
    resolved: ResolvedClass,
    bought: LaunchCandidates,
    tags: list[TagTypeDef],
) -> Iterator[Finding]:
    """Try RunInstances and CreateFleet for one node class as dry runs, and yield the findings.

    Uses the first offering in ``bought``, or a small type if there is none. Also reports subnets that lack the IPv6
    addresses that the cluster needs, and KMS keys, which a dry run cannot test.
    """
    spec, name = manifest.spec, manifest.meta.name
    assert spec is not None
    ipv6 = _IPV6 in site.facts.families
    if ipv6:
        yield from _check_ipv6_subnets(site, resolved, name)
    try:
        user_data = render_user_data(spec, site.facts, manifest.meta.annotations, render_options(site.settings))
        content = template_content(spec, resolved, ClassName(name), user_data, ipv6=ipv6)
    except (UserDataRenderError, Invalid) as error:
        yield Finding(CHECK, "fail", f"{name}: {error}")
        return
    offering = bought.overrides[0] if bought.overrides else _small_offering(resolved)
    own: list[TagTypeDef] = [{"Key": key, "Value": value} for key, value in spec.tags.items()]
    request = _run_instances_request(with_shutdown_behavior(content, bought.capacity_type), offering, [*tags, *own])
    if bought.capacity_type == "spot":
        request["InstanceMarketOptions"] = {"MarketType": "spot"}
    ec2 = site.session.once()
    found = dry_run_finding(site, "ec2:RunInstances", lambda: ec2.run_instances(**request))
    what = f"{bought.capacity_type} {offering.instance_type} in {offering.zone}"
    answer, separator, advice = found.message.partition("; ")
    yield msgspec.structs.replace(found, message=f"{name}: {answer} ({what}){separator}{advice}")
    yield _dry_run_fleet(site, name, bought.capacity_type, offering, [*tags, *own])
    yield from _kms_key_findings(name, spec)


def _dry_run_fleet(
    site: CheckContext, name: str, capacity_type: CapacityType, offering: FleetOverride, tags: list[TagTypeDef]
) -> Finding:
    """Try CreateFleet as a dry run, and return the finding.

    The call needs a launch template, but a check must not create one. So if the cluster has no template yet, a made-up
    ID is sent. If EC2 objects to that ID, the finding is "unknown".
    """
    tagged = {tag["Key"]: tag["Value"] for tag in tags}
    templates = LaunchTemplates(site.session, site.settings.cluster_name, tagged[names.TAG_CLUSTER_UID]).listed()
    template = templates[0].id if templates else _NO_TEMPLATE
    paid: CapacityType = "spot" if capacity_type == "spot" else "on-demand"
    body = build_fleet_request(
        LaunchRequest(1, template, TEMPLATE_VERSION, paid, (offering,), tagged), secrets.token_hex(16)
    )
    body["DryRun"] = True
    found = dry_run_finding(site, "ec2:CreateFleet", lambda: site.session.once().create_fleet(**body))
    # A denial names an unknown template as *.
    if _NO_TEMPLATE in found.message or (not templates and "launch-template/*" in found.message):
        message = f"{name}: ec2:CreateFleet can only be tried in part before the first launch has made a template"
        return UntestedFinding(CHECK, "unknown", message, "to launch one machine: `joinery try NODEPOOL`")
    return msgspec.structs.replace(found, message=f"{name}: {found.message}")


def _small_offering(resolved: ResolvedClass) -> FleetOverride:
    """Return a small offering for a class that no pool uses yet."""
    image = resolved.images[0]
    subnet = next(iter(best_subnets(resolved.subnets).values()))
    return FleetOverride(_SMALL[image.architecture], subnet.zone, subnet.id, image.id)


def _run_instances_request(content: TemplateContent, offering: FleetOverride, tags: list[TagTypeDef]) -> dict[str, Any]:
    """Return the arguments for a RunInstances dry run, built from a launch template's content and one offering."""
    data: dict[str, Any] = dict(launch_template_data(content))
    if "NetworkInterfaces" in data:
        data["NetworkInterfaces"] = [one | {"SubnetId": offering.subnet_id} for one in data["NetworkInterfaces"]]
    else:
        data["SubnetId"] = offering.subnet_id
    return data | {
        "DryRun": True,
        "MinCount": 1,
        "MaxCount": 1,
        "ImageId": offering.image_id,
        "InstanceType": offering.instance_type,
        "UserData": packed(content.user_data),  # botocore encodes it for this call alone
        "TagSpecifications": [{"ResourceType": kind, "Tags": tags} for kind in ("instance", "volume")],
    }


def _check_ipv6_subnets(site: CheckContext, resolved: ResolvedClass, name: str) -> Iterator[Finding]:
    """Yield a failure for each of the class's subnets that has no IPv6 addresses.

    Nodes of a dual-stack or IPv6 cluster need such addresses.
    """
    with translate_errors("ec2:DescribeSubnets"):
        described = site.session.client("ec2").describe_subnets(SubnetIds=[s.id for s in resolved.subnets])
    for subnet in sorted(described["Subnets"], key=lambda s: s["SubnetId"]):
        blocks = subnet.get("Ipv6CidrBlockAssociationSet", ())
        if not any(b.get("Ipv6CidrBlockState", {}).get("State") == "associated" for b in blocks):
            message = f"{name}: subnet {subnet['SubnetId']} has no IPv6 addresses, which nodes of this cluster need"
            fix = "associate an IPv6 CIDR block with it, or take it out of subnetSelectorTerms"
            yield Finding(CHECK, "fail", message, fix)


def _kms_key_findings(name: str, spec: EC2NodeClassSpec) -> Iterator[Finding]:
    """Yield an "unknown" finding for each KMS key of the class's disks.

    A dry run does not test keys, and a machine whose disk cannot be encrypted terminates at once.
    """
    keys = {m.ebs.kms_key_id for m in spec.block_device_mappings if m.ebs is not None and m.ebs.kms_key_id}
    for key in sorted(keys):
        message = f"{name}: this cannot check whether disks may be encrypted with {key}"
        fix = (
            "see docs/operate/security.md, Encrypted disks; without those rights, instances terminate at once "
            "(Client.InternalError)"
        )
        yield Finding(CHECK, "unknown", message, fix)
