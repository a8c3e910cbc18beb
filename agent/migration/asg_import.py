"""Converts an Auto Scaling group into NodePools and EC2NodeClasses, with notes on what cannot be carried over."""

import hashlib
import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from agent.core.scheduling.taints import is_startup_taint
from agent.manifests.kinds.requirements_and_taints import canonical_label_key, restriction
from agent.manifests.yaml_writer import dumped
from agent.migration.aws_response_models import AwsDescriptions, Description, distinct
from agent.migration.instance_requirements import Requirement, architectures, by_attributes, require
from agent.migration.load_balancers import unbound
from agent.migration.minimum_node_memory import MemoryFloor
from agent.migration.nodeclass_import import (
    DEDICATED,
    ImportedNodeClass,
    from_configuration,
    from_template,
    note_spot_price,
    reservations,
)
from agent.migration.system_reserved import RESERVE, with_reserve
from agent.migration.userdata.kubelet_options import is_label, taint
from agent.model import names
from agent.model.reasons import pluralize
from agent.model.user_messages import shell_quote

_TEMPLATE: Final = "k8s.io/cluster-autoscaler/node-template/"
"""Prefix of the tags that describe an empty group's nodes to Cluster Autoscaler (see its README for AWS)."""
_UNNEEDED: Final = "10m"
"""Cluster Autoscaler's scale-down-unneeded-time."""
_OWN_LABELS: Final = frozenset({names.ARCH, names.OS, names.HOSTNAME, names.ZONE, names.REGION, names.INSTANCE_TYPE})
_NOT_OF_POOLS: Final = (
    *("node.kubernetes.io/", "node.cloudprovider.kubernetes.io/", "karpenter.sh/"),
    "status-taint.cluster-autoscaler.kubernetes.io/",
)
"""Prefixes of taints that controllers add and remove as a node's state changes."""
_KNOWN_RESOURCES: Final = re.compile(
    r"cpu|memory|pods|ephemeral-storage|(nvidia|amd)\.com/gpu|aws\.amazon\.com/neuron.*"
)

_HOOKS: Final = {
    "autoscaling:EC2_INSTANCE_LAUNCHING": (
        "does not run for new nodes. Do its work in userData, or in a DaemonSet that then removes a startup taint"
    ),
    "autoscaling:EC2_INSTANCE_TERMINATING": (
        "does not run for new nodes. If it drains them, Joinery does that itself; other work needs a preStop hook in a "
        "DaemonSet, or an EventBridge rule on the instance's state"
    ),
}
_HEALTH_CHECKS: Final = frozenset({"EC2", "EBS"})
_WITHOUT_FIELD: Final = ("InstanceMaintenancePolicy", "AvailabilityZoneImpairmentPolicy", "Context")


class ImportedGroup(msgspec.Struct, frozen=True):
    """The manifests for one group, and notes on what they lack and what should be checked."""

    manifests: tuple[dict[str, Any], ...]
    notes: tuple[str, ...]
    with_data: dict[str, str] = {}
    """A clause for each worker that gets no NodePool because it holds data."""
    floors: dict[str, MemoryFloor] = {}
    """By NodePool, for those that are made from workers."""


class _Share(msgspec.Struct, frozen=True):
    """A part of the group's capacity that becomes one NodePool, such as its on-demand base."""

    suffix: str
    capacity: tuple[str, ...]
    nodes: int
    weight: int = 0


