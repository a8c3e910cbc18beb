"""Checks that classes give nodes what the pod network needs: packets that pass EC2, addresses, and the API server."""

import re
from collections.abc import Iterator, Mapping
from typing import Final

from agent.aws.errors import AwsError
from agent.join.userdata import mentions_local_api
from agent.kube import api_paths
from agent.kube.installation.object_kinds import Manifest, list_items, read_object
from agent.manifests.kinds.ec2nodeclass_to_model import planned_kubelet
from agent.manifests.userdata_checks.ami_families import BY_NAME
from agent.model import names
from agent.model.ec2 import DEFAULT_MAX_PODS
from agent.preflight.account import iam_simulation
from agent.preflight.account.suggested_iam_statements import statements_for
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import classes, listing
from agent.preflight.pod_inspection import setting

_MODIFY: Final = "ec2:ModifyInstanceAttribute"
_IP_POOLS: Final = "/apis/crd.projectcalico.org/v1/ippools"
_FLANNEL_ROUTES: Final = re.compile(r'"type"\s*:\s*"host-gw"|"directrouting"\s*:\s*true', re.IGNORECASE)
_ADDRESSES_OF_TYPE: Final = "default_enis * (ips_per_eni - 1) + 2"


def check_source_dest_check(site: CheckContext) -> Iterator[Finding]:
    """Check that classes turn EC2's source/destination check off if pods' packets travel without a tunnel.

    If the pod network is not known, it counts that the cluster's own workers have the check off.
    """
    check, routed = "source-check", _routing_without_tunnel(site)
    keeping = [name for name, spec in site.specs.items() if spec.source_dest_check is not False]
    without = [worker.node for worker in site.workers if not worker.source_dest_check]
    fix = "set spec.sourceDestCheck: false"
    if keeping and routed:
        theirs = (
            "which your workers have off" if without else "as it is on your workers" if site.workers else "its default"
        )
        message = (
            f"{routed} sends pods' packets without a tunnel, and EC2 drops them: the source/destination check is on "
            f"for {classes(keeping)}, {theirs}"
        )
        also = listing(worker.node for worker in site.workers if worker.source_dest_check)
        yield Finding(check, "warn", message, fix + f" and turn it off on {also} too" * bool(also))
    elif keeping and without:
        message = f"the source/destination check is off on {listing(without)}, and on for {classes(keeping)}"
        if routed is None:
            yield Finding(check, "warn", message, f"if the pod network has no tunnel, {fix}")
        else:
            yield Finding(check, "ok", f"{message}; the pod network works with it on")
    if turning := [name for name in site.specs if name not in keeping]:
        yield _right_to_turn_it_off(site, check, turning)


def _right_to_turn_it_off(site: CheckContext, check: str, turning: list[str]) -> Finding:
    """Return a finding on whether this machine's role may turn the check off for Joinery's instances."""
    context = {
        f"aws:ResourceTag/{names.TAG_CLUSTER}": site.settings.cluster_name,
        f"aws:ResourceTag/{names.TAG_MANAGED}": "true",
        "ec2:Attribute/SourceDestCheck": "false",
    }
    instance = f"arn:{site.partition}:ec2:{site.settings.region}:{site.account}:instance/{iam_simulation.ANY_INSTANCE}"
    needs = f"nodes of {classes(turning)} take no pods until the daemon has turned their source/destination check off"
    try:
        is_allowed = iam_simulation.is_allowed(site, iam_simulation.own_role(site), _MODIFY, instance, context)
    except AwsError as error:
        return Finding(
            check, "unknown", f"{needs}; whether it may could not be checked: {error}", "`joinery try NODEPOOL`"
        )
    if is_allowed:
        return Finding(check, "ok", f"the daemon may turn the source/destination check off for {classes(turning)}")
    fix = f"add to this machine's role: `{statements_for(_MODIFY, site)}`"
    return Finding(check, "fail", f"{needs}, and {_MODIFY} is not allowed", fix)


def _routing_without_tunnel(site: CheckContext) -> str | None:
    """Return the pod network and its mode if pods' addresses appear in the VPC as those of no instance.

    Returns "" if they do not, and None if the pod network is not known.
    """
    daemonsets = site.daemonsets
    for name, config_map in (("kube-flannel-ds", "kube-flannel-cfg"), ("canal", "canal-config")):
        if name in daemonsets:
            text = config_map_of(site, daemonsets[name], config_map).get("net-conf.json")
            return None if text is None else "Flannel with direct routes" * bool(_FLANNEL_ROUTES.search(text))
    if "cilium" in daemonsets:
        data = config_map_of(site, daemonsets["cilium"], "cilium-config")
        is_native = data.get("routing-mode") == "native" or data.get("tunnel") == "disabled"
        has_vpc_addresses = data.get("ipam") == "eni" or data.get("cni-chaining-mode") == "aws-cni"
        return "Cilium with native routing" * (is_native and not has_vpc_addresses) if data else None
    if "aws-node" in daemonsets:
        return ""
    if "calico-node" in daemonsets:
        return _calico_routing(site, daemonsets["calico-node"])
    if "kube-router" in daemonsets:
        spec = daemonsets["kube-router"]["spec"]["template"]["spec"]
        return "kube-router" * (setting(spec, "overlay-type") != "full" and setting(spec, "run-router") != "false")
    return None


