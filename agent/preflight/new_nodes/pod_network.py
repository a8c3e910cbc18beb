"""Checks that the EC2NodeClasses give nodes what the cluster's pod network needs.

With each of these mistakes, a new node becomes Ready, but its pods have no working network:

* The CNI plugin routes pods' packets without a tunnel, and EC2's source/destination check drops them.
* Pods get their addresses from the VPC, and the AMI is not prepared for that, or the instance type has too few.
* kube-proxy expects the API server at a loopback address, and nothing on the node listens there.

The CNI plugin is recognized by the name of its DaemonSet; ``aws-node`` is the Amazon VPC CNI. In messages, "your
workers" are the nodes that Joinery did not launch.
"""

import re
from collections.abc import Iterator, Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from agent.aws.errors import AwsError
from agent.join.userdata import mentions_local_api
from agent.kube import api_paths
from agent.kube.raw_objects import Manifest, list_items, read_object
from agent.manifests import EC2NodeClassSpec
from agent.manifests.kinds.kubelet_prediction import planned_kubelet
from agent.manifests.userdata_checks.ami_families import BY_NAME
from agent.model import names
from agent.model.ec2 import DEFAULT_MAX_PODS
from agent.preflight.account import iam_simulation
from agent.preflight.account.suggested_iam_statements import statements_for
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import CallerFinding, Finding
from agent.preflight.list_formatting import format_name_list, format_node_classes
from agent.preflight.pod_inspection import find_env_or_flag

FLANNEL_CONFIG_MAPS: Final = {"kube-flannel-ds": "kube-flannel-cfg", "canal": "canal-config"}
"""The ConfigMap that has Flannel's net-conf.json, by the name of the DaemonSet. Canal includes Flannel."""
_SOURCE_CHECK: Final = "source-check"
_MODIFY_INSTANCE: Final = "ec2:ModifyInstanceAttribute"
_CALICO_IP_POOLS_PATH: Final = "/apis/crd.projectcalico.org/v1/ippools"
_FLANNEL_DIRECT_ROUTES: Final = re.compile(r'"type"\s*:\s*"host-gw"|"directrouting"\s*:\s*true', re.IGNORECASE)
_MAX_PODS_EXPRESSION: Final = "default_enis * (ips_per_eni - 1) + 2"
"""The Amazon VPC CNI's limit of pods for an instance type, as a CEL expression for ``spec.kubelet.maxPods``."""


class _DirectRouting(NamedTuple):
    """The pod network sends packets with addresses that do not belong to the instance, and without a tunnel."""

    description: str
    """The CNI plugin and its mode, for messages."""


class _OtherRouting(Enum):
    NOT_DIRECT = auto()
    """The pod network works with the source/destination check on: it uses a tunnel, or addresses of the instance."""
    UNKNOWN = auto()
    """The pod network, or its configuration, was not recognized."""


type _Routing = _DirectRouting | _OtherRouting


class CalicoModes(NamedTuple):
    """The encapsulation of one Calico IPPool. Each mode is "Always", "CrossSubnet", "Never", or None if unset."""

    ipip: str | None
    vxlan: str | None


def check_source_dest_check(context: CheckContext) -> Iterator[Finding]:
    """Check that classes turn EC2's source/destination check off if pods' packets travel without a tunnel.

    For the classes that do turn it off, also check that the daemon has the permission to do so.
    """
    routing = _detect_routing(context)
    # An unset ``source_dest_check`` (None) leaves the check on, which is EC2's default.
    classes_with_check = [name for name, spec in context.class_specs.items() if spec.source_dest_check is not False]
    workers_without_check = [worker.node for worker in context.workers if not worker.source_dest_check]

    if classes_with_check and isinstance(routing, _DirectRouting):
        yield _dropped_packets_warning(context, routing.description, classes_with_check)
    elif classes_with_check and workers_without_check:
        message = (
            f"the source/destination check is off on {format_name_list(workers_without_check)}, but on for "
            f"{format_node_classes(classes_with_check)}"
        )
        if routing is _OtherRouting.UNKNOWN:
            # The workers' setting is the only hint that the pod network may need the check off.
            fix = "if the pod network has no tunnel, set spec.sourceDestCheck: false"
            yield Finding(_SOURCE_CHECK, "warn", message, fix)
        else:
            yield Finding(
                _SOURCE_CHECK,
                "ok",
                f"{message}; no change is needed, because the pod network works with the check on",
            )

    if classes_without_check := [name for name in context.class_specs if name not in classes_with_check]:
        yield _check_permission_to_turn_off(context, classes_without_check)


