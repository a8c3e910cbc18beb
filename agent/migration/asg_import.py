"""Converts an Auto Scaling group into NodePools and EC2NodeClasses, for `joinery import asg`.

A user who comes from Cluster Autoscaler has described their nodes in a group, its launch templates and its tags. The
new nodes should be like the old ones, so these become manifests:

* Each combination of launch template and image becomes one EC2NodeClass (see ``nodeclass_import``) and one NodePool.
* A group that mixes spot instances with an on-demand base capacity gets a second NodePool for that base.
* Cluster Autoscaler's node-template tags become labels, taints, ``consolidateAfter`` and a NodeOverlay.

Much of a group has no equivalent, such as a lifecycle hook. The user gets a *note* on each such setting: a message that
says what is lost and what to do instead. Every function with a parameter ``notes`` appends to that list.
``asg_notes`` has the notes on the group as a whole.
"""

import hashlib
import math
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from agent.manifests.yaml_writer import dump_manifest
from agent.migration.asg_notes import behavior_notes
from agent.migration.aws_response_models import (
    AwsDescriptions,
    Description,
    distinct,
    suspended_processes,
    target_group_arns,
)
from agent.migration.instance_requirements import Requirement, architectures_of, require, requirements_from_attributes
from agent.migration.load_balancers import unbound_target_groups
from agent.migration.manifest_builders import (
    MAX_NAME_LENGTH,
    build_manifest,
    class_manifest,
    kubernetes_name,
    node_template_tags,
    pool_labels,
    pool_taints,
    pool_template,
)
from agent.migration.minimum_node_memory import MemoryFloor
from agent.migration.nodeclass_import import (
    DEDICATED,
    ImportedNodeClass,
    node_class_from_template,
    note_spot_price,
    reservation_selector_terms,
    template_from_configuration,
)
from agent.migration.system_reserved import SYSTEM_RESERVED_MEMORY, with_system_reserved
from agent.model import names
from agent.model.messages.quoting import shell_quote

_DEFAULT_UNNEEDED_TIME: Final = "10m"
"""The default of Cluster Autoscaler's scale-down-unneeded-time."""
_KNOWN_RESOURCES: Final = re.compile(
    r"cpu|memory|pods|ephemeral-storage|(nvidia|amd)\.com/gpu|aws\.amazon\.com/neuron.*"
)
"""Matches the resources that Joinery knows without a NodeOverlay, such as ``cpu`` or ``nvidia.com/gpu``."""

_ALL_ON_DEMAND_PERCENTAGE: Final = 100
_SECONDS_PER_HOUR: Final = 3600


class ImportedGroup(msgspec.Struct, frozen=True):
    """The result of an import: manifests, and notes on what they lack and what the user should check.

    Only an import of fixed workers (nodes that Joinery did not launch) fills the last two fields.
    """

    manifests: tuple[dict[str, Any], ...]
    notes: tuple[str, ...]
    data_by_skipped_worker: dict[str, str] = {}
    """The workers that get no NodePool because they have data: a description of that data, by node name."""
    memory_floors: dict[str, MemoryFloor] = {}
    """The minimum memory of each NodePool's nodes, by NodePool name."""


class _TemplateVariant(NamedTuple):
    """One combination of launch template and image that a group uses. It becomes one EC2NodeClass."""

    template: Description
    """The LaunchTemplateData, with this variant's image."""
    overrides: list[Description]
    """The entries of the group's MixedInstancesPolicy that use this combination."""


class _CapacityShare(msgspec.Struct, frozen=True):
    """A part of the group's capacity that becomes one NodePool, such as its on-demand base."""

    name_suffix: str
    capacity_types: tuple[str, ...]
    size: int
    """In the unit of the group's DesiredCapacityType: weighted instances, vCPUs or MiB."""
    weight: int = 0
    """The NodePool's ``spec.weight``, or 0 for none. It is unrelated to an instance type's WeightedCapacity."""


