"""Checks what workers have that their Nodes and pods give away: reserved resources, registries, tagged groups."""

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
from agent.preflight.list_formatting import classes, listing

_MIB: Final = 1 << 20
_SLACK_MIB: Final = 128
"""Memory by which a worker may keep more without a word."""
_EVICTION_MIB: Final = 100
"""The kubelet's default threshold for evictions, which counts beside what is reserved."""


def check_reservations(site: CheckContext) -> Iterator[Finding]:
    """Warn of the classes that reserve less than all workers do, or else no memory for their nodes' own system."""
    of_cluster = kubelet_settings(KubeletSettings(), site.facts.kubelet)
    kubelets = {one.meta.name: node_class(one, of_cluster).kubelet for one in site.classes if one.spec is not None}
    if (finding := _less_than_workers(site, kubelets)) is not None:
        yield finding
    elif bare := [name for name, kubelet in kubelets.items() if kubelet.lacks_reserve]:
        message = f"{classes(bare)} reserves no memory for the system, so a full node may hang"
        if custom := [name for name in bare if site.specs[name].family == "Custom"]:
            message += f". The userData of {', '.join(custom)} must also give the reserve to the kubelet"
        fix = f'set spec.kubelet.systemReserved: {{"memory": "{SYSTEM_MEMORY_MIB}Mi"}}, which replaces its nodes'
        yield Finding("reserved", "warn", message, fix)


def _less_than_workers(site: CheckContext, kubelets: Mapping[str, KubeletSettings]) -> Finding | None:
    """Return a warning if all workers keep CPU or memory from pods that the kubelets of a class would hand out."""
    listed = site.listed(api_paths.nodes(), f"!{names.NODEPOOL},!{names.CONTROL_PLANE}")
    kept = [_kept_from_pods(wire.node(msgspec.json.encode(node))) for node in listed]
    cpu_milli = min((one.cpu_milli for one in kept), default=0)
    memory_mib = min((one.memory_bytes for one in kept), default=0) // _MIB
    if cpu_milli <= 0 and memory_mib <= _EVICTION_MIB + _SLACK_MIB:
        return None
    without = list[str]()
    for name, kubelet in kubelets.items():
        reserved = kubelet.kube_reserved + kubelet.system_reserved
        is_less = (
            reserved.cpu_milli < cpu_milli
            or reserved.memory_bytes // _MIB + _eviction_mib(kubelet) + _SLACK_MIB < memory_mib
        )
        if is_less and not kubelet.expressions:
            without.append(name)
    if not without:
        return None
    message = f"your workers keep {cpu_milli}m of CPU and {memory_mib}Mi from pods, and {classes(without)} does not"
    amounts = {"cpu": f"{cpu_milli}m", "memory": f"{max(SYSTEM_MEMORY_MIB, memory_mib - _EVICTION_MIB)}Mi"}
    return Finding("reserved", "warn", message, f"set spec.kubelet.systemReserved: {json.dumps(amounts)}")


def _eviction_mib(kubelet: KubeletSettings) -> int:
    """Return the threshold of free memory at which the kubelet evicts; for a percentage, that of a node of 8 GiB."""
    threshold = kubelet.eviction_memory
    return round(float(threshold[:-1]) * 8192 / 100) if threshold.endswith("%") else parse_amount(threshold) // _MIB


def _kept_from_pods(node: Node) -> Resources:
    """Return a node's capacity minus what is allocatable, without its huge pages."""
    kept = node.capacity - node.allocatable
    huge_bytes = sum(amount for name, amount in node.capacity.items() if name.startswith("hugepages-"))
    return Resources(kept.cpu_milli, kept.memory_bytes - huge_bytes)


def check_registries(site: CheckContext) -> Iterator[Finding]:
    """Name the registries that are not well known, for which workers often have a CA or plain HTTP in containerd."""
    for name, spec in site.specs.items():
        pods = (pod for pod in site.pods if site.may_run_on(pod, name))
        used = {
            names.private_registry_of(container.get("image", ""))
            for pod in pods
            for container in pod.spec["containers"]
        }
        script = whole_text(spec.user_data or "")
        if unknown := [one for one in used - {"", *site.settings.registry_mirrors} if one not in script]:
            message = f"pods pull from {listing(unknown)}, and {classes([name])} has no CA or plain HTTP for that"
            fix = (
                "if the workers' containerd has one, write /etc/containerd/certs.d/REGISTRY/hosts.toml in "
                "spec.userData; to see whether it is needed: `joinery try NODEPOOL --pull IMAGE`"
            )
            brief = FindingSummary(
                f"new nodes may be unable to pull from {listing(unknown)}", "`joinery try NODEPOOL --pull IMAGE`"
            )
            yield Finding("registry", "unknown", message, fix, brief)


def check_security_groups(site: CheckContext) -> Iterator[Finding]:
    """Check that of a class's several security groups exactly one has the cluster's tag.

    Both controllers of load balancers open their ports in that one, and fail for all Services if it is not clear.
    """
    several = {one.meta.name: found.security_groups for one, found in site.resolved if len(found.security_groups) > 1}
    if not several or not (
        site.facts.cloud_provider or any(pod.runs("aws-load-balancer-controller") for pod in site.pods)
    ):
        return
    with translate_errors("ec2:DescribeSecurityGroups"):
        ids = sorted({group for groups in several.values() for group in groups})
        described = site.session.client("ec2").describe_security_groups(GroupIds=ids)["SecurityGroups"]
    tagged = set[str]()
    for group in described:
        if any(key.startswith((CLUSTER_TAG_PREFIX, LEGACY_CLUSTER_TAG)) for key in parse_tags(group.get("Tags", ()))):
            tagged.add(group["GroupId"])
    for name, groups in several.items():
        if len(own := tagged.intersection(groups)) != 1:
            message = (
                f"{len(own)} of the {len(groups)} security groups of {classes([name])} have the tag {CLUSTER_TAG_PREFIX}NAME, "
                "so with such a node no Service gets a load balancer"
            )
            yield Finding("security-groups", "warn", message, "let exactly one of them have that tag")