def _dropped_packets_warning(context: CheckContext, direct_routing: str, class_names: list[str]) -> Finding:
    """Return the warning for classes that leave the source/destination check on despite direct routing."""
    if any(not worker.source_dest_check for worker in context.workers):
        comparison = "but off on your workers"
    elif context.workers:
        comparison = "as it is on your workers"
    else:
        comparison = "its default"
    message = (
        f"{direct_routing} sends pods' packets without a tunnel, and EC2 drops those packets because the "
        f"source/destination check is on for {format_node_classes(class_names)}, {comparison}"
    )

    fix = "set spec.sourceDestCheck: false"
    if workers_with_check := format_name_list(worker.node for worker in context.workers if worker.source_dest_check):
        fix += f" and turn it off on {workers_with_check} too"
    return Finding(_SOURCE_CHECK, "warn", message, fix)


def _check_permission_to_turn_off(context: CheckContext, class_names: list[str]) -> CallerFinding:
    """Return a finding on whether the caller's role may turn the source/destination check off, by IAM simulation."""
    condition_values = {
        f"aws:ResourceTag/{names.TAG_CLUSTER}": context.settings.cluster_name,
        f"aws:ResourceTag/{names.TAG_MANAGED}": "true",
        "ec2:Attribute/SourceDestCheck": "false",
    }
    instance_id = iam_simulation.ANY_INSTANCE
    instance_arn = f"arn:{context.partition}:ec2:{context.settings.region}:{context.account}:instance/{instance_id}"
    classes = format_node_classes(class_names)
    consequence = (
        f"nodes of {classes} accept no pods until the Joinery daemon has turned their EC2 source/destination check off"
    )
    try:
        role = iam_simulation.caller_role_arn(context)
        is_allowed = iam_simulation.is_allowed(context, role, _MODIFY_INSTANCE, instance_arn, condition_values)
    except AwsError as error:
        message = f"{consequence}; the daemon's permission to do so could not be checked: {error}"
        return CallerFinding(_SOURCE_CHECK, "unknown", message, "`joinery try NODEPOOL`")
    if is_allowed:
        return CallerFinding(
            _SOURCE_CHECK,
            "ok",
            f"the daemon has the IAM permission to turn the source/destination check off for {classes}",
        )
    fix = f"add to this host's role: `{statements_for(_MODIFY_INSTANCE, context)}`"
    return CallerFinding(_SOURCE_CHECK, "fail", f"{consequence}, and {_MODIFY_INSTANCE} is not allowed", fix)


def _detect_routing(context: CheckContext) -> _Routing:
    """Return how the cluster's CNI plugin sends packets between nodes.

    ``cni_security_groups._detect_tunnel`` recognizes the plugins separately, so add a new one there too.
    """
    daemonsets = context.daemonsets
    for name, config_map in FLANNEL_CONFIG_MAPS.items():
        if name in daemonsets:
            return _flannel_routing(read_daemonset_config(context, daemonsets[name], config_map))
    if "cilium" in daemonsets:
        return _cilium_routing(read_daemonset_config(context, daemonsets["cilium"], "cilium-config"))
    if "aws-node" in daemonsets:  # this comes before Calico, which beside it only enforces policies
        return _OtherRouting.NOT_DIRECT
    if "calico-node" in daemonsets:
        return _calico_routing(read_calico_modes(context, daemonsets["calico-node"]))
    if "kube-router" in daemonsets:
        return _kube_router_routing(_pod_spec(daemonsets["kube-router"]))
    return _OtherRouting.UNKNOWN


