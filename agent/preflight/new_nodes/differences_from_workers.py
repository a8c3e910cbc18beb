"""Looks for three settings that fixed workers (nodes that Joinery did not launch) often have, and EC2NodeClasses lack.

Joinery cannot read the workers' files, so it infers each setting from what the APIs show:

* reserved CPU and memory, from the difference between a Node's capacity and what is allocatable;
* containerd's configuration for a private registry, from the images of pods;
* the one security group that load balancer controllers edit, from the groups' tags.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from agent import wire
from agent.aws.errors import translate_errors
from agent.aws.tags import parse_tags
from agent.join.existing_workers import CLUSTER_TAG_PREFIX, LEGACY_CLUSTER_TAG
from agent.kube import api_paths
from agent.manifests import kubelet_settings, node_class
from agent.manifests.userdata_checks.cloud_init import whole_text
from agent.model import names
from agent.model.ec2 import SYSTEM_MEMORY_MIB, KubeletSettings
from agent.model.kubernetes import Node
from agent.model.quantity import parse_amount
from agent.model.resources import Resources
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding, FindingSummary
from agent.preflight.list_formatting import format_name_list, format_node_classes

_MIB: Final = 1 << 20
_TOLERANCE_MIB: Final = 128
"""Workers may reserve this much more memory than a class does without causing a warning."""
_DEFAULT_EVICTION_MIB: Final = 100
"""The kubelet's default hard eviction threshold. Like reserved memory, it is not allocatable."""
_TYPICAL_NODE_MIB: Final = 8192
"""The node size that is assumed for an eviction threshold in percent, since a class has no single size."""


def check_reservations(context: CheckContext) -> Iterator[Finding]:
    """Warn about classes that reserve less than every worker does, or else about those that reserve no memory."""
    cluster_defaults = kubelet_settings(KubeletSettings(), context.facts.kubelet)
    kubelet_by_class = {
        manifest.meta.name: node_class(manifest, cluster_defaults).kubelet
        for manifest in context.classes
        if manifest.spec is not None
    }
    warning = _compare_reservations_with_workers(context, kubelet_by_class)
    if warning is not None:
        yield warning
        return

    # ``lacks_reserve`` is false for a class that reserves no memory on purpose.
    class_names = [name for name, kubelet in kubelet_by_class.items() if kubelet.lacks_reserve]
    if not class_names:
        return
    message = (
        f"{format_node_classes(class_names)} reserves no memory for the system, so a node may hang when pods use all "
        "its memory"
    )
    # With amiFamily Custom, the user's own script configures the kubelet.
    if custom_classes := [name for name in class_names if context.class_specs[name].family == "Custom"]:
        message += f". The userData of {', '.join(custom_classes)} must also pass the reservation to the kubelet"
    fix = f'set spec.kubelet.systemReserved: {{"memory": "{SYSTEM_MEMORY_MIB}Mi"}}, which replaces its nodes'
    yield Finding("reserved", "warn", message, fix)


def _compare_reservations_with_workers(
    context: CheckContext, kubelet_by_class: Mapping[str, KubeletSettings]
) -> Finding | None:
    """Return a warning if some class reserves less CPU or memory than every fixed worker does, else None."""
    # Only Joinery's own nodes have the NodePool label.
    workers = context.list_objects(api_paths.nodes(), f"!{names.NODEPOOL},!{names.CONTROL_PLANE}")
    reservations = [_unallocatable_resources(wire.node(msgspec.json.encode(node))) for node in workers]
    worker_cpu_milli = min((reserved.cpu_milli for reserved in reservations), default=0)
    worker_memory_mib = min((reserved.memory_bytes for reserved in reservations), default=0) // _MIB
    if worker_cpu_milli <= 0 and worker_memory_mib <= _DEFAULT_EVICTION_MIB + _TOLERANCE_MIB:
        return None  # the workers reserve hardly more than an unconfigured kubelet

    class_names = []
    for name, kubelet in kubelet_by_class.items():
        reserved = kubelet.kube_reserved + kubelet.system_reserved
        reserves_less = (
            reserved.cpu_milli < worker_cpu_milli
            or reserved.memory_bytes // _MIB + _eviction_threshold_mib(kubelet) + _TOLERANCE_MIB < worker_memory_mib
        )
        # CEL expressions depend on the instance type, so what such a class reserves is not known here.
        if reserves_less and not kubelet.expressions:
            class_names.append(name)
    if not class_names:
        return None

    message = (
        f"your workers reserve {worker_cpu_milli}m of CPU and {worker_memory_mib}Mi of memory for the system, but "
        f"{format_node_classes(class_names)} reserves less"
    )
    # ``worker_memory_mib`` includes the eviction threshold, which the kubelet adds again: for 1124Mi, advise 1024Mi.
    advised_memory_mib = max(SYSTEM_MEMORY_MIB, worker_memory_mib - _DEFAULT_EVICTION_MIB)
    amounts = {"cpu": f"{worker_cpu_milli}m", "memory": f"{advised_memory_mib}Mi"}
    return Finding("reserved", "warn", message, f"set spec.kubelet.systemReserved: {json.dumps(amounts)}")