def calico_pools(site: CheckContext, daemonset: Manifest) -> list[tuple[str | None, str | None]]:
    """Return ipipMode and vxlanMode of each of Calico's pools. The list is empty if they are not known.

    Without IPPools, the variables count from which calico-node makes the first one.
    """
    if pools := [pool["spec"] for pool in list_items(site.api, _IP_POOLS) if not pool["spec"].get("disabled")]:
        return [(pool.get("ipipMode"), pool.get("vxlanMode")) for pool in pools]
    spec = daemonset["spec"]["template"]["spec"]
    first = setting(spec, "CALICO_IPV4POOL_IPIP"), setting(spec, "CALICO_IPV4POOL_VXLAN")
    return [] if first == (None, None) else [first]


def _calico_routing(site: CheckContext, daemonset: Manifest) -> str | None:
    """Return Calico's mode if it has a pool without a tunnel; "" if it has none, and None if that is not known."""
    modes = calico_pools(site, daemonset)
    for mode in modes:
        if "Always" not in mode:
            return "Calico with CrossSubnet" if "CrossSubnet" in mode else "Calico without encapsulation"
    return "" if modes else None


def config_map_of(site: CheckContext, daemonset: Manifest, name: str) -> Mapping[str, str]:
    """Return the data of a ConfigMap in the DaemonSet's namespace; empty if there is no such ConfigMap."""
    return (read_object(site.api, api_paths.config_maps(daemonset["metadata"]["namespace"], name)) or {}).get(
        "data"
    ) or {}


def check_vpc_addresses(site: CheckContext) -> Iterator[Finding]:
    """Warn about classes with a distribution's plain image if pods get their addresses from the VPC.

    Such an image takes the addresses of further network interfaces for itself, or rewrites their routes
    (github.com/kubernetes/kops, nodeup/pkg/model/networking/eni_networking.go). Bottlerocket is made for such networks.
    """
    cilium = site.daemonsets.get("cilium")
    if "aws-node" in site.daemonsets:
        network = "the Amazon VPC CNI"
    elif cilium is not None and config_map_of(site, cilium, "cilium-config").get("ipam") == "eni":
        network = "Cilium's ENI mode"
    else:
        return
    plain = [
        name
        for name, spec in site.specs.items()
        if spec.family not in {"Bottlerocket", "Custom"} and all(term.alias for term in spec.ami_selector_terms)
    ]
    if plain:
        message = (
            f"the plain images of {classes(plain)} are not prepared for {network}: their pods can lose the network "
            "on nodes that look ready"
        )
        fix = (
            "select an image of your own that is prepared for it; "
            "see docs/nodes/your-cluster.md, Pods with VPC addresses"
        )
        yield Finding("vpc-addresses", "warn", message, fix)


def check_pod_addresses(site: CheckContext) -> Iterator[Finding]:
    """Check that with the Amazon VPC CNI, no class lets a node take more pods than its type has addresses for."""
    if (daemonset := site.daemonsets.get("aws-node")) is None:
        return
    if setting(daemonset["spec"]["template"]["spec"], "ENABLE_PREFIX_DELEGATION") == "true":
        return
    if unlimited := [name for name, spec in site.specs.items() if "maxPods" not in planned_kubelet(spec)]:
        most = site.facts.kubelet.get("maxPods") or DEFAULT_MAX_PODS
        message = (
            f"nodes of {classes(unlimited)} take {most} pods, but the Amazon VPC CNI has addresses for fewer on small "
            "instance types, such as 17 on a t3.medium"
        )
        yield Finding("pod-addresses", "warn", message, f'set spec.kubelet.maxPods: "{_ADDRESSES_OF_TYPE}"')


def check_local_api_address(site: CheckContext) -> Iterator[Finding]:
    """Check that nodes serve the loopback address at which kube-proxy looks for the API server, if it does."""
    check, address = "kube-proxy", site.facts.local_api_address
    if not address:
        return
    looks = f"kube-proxy looks for the API server at {address}"
    own = [name for name, spec in site.specs.items() if mentions_local_api(spec, site.facts)]
    scripted = [
        name for name, spec in site.specs.items() if BY_NAME[spec.family].user_data in {"cloud-init", "Ignition"}
    ]
    if own:
        yield Finding(
            check, "unknown", f"{looks}, which is left to the userData of {classes(own)}", "`joinery try NODEPOOL`"
        )
    if served := [name for name in scripted if name not in own]:
        yield Finding(check, "ok", f"{looks}, which nodes of {classes(served)} forward to {site.facts.endpoint}")
    if unserved := [name for name in site.specs if name not in {*own, *scripted}]:
        message = f"{looks}, which nodes of {classes(unserved)} do not serve, so no Service works there"
        fix = f"use an amiFamily such as Ubuntu, or write {site.facts.endpoint} into the ConfigMap kube-proxy"
        yield Finding(check, "warn", message, fix)