def _flannel_routing(config: Mapping[str, str]) -> _Routing:
    net_conf = config.get("net-conf.json")
    if net_conf is None:
        return _OtherRouting.UNKNOWN
    if _FLANNEL_DIRECT_ROUTES.search(net_conf):
        return _DirectRouting("Flannel with direct routes")
    return _OtherRouting.NOT_DIRECT


def _cilium_routing(config: Mapping[str, str]) -> _Routing:
    if not config:
        return _OtherRouting.UNKNOWN
    is_native = config.get("routing-mode") == "native" or config.get("tunnel") == "disabled"
    has_vpc_addresses = config.get("ipam") == "eni" or config.get("cni-chaining-mode") == "aws-cni"
    if is_native and not has_vpc_addresses:
        return _DirectRouting("Cilium with native routing")
    return _OtherRouting.NOT_DIRECT


def _calico_routing(pool_modes: list[CalicoModes]) -> _Routing:
    if not pool_modes:
        return _OtherRouting.UNKNOWN
    for modes in pool_modes:
        if "Always" in (modes.ipip, modes.vxlan):
            continue
        # CrossSubnet uses no tunnel between nodes in the same subnet.
        if "CrossSubnet" in (modes.ipip, modes.vxlan):
            return _DirectRouting("Calico with CrossSubnet")
        return _DirectRouting("Calico without encapsulation")
    return _OtherRouting.NOT_DIRECT


def _kube_router_routing(pod_spec: Manifest) -> _Routing:
    always_uses_tunnel = find_env_or_flag(pod_spec, "overlay-type") == "full"
    if always_uses_tunnel or find_env_or_flag(pod_spec, "run-router") == "false":
        return _OtherRouting.NOT_DIRECT
    return _DirectRouting("kube-router")


def read_calico_modes(context: CheckContext, daemonset: Manifest) -> list[CalicoModes]:
    """Return the encapsulation of each enabled IPPool. The list is empty if that is not known."""
    pools = [pool["spec"] for pool in list_items(context.api, _CALICO_IP_POOLS_PATH)]
    enabled_pools = [pool for pool in pools if not pool.get("disabled")]
    if enabled_pools:
        return [CalicoModes(pool.get("ipipMode"), pool.get("vxlanMode")) for pool in enabled_pools]

    # Fall back on the environment variables from which calico-node creates the first pool.
    pod_spec = _pod_spec(daemonset)
    ipip = find_env_or_flag(pod_spec, "CALICO_IPV4POOL_IPIP")
    vxlan = find_env_or_flag(pod_spec, "CALICO_IPV4POOL_VXLAN")
    if ipip is None and vxlan is None:
        return []
    return [CalicoModes(ipip, vxlan)]


def read_daemonset_config(context: CheckContext, daemonset: Manifest, name: str) -> Mapping[str, str]:
    """Return the data of the named ConfigMap in the DaemonSet's namespace; empty if there is no such ConfigMap."""
    path = api_paths.config_maps(daemonset["metadata"]["namespace"], name)
    config_map = read_object(context.api, path) or {}
    return config_map.get("data") or {}


def _pod_spec(daemonset: Manifest) -> Manifest:
    spec: Manifest = daemonset["spec"]["template"]["spec"]
    return spec