def import_group(
    group: Description, descriptions: AwsDescriptions, bound_target_groups: Collection[str] | None = None
) -> ImportedGroup:
    """Return the NodePools and EC2NodeClasses that replace a group, with notes on the differences.

    ``bound_target_groups`` are the target groups that the cluster's TargetGroupBindings refer to, or None if that is
    not known. The AWS Load Balancer Controller registers new nodes in those, so Joinery does not.

    Raises ``MissingDescription`` if the group's launch template or launch configuration is not among the
    descriptions, or if its operating system is not supported.
    """
    notes: list[str] = []
    name = _unique_name(str(group.get("AutoScalingGroupName")), descriptions)
    tags: dict[str, Description] = {str(tag.get("Key")): tag for tag in group.get("Tags") or ()}  # AWS's whole record
    instance_tags = {key: str(tag.get("Value") or "") for key, tag in tags.items() if tag.get("PropagateAtLaunch")}
    subnets = _subnets(group, notes)
    target_groups = _target_groups_to_join(group, bound_target_groups, notes)

    manifests: list[dict[str, Any]] = []
    variants = _template_variants(group, descriptions)
    for number, variant in enumerate(variants, 1):
        variant_name = name if number == 1 else f"{name}-{number}"
        image = descriptions.image(str(variant.template.get("ImageId")))
        node_class = node_class_from_template(variant.template, subnets, instance_tags, image, notes)
        node_class = _with_group_settings(node_class, group, notes)
        manifests += _pool_manifests(variant_name, group, tags, variant, node_class, notes)

        class_spec = with_system_reserved(node_class.spec)
        manifests.append(class_manifest(variant_name, class_spec, target_groups))
        if class_spec != node_class.spec:
            notes.append(
                f"new nodes reserve {SYSTEM_RESERVED_MEMORY} of memory for the operating system (systemReserved); a "
                "pod that requests nearly all of an old node's memory then needs a larger instance type"
            )
    if len(variants) > 1:
        notes.append(
            f"the group uses {len(variants)} launch templates or images, and each became a NodePool; each NodePool "
            "can grow to the size of the whole group, so lower their spec.limits if the total must stay within the "
            "group's maximum size"
        )

    if network_ids := _subnet_and_security_group_ids(manifests):
        notes.append(
            "Joinery's IAM policy allows launches only with tagged subnets and security groups. To tag them, replace "
            f"CLUSTER with your cluster's name and run: `aws ec2 create-tags --resources {shell_quote(*network_ids)} "
            "--tags Key=karpenter.sh/discovery,Value=CLUSTER`"
        )
    notes += behavior_notes(group, descriptions)
    unique_notes = tuple(dict.fromkeys(notes))  # several variants may cause the same note
    return ImportedGroup(tuple(manifests), unique_notes)


def to_yaml(name: str, imported: ImportedGroup) -> str:
    """Return the manifests as one YAML file, headed by a comment with the group's name."""
    name_on_one_line = " ".join(name.split())
    return f"# From the Auto Scaling group {name_on_one_line}\n" + "---\n".join(map(dump_manifest, imported.manifests))


def _subnets(group: Description, notes: list[str]) -> list[str]:
    """Return the IDs of the group's subnets, or a placeholder for the user to replace if it has none."""
    subnets = [subnet for subnet in str(group.get("VPCZoneIdentifier") or "").split(",") if subnet]
    if not subnets:
        notes.append("the group names no subnets; replace <subnet> in subnetSelectorTerms")
        return ["<subnet>"]
    return subnets


def _target_groups_to_join(
    group: Description, bound_target_groups: Collection[str] | None, notes: list[str]
) -> list[str]:
    """Return the ARNs of the target groups in which Joinery has to register new nodes."""
    target_groups = unbound_target_groups(target_group_arns(group), bound_target_groups or ())
    if target_groups:
        caveat = ""
        if bound_target_groups is None:
            caveat = (
                "; if a TargetGroupBinding manages one of these groups, remove that group from the annotation "
                f"{names.TARGET_GROUPS}"
            )
        notes.append(
            f"the EC2NodeClass registers its nodes in the load balancer's target groups ({', '.join(target_groups)}), "
            f"for which the daemon needs permissions{caveat}; to print the permissions after you apply the "
            "EC2NodeClass: `joinery import node --iam shell`"
        )
    return target_groups