def _eviction_threshold_mib(kubelet: KubeletSettings) -> int:
    """Return the amount of free memory below which the kubelet evicts pods."""
    threshold = kubelet.eviction_memory
    if threshold.endswith("%"):
        percent = float(threshold.removesuffix("%"))
        return round(percent * _TYPICAL_NODE_MIB / 100)
    return parse_amount(threshold) // _MIB


def _unallocatable_resources(node: Node) -> Resources:
    """Return the CPU and memory that the node's kubelet reserves, including its eviction threshold."""
    unallocatable = node.capacity - node.allocatable
    # Huge pages reduce allocatable memory too, but are not reserved for the system.
    huge_page_bytes = sum(amount for name, amount in node.capacity.items() if name.startswith("hugepages-"))
    return Resources(unallocatable.cpu_milli, unallocatable.memory_bytes - huge_page_bytes)


def check_registries(context: CheckContext) -> Iterator[Finding]:
    """Report the private registries that pods use, and that neither the settings nor a class's userData mention.

    Workers often have a CA or plain HTTP configured for such a registry. Whether they do cannot be seen, so the finding
    is "unknown".
    """
    for name, spec in context.class_specs.items():
        registries = _private_registries(context, name) - set(context.settings.registry_mirrors)
        script = whole_text(spec.user_data or "")
        unconfigured = format_name_list(registry for registry in registries if registry not in script)
        if not unconfigured:
            continue
        message = (
            f"pods pull from {unconfigured}, and {format_node_classes([name])} has no containerd configuration for "
            "that registry, so pulls fail if the registry uses a private CA or plain HTTP"
        )
        fix = (
            "if containerd on your workers is configured for that registry, also write "
            "/etc/containerd/certs.d/REGISTRY/hosts.toml in spec.userData; to see whether it is needed: `joinery try "
            "NODEPOOL --pull IMAGE`"
        )
        summary = FindingSummary(
            f"new nodes may be unable to pull from {unconfigured}", "`joinery try NODEPOOL --pull IMAGE`"
        )
        yield Finding("registry", "unknown", message, fix, summary)


def _private_registries(context: CheckContext, class_name: str) -> set[str]:
    """Return the registries of the pods that may run on the class's nodes, except ECR and well-known public ones."""
    registries = set()
    for pod in context.pods:
        if not context.may_run_on(pod, class_name):
            continue
        for container in pod.spec["containers"]:
            if registry := names.private_registry_of(container.get("image", "")):
                registries.add(registry)
    return registries


def check_security_groups(context: CheckContext) -> Iterator[Finding]:
    """Check that if a class has several security groups, exactly one of them has the cluster's tag.

    The cloud controller manager and the AWS Load Balancer Controller open their ports in that group. If it is ambiguous
    on any node, they fail for all Services.
    """
    groups_by_class = {
        manifest.meta.name: resolved.security_groups
        for manifest, resolved in context.resolved_classes
        if len(resolved.security_groups) > 1
    }
    if not groups_by_class or not _has_load_balancer_controller(context):
        return

    all_group_ids: set[str] = set()
    for group_ids in groups_by_class.values():
        all_group_ids.update(group_ids)
    tagged_ids = _find_groups_with_cluster_tag(context, sorted(all_group_ids))

    for name, group_ids in groups_by_class.items():
        tagged_count = len(tagged_ids.intersection(group_ids))
        if tagged_count != 1:
            message = (
                f"{tagged_count} of the {len(group_ids)} security groups of {format_node_classes([name])} have the tag "
                f"{CLUSTER_TAG_PREFIX}NAME, but exactly one must, or no Service gets a load balancer while a node of "
                "that EC2NodeClass exists"
            )
            yield Finding("security-groups", "warn", message, "put that tag on exactly one of these security groups")


def _has_load_balancer_controller(context: CheckContext) -> bool:
    if context.facts.cloud_provider:
        return True
    return any(pod.runs("aws-load-balancer-controller") for pod in context.pods)


def _find_groups_with_cluster_tag(context: CheckContext, group_ids: list[str]) -> set[str]:
    """Return the IDs of those security groups that have a Kubernetes cluster tag, whichever cluster it names."""
    with translate_errors("ec2:DescribeSecurityGroups"):
        response = context.session.client("ec2").describe_security_groups(GroupIds=group_ids)
    tagged_ids = set()
    for group in response["SecurityGroups"]:
        tags = parse_tags(group.get("Tags", ()))
        if any(key.startswith((CLUSTER_TAG_PREFIX, LEGACY_CLUSTER_TAG)) for key in tags):
            tagged_ids.add(group["GroupId"])
    return tagged_ids