def import_group(
    group: Description, descriptions: AwsDescriptions, bound: Collection[str] | None = None
) -> ImportedGroup:
    """Return the NodePools and EC2NodeClasses that replace a group, with notes on the differences.

    ``bound`` are the cluster's ``bound_target_groups``, which are left to their controller; None if they are not known.

    Raises ``Missing`` if the group's launch template or launch configuration is not among the descriptions.
    """
    notes: list[str] = []
    name = _unique_name(str(group.get("AutoScalingGroupName")), descriptions)
    tags = {str(tag.get("Key")): tag for tag in group.get("Tags") or ()}
    instance_tags = {key: str(tag.get("Value") or "") for key, tag in tags.items() if tag.get("PropagateAtLaunch")}
    subnets = [subnet for subnet in str(group.get("VPCZoneIdentifier") or "").split(",") if subnet]
    if not subnets:
        notes.append("the group names no subnets; replace <subnet> in subnetSelectorTerms")
    manifests: list[dict[str, Any]] = []
    target_groups = unbound(_target_groups(group), bound or ())
    if target_groups:
        unknown = "; take out of the annotation those that a TargetGroupBinding fills" * (bound is None)
        notes.append(
            f"the class lets its nodes join the load balancer's target groups ({', '.join(target_groups)}), for which "
            f"the daemon needs rights{unknown}; to print those once it is applied: `joinery import node --iam shell`"
        )
    variants = _template_variants(group, descriptions)
    for number, (template, overrides) in enumerate(variants):
        variant_name = name if not number else f"{name}-{number + 1}"
        image = descriptions.image(str(template.get("ImageId")))
        node_class = from_template(template, subnets or ["<subnet>"], instance_tags, image, notes)
        terms, only = reservations(group.get("CapacityReservationSpecification") or {}, notes)
        if terms:
            node_class.spec["capacityReservationSelectorTerms"] = terms
            node_class = msgspec.structs.replace(
                node_class, capacity=("reserved",) if only else ("reserved", "on-demand")
            )
        if placement := group.get("PlacementGroup"):
            node_class.spec["placementGroupSelector"] = {"name": placement}
        manifests += _pool_manifests(variant_name, group, tags, template, overrides, node_class, notes)
        manifests.append(class_manifest(variant_name, spec := with_reserve(node_class.spec), target_groups))
        if spec != node_class.spec:
            notes.append(f"new nodes reserve {RESERVE} for their system; a pod that fills a node needs a larger type")
    if len(variants) > 1:
        notes.append(
            f"the group uses {len(variants)} launch templates or images, which became as many NodePools; each "
            "may grow to the size of the whole group"
        )
    ids = {term.get("id", "") for one in manifests for term in _network_selector_terms(one)}
    if untagged := sorted(name for name in ids if name and not name.startswith("<")):
        notes.append(
            "Joinery's IAM policy wants a tag on what it launches into: "
            f"`aws ec2 create-tags --resources {shell_quote(*untagged)} --tags "
            "Key=karpenter.sh/discovery,Value=CLUSTER`"
        )
    notes += behaviour_notes(group, descriptions)
    return ImportedGroup(tuple(manifests), tuple(dict.fromkeys(notes)))


def to_yaml(name: str, imported: ImportedGroup) -> str:
    """Return the manifests as one YAML file, headed by a comment with the group's name."""
    return f"# From the Auto Scaling group {' '.join(name.split())}\n" + "---\n".join(map(dumped, imported.manifests))


def _network_selector_terms(manifest: Mapping[str, Any]) -> list[dict[str, str]]:
    """Return a manifest's selector terms for subnets and security groups."""
    spec = manifest["spec"]
    return [*spec.get("subnetSelectorTerms", ()), *spec.get("securityGroupSelectorTerms", ())]


def _template_variants(
    group: Description, descriptions: AwsDescriptions
) -> list[tuple[Description, list[Description]]]:
    """Return a ``(template data, overrides)`` pair for each combination of launch template and image in the group.

    The overrides are the entries of the group's MixedInstancesPolicy that use this combination.
    """
    if configuration := group.get("LaunchConfigurationName"):
        return [(from_configuration(descriptions.launch_configuration(str(configuration))), [])]
    policy = (group.get("MixedInstancesPolicy") or {}).get("LaunchTemplate") or {}
    first = group.get("LaunchTemplate") or policy.get("LaunchTemplateSpecification") or {}
    overrides = list(policy.get("Overrides") or ())
    if not overrides:
        return [(descriptions.template(first), [])]
    launched = [
        (override.get("LaunchTemplateSpecification") or first, override.get("ImageId")) for override in overrides
    ]
    variants = list[tuple[Description, list[Description]]]()
    for specification, image in distinct(launched):
        template = dict(descriptions.template(specification)) | ({"ImageId": image} if image else {})
        using = [override for override, what in zip(overrides, launched, strict=True) if what == (specification, image)]
        variants.append((template, using))
    return variants