def _subnet_and_security_group_ids(manifests: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the subnets and security groups that the manifests select by ID, sorted and without placeholders."""
    resource_ids: set[str] = set()
    for manifest in manifests:
        spec = manifest["spec"]
        for term in (*spec.get("subnetSelectorTerms", ()), *spec.get("securityGroupSelectorTerms", ())):
            resource_id = term.get("id", "")
            if resource_id and not resource_id.startswith("<"):
                resource_ids.add(resource_id)
    return sorted(resource_ids)


def _template_variants(group: Description, descriptions: AwsDescriptions) -> list[_TemplateVariant]:
    """Return each combination of launch template and image that the group uses. There is at least one."""
    if configuration_name := group.get("LaunchConfigurationName"):
        configuration = descriptions.launch_configuration(str(configuration_name))
        return [_TemplateVariant(template_from_configuration(configuration), [])]

    policy = (group.get("MixedInstancesPolicy") or {}).get("LaunchTemplate") or {}
    default_reference = group.get("LaunchTemplate") or policy.get("LaunchTemplateSpecification") or {}
    overrides = list(policy.get("Overrides") or ())
    if not overrides:
        return [_TemplateVariant(descriptions.template_data(default_reference), [])]

    def reference_and_image(override: Description) -> tuple[Description, str | None]:
        return override.get("LaunchTemplateSpecification") or default_reference, override.get("ImageId")

    variants = []
    for reference, image_id in distinct(map(reference_and_image, overrides)):
        template = dict(descriptions.template_data(reference))
        if image_id:
            template["ImageId"] = image_id
        own_overrides = [override for override in overrides if reference_and_image(override) == (reference, image_id)]
        variants.append(_TemplateVariant(template, own_overrides))
    return variants


def _with_group_settings(node_class: ImportedNodeClass, group: Description, notes: list[str]) -> ImportedNodeClass:
    """Return the class with the group's capacity reservations and placement group, which override the template's."""
    spec = dict(node_class.spec)
    capacity_types = node_class.capacity_types
    terms, is_reserved_only = reservation_selector_terms(group.get("CapacityReservationSpecification") or {}, notes)
    if terms:
        spec["capacityReservationSelectorTerms"] = terms
        capacity_types = ("reserved",) if is_reserved_only else ("reserved", "on-demand")
    if placement_group := group.get("PlacementGroup"):
        spec["placementGroupSelector"] = {"name": placement_group}
    return msgspec.structs.replace(node_class, spec=spec, capacity_types=capacity_types)


def _pool_manifests(
    name: str,
    group: Description,
    tags: Mapping[str, Description],
    variant: _TemplateVariant,
    node_class: ImportedNodeClass,
    notes: list[str],
) -> Iterable[dict[str, Any]]:
    """Yield a NodePool for each of the variant's ``_capacity_shares``, and then a NodeOverlay if one is needed."""
    labels = pool_labels(tags, node_class.kubelet.labels, notes)
    taints = pool_taints(tags, node_class.kubelet.taints, notes)
    requirements = _instance_type_requirements(variant, node_class, notes)
    if zones := group.get("AvailabilityZones"):
        requirements.append(require(names.ZONE, "In", *zones))
    if node_class.is_dedicated:
        requirements.append(require(names.TENANCY, "In", DEDICATED))
    disruption = _disruption_settings(group, tags, notes)
    shares = _capacity_shares(group, node_class, notes)
    lifetime_seconds = group.get("MaxInstanceLifetime")
    expire_after = f"{math.ceil(lifetime_seconds / _SECONDS_PER_HOUR)}h" if lifetime_seconds else "Never"

    for share in shares:
        share_requirements = [*requirements, require(names.CAPACITY_TYPE, "In", *share.capacity_types)]
        spec: dict[str, Any] = {
            "template": pool_template(name, share_requirements, labels, taints, expire_after),
            "limits": _limits(group, variant.overrides, share, notes),
            "disruption": disruption,
        }
        if share.weight:
            spec["weight"] = share.weight
        yield build_manifest("karpenter.sh/v1", "NodePool", name + share.name_suffix, spec)
    yield from _resource_overlay(name, [name + share.name_suffix for share in shares], tags)


def _disruption_settings(group: Description, tags: Mapping[str, Description], notes: list[str]) -> dict[str, Any]:
    """Return ``spec.disruption`` for the group's NodePools."""
    disruption: dict[str, Any] = {
        "consolidationPolicy": "WhenEmptyOrUnderutilized",
        "consolidateAfter": _consolidate_after(tags, notes),
    }
    if suspended_processes(group) & {"ReplaceUnhealthy", "HealthCheck"}:
        # A list of budgets replaces the default one, so that has to be repeated.
        disruption["budgets"] = [{"nodes": "10%"}, {"nodes": "0", "reasons": ["Unhealthy"]}]
        notes.append(
            "the group does not replace unhealthy instances, so the NodePool gets a disruption budget of 0 for the "
            "reason Unhealthy, which disables node repair"
        )
    return disruption


def _instance_type_requirements(
    variant: _TemplateVariant, node_class: ImportedNodeClass, notes: list[str]
) -> list[Requirement]:
    """Return the requirements that select the variant's instance types, by attributes or else by name.

    The first of these that exists is used: the overrides' attributes, the overrides' types, the launch template's
    attributes, the launch template's type.
    """
    template, overrides = variant
    instance_types = [str(override["InstanceType"]) for override in overrides if override.get("InstanceType")]
    attribute_sets = [
        override["InstanceRequirements"] for override in overrides if override.get("InstanceRequirements")
    ]
    if len(attribute_sets) > 1:
        notes.append(
            "the group has several sets of instance type attributes (InstanceRequirements); the NodePool uses the "
            "first, so create a NodePool for each of the others"
        )

    attributes = None
    if attribute_sets:
        attributes = attribute_sets[0]
    elif not instance_types:
        attributes = template.get("InstanceRequirements")
    if attributes:
        requirements, unsupported_attributes = requirements_from_attributes(attributes)
        if unsupported_attributes:
            notes.append(
                "these instance attributes are not carried over, because NodePool requirements have no matching "
                f"label: {', '.join(unsupported_attributes)}"
            )
        return requirements + _architecture_requirements(node_class)

    if not instance_types and template.get("InstanceType"):
        instance_types = [str(template["InstanceType"])]
    if not instance_types:
        notes.append(
            "the group names no instance type, so the NodePool allows any type. To restrict the types, add a "
            "requirement to the NodePool"
        )
        return _architecture_requirements(node_class)

    type_architectures = architectures_of(instance_types)
    if node_class.architecture and type_architectures and node_class.architecture not in type_architectures:
        notes.append(
            f"the group's instance types are {', '.join(sorted(type_architectures))}, but its AMI seems to be "
            f"{node_class.architecture}, and an AMI boots only on its own architecture. Check spec.amiSelectorTerms "
            "and the NodePool's instance types"
        )
    return [require(names.INSTANCE_TYPE, "In", *dict.fromkeys(instance_types))]


def _architecture_requirements(node_class: ImportedNodeClass) -> list[Requirement]:
    """Return the requirement for the architecture of the class's image, or none if that is not known."""
    return [require(names.ARCH, "In", node_class.architecture)] if node_class.architecture else []


def _capacity_shares(group: Description, node_class: ImportedNodeClass, notes: list[str]) -> list[_CapacityShare]:
    """Split the group's maximum size into shares, one for each NodePool to create.

    Usually there is a single share. A group with both spot instances and on-demand base capacity gets two. The first is
    the on-demand base, and the second is the remainder.
    """
    max_size = int(group.get("MaxSize") or 0)
    distribution = (group.get("MixedInstancesPolicy") or {}).get("InstancesDistribution")
    if node_class.is_dedicated and (node_class.capacity_types == ("spot",) or distribution):
        notes.append("Joinery launches Dedicated Instances only on demand, never as spot instances")
        return [_CapacityShare("", ("on-demand",), max_size)]
    # A launch template that asks for spot instances, or a capacity reservation, wins over the distribution.
    if distribution is None or node_class.capacity_types:
        return [_CapacityShare("", node_class.capacity_types or ("on-demand",), max_size)]

    strategies = f"{distribution.get('OnDemandAllocationStrategy')} {distribution.get('SpotAllocationStrategy')}"
    if "prioritized" in strategies:  # also as part of capacity-optimized-prioritized
        notes.append(
            "the group prefers instance types in the order listed; Joinery ignores that order, and launches the "
            "cheapest type that fits"
        )
    base_size = int(distribution.get("OnDemandBaseCapacity") or 0)
    stated_percentage = distribution.get("OnDemandPercentageAboveBaseCapacity")
    on_demand_percentage = _ALL_ON_DEMAND_PERCENTAGE if stated_percentage is None else int(stated_percentage)
    note_spot_price(distribution.get("SpotMaxPrice"), notes)
    if on_demand_percentage == _ALL_ON_DEMAND_PERCENTAGE or base_size >= max_size:
        return [_CapacityShare("", ("on-demand",), max_size)]

    types_above_base = ("on-demand", "spot") if on_demand_percentage else ("spot",)
    if on_demand_percentage:
        notes.append(
            f"the share of on-demand instances ({on_demand_percentage} %) is not carried over: Joinery launches what "
            "is cheaper, which is nearly always spot; for a fixed share, create a second NodePool with only on-demand"
        )
    if not base_size:
        return [_CapacityShare("", types_above_base, max_size)]
    notes.append(
        f"the group's on-demand base capacity ({base_size}) gets a NodePool of its own, which Joinery fills first"
    )
    return [
        _CapacityShare("-on-demand", ("on-demand",), base_size, weight=10),
        _CapacityShare("", types_above_base, max_size - base_size),
    ]


def _limits(
    group: Description, overrides: list[Description], share: _CapacityShare, notes: list[str]
) -> dict[str, Any]:
    """Return ``spec.limits`` for the NodePool of this share, in the group's own unit: vCPUs, memory or nodes."""
    unit = group.get("DesiredCapacityType") or "units"
    if unit == "vcpu":
        return {"cpu": share.size}
    if unit == "memory-mib":
        return {"memory": f"{share.size}Mi"}
    # An instance counts as its type's WeightedCapacity: at a weight of 4, a size of 10 allows 2 nodes.
    weights = [float(override.get("WeightedCapacity") or 1) for override in overrides] or [1.0]
    if min(weights) == max(weights):
        return {"nodes": int(share.size // weights[0])}
    notes.append(
        "the group's instance types have weights (WeightedCapacity), which a NodePool does not support; "
        "spec.limits.nodes is calculated as if every node had the greatest weight, so check that this limit allows "
        "enough nodes"
    )
    return {"nodes": max(1, int(share.size // max(weights))) if share.size else 0}


def _resource_overlay(name: str, pool_names: list[str], tags: Mapping[str, Description]) -> Iterable[dict[str, Any]]:
    """Yield a NodeOverlay if the tags declare resources that EC2 does not report, such as those of device plugins."""
    resources = {key: str(tag.get("Value")) for key, tag in node_template_tags(tags, "resources/")}
    extra_resources = {key: amount for key, amount in resources.items() if not _KNOWN_RESOURCES.fullmatch(key)}
    if extra_resources:
        spec = {"requirements": [require(names.NODEPOOL, "In", *pool_names)], "capacity": extra_resources}
        yield build_manifest("karpenter.sh/v1alpha1", "NodeOverlay", name, spec)


def _consolidate_after(tags: Mapping[str, Description], notes: list[str]) -> str:
    """Return the value for ``consolidateAfter``, taken from Cluster Autoscaler's scale-down-unneeded-time tag.

    Without a valid tag, it is Cluster Autoscaler's default of 10 minutes.
    """
    options = {key: str(tag.get("Value")) for key, tag in node_template_tags(tags, "autoscaling-options/")}
    if unsupported_options := sorted(options.keys() - {"scaledownunneededtime"}):
        notes.append(f"Cluster Autoscaler's options {', '.join(unsupported_options)} have no equivalent")

    unneeded_time = options.get("scaledownunneededtime", _DEFAULT_UNNEEDED_TIME)
    duration = re.sub(r"(?<=[hms])0[hms]", "", unneeded_time)  # drops later parts that are zero: 10m0s becomes 10m
    if re.fullmatch(r"([0-9]+[hms])+", duration):  # such as 1h30m
        return duration
    notes.append(
        f"Cluster Autoscaler's scale-down-unneeded-time {unneeded_time!r} is not a valid duration; consolidateAfter "
        f"is set to {_DEFAULT_UNNEEDED_TIME}"
    )
    return _DEFAULT_UNNEEDED_TIME


def _unique_name(group_name: str, descriptions: AwsDescriptions) -> str:
    """Return the name for a group's manifests. A hash is appended if another group would get the same name."""
    other_group_names = {str(group.get("AutoScalingGroupName")) for group in descriptions.groups} - {group_name}
    name = kubernetes_name(group_name)
    # Of the groups My_Group and my-group, the second keeps its name, and the first gets the hash.
    if name == group_name or name not in map(kubernetes_name, other_group_names):
        return name
    suffix = f"-{hashlib.sha256(group_name.encode()).hexdigest()[:6]}"
    return name[: MAX_NAME_LENGTH - len(suffix)].rstrip("-.") + suffix