def check_vpc_addresses(context: CheckContext) -> Iterator[Finding]:
    """Warn about classes with a distribution's unmodified AMI if pods get their addresses from the VPC.

    Such an image takes the addresses of further network interfaces for itself, or rewrites their routes
    (github.com/kubernetes/kops, nodeup/pkg/model/networking/eni_networking.go).
    """
    cilium = context.daemonsets.get("cilium")
    if "aws-node" in context.daemonsets:
        network = "the Amazon VPC CNI"
    elif cilium is not None and read_daemonset_config(context, cilium, "cilium-config").get("ipam") == "eni":
        network = "Cilium's ENI mode"
    else:
        return

    class_names = [name for name, spec in context.class_specs.items() if _has_unprepared_image(spec)]
    if class_names:
        message = (
            f"the stock AMIs of {format_node_classes(class_names)} are not prepared for {network}, so pods can lose "
            "network connectivity even though their node is Ready"
        )
        fix = (
            "select an AMI of your own that is prepared for this pod network; see docs/nodes/your-cluster.md, Pods "
            "with VPC addresses"
        )
        yield Finding("vpc-addresses", "warn", message, fix)


def _has_unprepared_image(spec: EC2NodeClassSpec) -> bool:
    # Bottlerocket is made for such networks, and with Custom, the user sets up the node.
    if spec.family in {"Bottlerocket", "Custom"}:
        return False
    return all(term.alias for term in spec.ami_selector_terms)  # an alias selects the distribution's own image


def check_pod_addresses(context: CheckContext) -> Iterator[Finding]:
    """With the Amazon VPC CNI, warn about classes without maxPods, whose nodes may get more pods than addresses."""
    daemonset = context.daemonsets.get("aws-node")
    if daemonset is None:
        return
    if find_env_or_flag(_pod_spec(daemonset), "ENABLE_PREFIX_DELEGATION") == "true":
        return  # an interface then gets whole prefixes instead of single addresses

    class_names = [name for name, spec in context.class_specs.items() if "maxPods" not in planned_kubelet(spec)]
    if class_names:
        max_pods = context.facts.kubelet.get("maxPods") or DEFAULT_MAX_PODS
        message = (
            f"nodes of {format_node_classes(class_names)} accept {max_pods} pods, but the Amazon VPC CNI has IP "
            "addresses for fewer pods on small instance types, such as 17 on a t3.medium"
        )
        yield Finding("pod-addresses", "warn", message, f'set spec.kubelet.maxPods: "{_MAX_PODS_EXPRESSION}"')


def check_local_api_address(context: CheckContext) -> Iterator[Finding]:
    """If kube-proxy expects the API server at a loopback address, as with kubespray, check that nodes forward it."""
    check = "kube-proxy"
    facts = context.facts
    if not facts.local_api_address:
        return

    forwarded_by_user = []
    forwarded_by_joinery = []
    not_forwarded = []
    for name, spec in context.class_specs.items():
        if mentions_local_api(spec, facts):
            forwarded_by_user.append(name)
        elif BY_NAME[spec.family].user_data in {"cloud-init", "Ignition"}:  # these run Joinery's join script
            forwarded_by_joinery.append(name)
        else:
            not_forwarded.append(name)

    expectation = f"kube-proxy looks for the API server at {facts.local_api_address}"
    if forwarded_by_user:
        message = f"{expectation}, which the userData of {format_node_classes(forwarded_by_user)} must serve"
        yield Finding(check, "unknown", message, "`joinery try NODEPOOL`")
    if forwarded_by_joinery:
        classes = format_node_classes(forwarded_by_joinery)
        yield Finding(check, "ok", f"{expectation}, which nodes of {classes} forward to {facts.endpoint}")
    if not_forwarded:
        classes = format_node_classes(not_forwarded)
        message = (
            f"{expectation}, but nothing listens at that address on nodes of {classes}, so no Service works on those "
            "nodes"
        )
        fix = (
            "use an amiFamily such as Ubuntu, or set the API server address in the ConfigMap kube-proxy to "
            f"{facts.endpoint}"
        )
        yield Finding(check, "warn", message, fix)