def _pool_manifests(
    name: str,
    group: Description,
    tags: Mapping[str, Description],
    template: Description,
    overrides: list[Description],
    node_class: ImportedNodeClass,
    notes: list[str],
) -> Iterable[dict[str, Any]]:
    """Yield the NodePool manifests for one launch template of the group, and append to ``notes``.

    Usually there is one NodePool. A group with both spot instances and on-demand base capacity gets two. If the group's
    tags declare extra resources, a NodeOverlay is yielded too.
    """
    labels = pool_labels(tags, node_class.kubelet.labels, notes)
    taints = pool_taints(tags, node_class.kubelet.taints, notes)
    requirements = _instance_type_requirements(template, overrides, node_class, notes)
    if zones := group.get("AvailabilityZones"):
        requirements.append(require(names.ZONE, "In", *zones))
    if node_class.is_dedicated:
        requirements.append(require(names.TENANCY, "In", DEDICATED))
    disruption: dict[str, Any] = {"consolidationPolicy": "WhenEmptyOrUnderutilized"}
    disruption["consolidateAfter"] = _consolidate_after(tags, notes)
    if suspended(group) & {"ReplaceUnhealthy", "HealthCheck"}:
        disruption["budgets"] = [{"nodes": "10%"}, {"nodes": "0", "reasons": ["Unhealthy"]}]
        notes.append("the group does not replace unhealthy instances, so a budget of 0 keeps Joinery from doing it")
    shares = _capacity_shares(group, node_class, notes)
    for share in shares:
        lifetime = group.get("MaxInstanceLifetime")
        expire_after = f"{math.ceil(lifetime / 3600)}h" if lifetime else "Never"
        required = [*requirements, require(names.CAPACITY_TYPE, "In", *share.capacity)]
        pool: dict[str, Any] = {"template": pool_template(name, required, labels, taints, expire_after)}
        pool |= {"limits": _limits(group, overrides, share, notes), "disruption": disruption}
        if share.weight:
            pool["weight"] = share.weight
        yield manifest("karpenter.sh/v1", "NodePool", name + share.suffix, pool)
    yield from _resource_overlay(name, [name + share.suffix for share in shares], tags)


def pool_template(
    node_class: str,
    requirements: list[Requirement],
    labels: Mapping[str, str],
    taints: Sequence[dict[str, str]],
    expire_after: str,
) -> dict[str, Any]:
    """Return ``spec.template`` of a NodePool. Well-known startup taints become ``startupTaints``."""
    spec: dict[str, Any] = {
        "nodeClassRef": {"group": names.AWS_GROUP, "kind": "EC2NodeClass", "name": node_class},
        "requirements": requirements,
    }
    for field, is_startup in (("startupTaints", True), ("taints", False)):
        if listed := [one for one in taints if is_startup_taint(one["key"]) == is_startup]:
            spec[field] = listed
    spec["expireAfter"] = expire_after
    return ({"metadata": {"labels": labels}} if labels else {}) | {"spec": spec}


def _instance_type_requirements(
    template: Description, overrides: list[Description], node_class: ImportedNodeClass, notes: list[str]
) -> list[Requirement]:
    """Return the requirements that select the group's instance types, by attributes or else by name."""
    instance_types = [str(override["InstanceType"]) for override in overrides if override.get("InstanceType")]
    wanted = next((o["InstanceRequirements"] for o in overrides if o.get("InstanceRequirements")), None)
    wanted = wanted or (None if instance_types else template.get("InstanceRequirements"))
    if sum(bool(override.get("InstanceRequirements")) for override in overrides) > 1:
        notes.append("the group has several sets of attributes; the NodePool has the first, so make one for each other")
    if wanted:
        requirements, unknown = by_attributes(wanted)
        if unknown:
            notes.append(f"of the attributes of its instances, these have no label: {', '.join(unknown)}")
        if node_class.architecture:
            requirements.append(require(names.ARCH, "In", node_class.architecture))
        return requirements
    instance_types = instance_types or ([str(template["InstanceType"])] if template.get("InstanceType") else [])
    if not instance_types:
        notes.append("the group names no instance type, so any may be bought")
        return [require(names.ARCH, "In", node_class.architecture)] if node_class.architecture else []
    requirements = [require(names.INSTANCE_TYPE, "In", *dict.fromkeys(instance_types))]
    known = architectures(instance_types)
    if node_class.architecture and known and node_class.architecture not in known:
        notes.append(
            f"its instance types are {', '.join(sorted(known))}, but its image seems to be {node_class.architecture}"
        )
    return requirements


def _capacity_shares(group: Description, node_class: ImportedNodeClass, notes: list[str]) -> list[_Share]:
    """Split the group's maximum size into shares, one for each NodePool to create. Appends to ``notes``.

    Usually there is a single share. A group with both spot instances and on-demand base capacity gets two. The first is
    the on-demand base, and the second is the rest.
    """
    max_size = int(group.get("MaxSize") or 0)
    policy = (group.get("MixedInstancesPolicy") or {}).get("InstancesDistribution")
    if node_class.is_dedicated and (node_class.capacity == ("spot",) or policy):
        notes.append("Joinery buys Dedicated Instances only on demand, never as spot instances")
        return [_Share("", ("on-demand",), max_size)]
    if policy is None or node_class.capacity:
        return [_Share("", node_class.capacity or ("on-demand",), max_size)]
    if "prioritized" in f"{policy.get('OnDemandAllocationStrategy')} {policy.get('SpotAllocationStrategy')}":
        notes.append("the group prefers its instance types in their order; Joinery buys the cheapest that fits")
    base = int(policy.get("OnDemandBaseCapacity") or 0)
    percentage = policy.get("OnDemandPercentageAboveBaseCapacity")
    percentage = 100 if percentage is None else int(percentage)
    note_spot_price(policy.get("SpotMaxPrice"), notes)
    if percentage == 100 or base >= max_size:  # noqa: PLR2004 - all of it
        return [_Share("", ("on-demand",), max_size)]
    capacity = ("on-demand", "spot") if percentage else ("spot",)
    if percentage:
        notes.append(
            f"the share of on-demand instances ({percentage} %) has no field: Joinery buys what is "
            "cheaper, which is nearly always spot; for a fixed part, make a second NodePool with on-demand alone"
        )
    if not base:
        return [_Share("", capacity, max_size)]
    notes.append(f"the base of {base} on-demand instances has a NodePool of its own, which is filled first")
    return [_Share("-on-demand", ("on-demand",), base, weight=10), _Share("", capacity, max_size - base)]


def _limits(group: Description, overrides: list[Description], share: _Share, notes: list[str]) -> dict[str, Any]:
    """Return ``spec.limits`` for the NodePool of this share, in the group's own unit: vCPUs, memory or nodes."""
    kind = group.get("DesiredCapacityType") or "units"
    if kind == "vcpu":
        return {"cpu": share.nodes}
    if kind == "memory-mib":
        return {"memory": f"{share.nodes}Mi"}
    weights = [float(override.get("WeightedCapacity") or 1) for override in overrides] or [1.0]
    if min(weights) == max(weights):
        return {"nodes": int(share.nodes // weights[0])}
    notes.append(
        "instance types have weights, which a NodePool does not; its limit counts nodes of the greatest weight"
    )
    return {"nodes": max(1, int(share.nodes // max(weights)))}


def pool_labels(tags: Mapping[str, Description], of_nodes: Mapping[str, str], notes: list[str]) -> dict[str, str]:
    """Return the NodePool's labels, from those that the nodes have and a group's tags. If they disagree, nodes win.

    Well-known, restricted and invalid labels are left out.
    """
    labels = dict(of_nodes)
    for key, tag in _node_template_tags(tags, "label/"):
        value = str(tag.get("Value") or "")
        if labels.setdefault(key, value) != value:
            notes.append(f"the label {key} is {labels[key]} as in userData, not {value} as in the group's tag")
    kept = {}
    for key, value in labels.items():
        if canonical_label_key(key) in _OWN_LABELS:
            continue
        if key.startswith(("karpenter.", "eks.amazonaws.com/", "alpha.eksctl.io/")) or restriction(key):
            notes.append(f"the label {key}={value} belongs to another autoscaler or to EKS, and is not carried over")
        elif not is_label(key, value):
            notes.append(f"the label {key}={value} of the group's tags is not valid, and is not carried over")
        else:
            kept[key] = value
    return kept


def pool_taints(
    tags: Mapping[str, Description], of_nodes: Iterable[dict[str, str]], notes: list[str]
) -> list[dict[str, str]]:
    """Return the NodePool's taints, startup taints included, from those that the nodes have and a group's tags.

    Taints that a controller manages are left out.
    """
    taints = list(of_nodes)
    for key, tag in _node_template_tags(tags, "taint/"):
        value = str(tag.get("Value") or "")
        if (parsed := taint(f"{key}={value if ':' in value else ':' + value}")) is None:
            notes.append(f"the tag for taint {key} has the value {value!r}, which is not value:Effect; add the taint")
        else:
            taints.append(parsed)
    kept = dict[tuple[str, str], dict[str, str]]()
    for one in taints:
        key = one["key"]
        if key.startswith(_NOT_OF_POOLS) and not is_startup_taint(key):
            notes.append(f"the taint {key} is not carried over: a controller adds and removes it")
        elif (first := kept.setdefault((key, one["effect"]), one)) != one:
            notes.append(f"the taint {key} has the value {first.get('value', '')!r}, not also {one.get('value', '')!r}")
    if startup := [key for key, _ in kept if is_startup_taint(key)]:
        notes.append(
            f"startupTaints has {', '.join(startup)}. A node takes no pods until something removes them, so delete "
            "those that nothing in your cluster does"
        )
    return list(kept.values())


def _node_template_tags(tags: Mapping[str, Description], kind: str) -> Iterable[tuple[str, Description]]:
    """Return the ``(key, tag)`` pairs of Cluster Autoscaler's node-template tags of one kind, such as ``label/``.

    The prefix and the kind are removed from each key.
    """
    prefix = _TEMPLATE + kind
    return ((key.removeprefix(prefix), tag) for key, tag in tags.items() if key.startswith(prefix))


def _resource_overlay(name: str, pools: list[str], tags: Mapping[str, Description]) -> Iterable[dict[str, Any]]:
    """Yield a NodeOverlay if the tags declare resources that EC2 does not report, such as those of device plugins."""
    resources = {key: str(tag.get("Value")) for key, tag in _node_template_tags(tags, "resources/")}
    if devices := {key: value for key, value in resources.items() if not _KNOWN_RESOURCES.fullmatch(key)}:
        spec = {"requirements": [require(names.NODEPOOL, "In", *pools)], "capacity": devices}
        yield manifest("karpenter.sh/v1alpha1", "NodeOverlay", name, spec)


def _consolidate_after(tags: Mapping[str, Description], notes: list[str]) -> str:
    """Return the value for ``consolidateAfter``, taken from Cluster Autoscaler's scale-down-unneeded-time tag.

    Without a valid tag, it is Cluster Autoscaler's default of 10 minutes.
    """
    options = {key: str(tag.get("Value")) for key, tag in _node_template_tags(tags, "autoscaling-options/")}
    if others := sorted(options.keys() - {"scaledownunneededtime"}):
        notes.append(f"Cluster Autoscaler's options {', '.join(others)} have no counterpart")
    text = options.get("scaledownunneededtime", _UNNEEDED)
    kept = re.sub(r"(?<![0-9])0[hms]", "", text)
    if re.fullmatch(r"([0-9]+[hms])+", kept):
        return kept
    notes.append(f"how long a node must be unneeded is {text!r}, which is no duration; {_UNNEEDED} is used")
    return _UNNEEDED


def manifest(
    version: str, kind: str, name: str, spec: dict[str, Any], annotations: Mapping[str, str] | None = None
) -> dict[str, Any]:
    """Return a manifest with these parts."""
    metadata = {"name": name} | ({"annotations": annotations} if annotations else {})
    return {"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec}


def class_manifest(name: str, spec: dict[str, Any], target_groups: Sequence[str]) -> dict[str, Any]:
    """Return an EC2NodeClass whose nodes join the target groups with these ARNs."""
    annotations = {names.TARGET_GROUPS: ",".join(target_groups)} if target_groups else None
    return manifest("karpenter.k8s.aws/v1", "EC2NodeClass", name, spec, annotations)


def _target_groups(group: Description) -> list[str]:
    """Return the ARNs of the target groups of Elastic Load Balancing in which a group registers its instances."""
    sources = (str(one.get("Identifier")) for one in group.get("TrafficSources") or () if one.get("Type") == "elbv2")
    return [*group.get("TargetGroupARNs", ()), *sources]


def _unique_name(group: str, descriptions: AwsDescriptions) -> str:
    """Return the name for a group's manifests. A hash is appended if another group would get the same name."""
    others = {str(other.get("AutoScalingGroupName")) for other in descriptions.groups} - {group}
    name = kubernetes_name(group)
    if name == group or name not in map(kubernetes_name, others):
        return name
    return f"{name[:43].rstrip('-.')}-{hashlib.sha256(group.encode()).hexdigest()[:6]}"


def kubernetes_name(text: str) -> str:
    """Convert a text into a valid Kubernetes name of at most 50 characters."""
    name = re.sub(r"[^a-z0-9.-]+", "-", text.lower())
    name = re.sub(r"(?<![a-z0-9])[.-]+|[.-]+(?![a-z0-9.-])", "", re.sub(r"[.-]*\.[.-]*", ".", name))
    return name[:50].strip("-.") or "workers"


def suspended(group: Description) -> set[str]:
    """Return the names of the group's suspended processes."""
    return {str(process.get("ProcessName")) for process in group.get("SuspendedProcesses") or ()}


def behaviour_notes(group: Description, descriptions: AwsDescriptions) -> Iterator[str]:
    """Yield a note for each behaviour of the Auto Scaling group that the generated manifests do not reproduce."""
    yield from _size_notes(group)
    sources = [str(source.get("Identifier")) for source in group.get("TrafficSources") or ()]
    others = [name for name in (*group.get("LoadBalancerNames", ()), *sources) if name not in _target_groups(group)]
    if others:
        yield (
            f"the group registers its instances with a load balancer ({', '.join(dict.fromkeys(others))}) that new "
            "nodes cannot join, so its traffic stops with the last old node. Before that, move to a target group"
        )
    checks = [check.strip() for check in str(group.get("HealthCheckType") or "").split(",")]
    if others := [check for check in checks if check and check not in _HEALTH_CHECKS]:
        yield (
            f"the group also replaces instances by the health check {', '.join(others)}; Joinery replaces nodes that "
            "stay NotReady or fail EC2's status checks"
        )
    if group.get("NewInstancesProtectedFromScaleIn") or "Terminate" in suspended(group):
        yield (
            "the group does not terminate instances when it scales in; Joinery removes nodes that no pod needs. To "
            "keep them, set consolidateAfter: Never"
        )
    if "Launch" in suspended(group):
        yield "the group's process Launch is suspended, but the NodePool launches nodes once it is applied"
    yield from (
        f"the group sets {name}, for which a NodePool has no field" for name in _WITHOUT_FIELD if group.get(name)
    )
    yield from _attachment_notes(str(group["AutoScalingGroupName"]), descriptions)


def _size_notes(group: Description) -> Iterator[str]:
    """Yield notes on the group's minimum size, its warm pool, and a maximum size of 0."""
    least, most = int(group.get("MinSize") or 0), int(group.get("MaxSize") or 0)
    if not most:
        yield "the group's maximum size is 0, so the NodePool buys nothing until you raise its limits"
    elif least:
        cure = (
            f"For a fixed size, set spec.replicas: {least}"
            if least == most
            else f"To keep room, annotate the NodePool with {names.HEADROOM}"
        )
        kept = pluralize(least, "instance")
        yield f"the group keeps at least {kept} (minSize); Joinery removes nodes that no pod needs. {cure}"
    if group.get("WarmPoolConfiguration"):
        yield (
            f"the group has a warm pool; Joinery keeps no stopped instances. The annotation {names.HEADROOM} keeps "
            "room on running nodes, at their full price; to let new nodes join sooner: `joinery ami bake`"
        )


def _attachment_notes(name: str, descriptions: AwsDescriptions) -> Iterator[str]:
    """Yield notes on the named group's lifecycle hooks, scheduled actions and scaling policies."""
    for hook in descriptions.attached("LifecycleHooks", name):
        does = _HOOKS.get(str(hook.get("LifecycleTransition")), "does not run for new nodes")
        yield f"the lifecycle hook {hook.get('LifecycleHookName')} {does}"
    for action in descriptions.attached("ScheduledUpdateGroupActions", name):
        yield (
            f"the scheduled action {action.get('ScheduledActionName')} is not carried over; the annotations "
            f"{names.HEADROOM} and {names.CLOSED_WINDOWS} have schedules"
        )
    for policy in descriptions.attached("ScalingPolicies", name):
        yield f"the scaling policy {policy.get('PolicyName')} is not carried over; Joinery buys nodes for pending pods"
    if unknown := descriptions.unasked():
        yield f"what else is attached to the group is not known; see aws autoscaling {', '.join(unknown)}"
