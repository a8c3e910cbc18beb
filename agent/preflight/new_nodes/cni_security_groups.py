"""Checks that security groups let the pod network's tunnel pass between an EC2NodeClass's nodes and all other nodes.

If they block it, pods on different nodes cannot reach each other, but still look ready, because readiness probes do not
leave their node. So nothing else would show the mistake before drift has replaced more and more nodes.

The tunnel's protocol and port are read from the configuration of Flannel, Canal, Cilium or Calico, and compared with
the groups' IPv4 rules in both directions. Prefix lists and network ACLs are not read, nor the rules that BGP or a
network without a tunnel needs.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Network
from typing import TYPE_CHECKING, Final, NamedTuple

from agent.aws.errors import translate_errors
from agent.join.existing_workers import read_unmanaged_nodes
from agent.kube.raw_objects import Manifest
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import format_node_classes
from agent.preflight.new_nodes.pod_network import FLANNEL_CONFIG_MAPS, read_calico_modes, read_daemonset_config
from agent.preflight.pod_inspection import find_env_or_flag

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import IpPermissionOutputTypeDef, SecurityGroupTypeDef

_CHECK: Final = "security-groups"
# The default UDP ports, by Flannel's backend and by Cilium's tunnel protocol.
_FLANNEL_PORTS: Final = {"vxlan": 8472, "udp": 8285, "wireguard": 51820}
_CILIUM_PORTS: Final = {"vxlan": 8472, "geneve": 6081}
_CALICO_VXLAN_PORT: Final = 4789
_CALICO_TUNNEL_MODES: Final = frozenset({"Always", "CrossSubnet"})
_ALL_PROTOCOLS: Final = "-1"
"""The IpProtocol of a security group rule that allows all traffic."""
_JSON_KEY_AND_VALUE: Final = r'"(\w+)"\s*:\s*"?([\w-]+)'
"""Captures a key and its string or number, at any depth."""


class _Tunnel(NamedTuple):
    """The kind of packets in which a pod network encapsulates the traffic between nodes."""

    protocol: str
    """As in a security group rule: ``udp``, or a protocol number."""
    port: int | None = None
    """None for a protocol without ports."""

    def __str__(self) -> str:
        return f"IP protocol {self.protocol}" if self.port is None else f"{self.protocol.upper()} port {self.port}"


_IP_IN_IP: Final = _Tunnel("4")


class _Endpoint(NamedTuple):
    """One end of the tunnel: a fixed node (one that Joinery did not launch), or a class's nodes in one subnet."""

    description: str
    """For messages. It must be the same for all subnets of a class, because ``check_tunnel`` groups by it."""
    group_ids: tuple[str, ...]
    """Its security groups. There is at least one."""
    addresses: IPv4Network


def check_tunnel(context: CheckContext) -> Iterator[Finding]:
    """Warn about each class whose nodes could not send or receive the tunnel's packets."""
    tunnel = _detect_tunnel(context)
    if tunnel is None:
        return
    class_endpoints = _class_endpoints(context)
    if not class_endpoints:
        return
    all_endpoints = [*_fixed_node_endpoints(context), *class_endpoints]
    groups = _describe_security_groups(context, all_endpoints)

    first_warning_by_class: dict[str, Finding] = {}
    for endpoint in class_endpoints:
        # The endpoint is also its own peer, because the nodes of a class must reach each other.
        for peer in all_endpoints:
            warning = _check_direction(groups, tunnel, sender=peer, receiver=endpoint)
            if warning is None:
                warning = _check_direction(groups, tunnel, sender=endpoint, receiver=peer)
            if warning is not None:
                first_warning_by_class.setdefault(endpoint.description, warning)
    # Two classes that cannot reach each other may have the same warning, so duplicates are dropped.
    yield from dict.fromkeys(first_warning_by_class.values())


def _detect_tunnel(context: CheckContext) -> _Tunnel | None:
    """Return the pod network's tunnel, or None if it has none or that is not known.

    ``pod_network._detect_routing`` recognizes the CNI plugins separately, so add a new one there too.
    """
    daemonsets = context.daemonsets
    for name, config_map in FLANNEL_CONFIG_MAPS.items():
        if name in daemonsets:
            config = read_daemonset_config(context, daemonsets[name], config_map)
            return _flannel_tunnel(config.get("net-conf.json", ""))
    if "aws-node" in daemonsets:
        return None  # the Amazon VPC CNI has no tunnel, and beside it, Calico and Cilium only enforce policies
    if "cilium" in daemonsets:
        return _cilium_tunnel(read_daemonset_config(context, daemonsets["cilium"], "cilium-config"))
    if "calico-node" in daemonsets:
        return _calico_tunnel(context, daemonsets["calico-node"])
    return None


def _flannel_tunnel(net_conf: str) -> _Tunnel | None:
    """Return the tunnel of the backend in Flannel's net-conf.json, whose keys may be in upper or lower case."""
    values = dict(re.findall(_JSON_KEY_AND_VALUE, net_conf.lower()))
    backend = values.get("type", "vxlan")
    if backend in _FLANNEL_PORTS:
        return _udp_tunnel(values.get("port") or values.get("listenport"), _FLANNEL_PORTS[backend])
    return _IP_IN_IP if backend == "ipip" else None


def _cilium_tunnel(config: Mapping[str, str]) -> _Tunnel | None:
    # Older releases use the key "tunnel", which can also be "disabled".
    protocol = config.get("tunnel") or config.get("tunnel-protocol") or "vxlan"
    if config.get("routing-mode") == "native" or protocol not in _CILIUM_PORTS:
        return None
    return _udp_tunnel(config.get("tunnel-port"), _CILIUM_PORTS[protocol])


def _calico_tunnel(context: CheckContext, daemonset: Manifest) -> _Tunnel | None:
    """Return the tunnel of the first IPPool that has one."""
    pod_spec = daemonset["spec"]["template"]["spec"]
    for modes in read_calico_modes(context, daemonset):
        if modes.vxlan in _CALICO_TUNNEL_MODES:
            return _udp_tunnel(find_env_or_flag(pod_spec, "FELIX_VXLANPORT"), _CALICO_VXLAN_PORT)
        if modes.ipip in _CALICO_TUNNEL_MODES:
            return _IP_IN_IP
    return None


def _udp_tunnel(configured_port: str | None, default_port: int) -> _Tunnel:
    """Return a UDP tunnel, on the default port if the configured one is missing, 0 or not a number."""
    port = int(configured_port) if configured_port and configured_port.isdecimal() else 0
    return _Tunnel("udp", port or default_port)


def _class_endpoints(context: CheckContext) -> list[_Endpoint]:
    endpoints = []
    for manifest, resolved in context.resolved_classes:
        if not resolved.subnets or not resolved.security_groups:
            continue  # the check "nodeclass" reports that
        subnet_ids = [subnet.id for subnet in resolved.subnets]
        with translate_errors("ec2:DescribeSubnets"):
            response = context.session.client("ec2").describe_subnets(SubnetIds=subnet_ids)
        description = f"nodes of {format_node_classes([manifest.meta.name])}"
        for subnet in response["Subnets"]:
            if "CidrBlock" in subnet:  # an IPv6-only subnet has none
                addresses = IPv4Network(subnet["CidrBlock"])
                endpoints.append(_Endpoint(description, tuple(resolved.security_groups), addresses))
    return endpoints


def _fixed_node_endpoints(context: CheckContext) -> Iterator[_Endpoint]:
    for node, instance in read_unmanaged_nodes(context.api, context.session):
        group_ids = tuple(group["GroupId"] for group in instance.get("SecurityGroups", ()))
        if group_ids and "PrivateIpAddress" in instance:
            yield _Endpoint(f"node {node['metadata']['name']}", group_ids, IPv4Network(instance["PrivateIpAddress"]))


def _describe_security_groups(context: CheckContext, endpoints: Sequence[_Endpoint]) -> dict[str, SecurityGroupTypeDef]:
    """Return the security groups of all these endpoints, by ID."""
    group_ids: set[str] = set()
    for endpoint in endpoints:
        group_ids.update(endpoint.group_ids)
    with translate_errors("ec2:DescribeSecurityGroups"):
        response = context.session.client("ec2").describe_security_groups(GroupIds=sorted(group_ids))
    return {group["GroupId"]: group for group in response["SecurityGroups"]}


def _check_direction(
    groups: Mapping[str, SecurityGroupTypeDef], tunnel: _Tunnel, sender: _Endpoint, receiver: _Endpoint
) -> Finding | None:
    """Return a warning if the tunnel's packets cannot get from the sender to the receiver, else None."""
    inbound_rules: list[IpPermissionOutputTypeDef] = []
    for group_id in receiver.group_ids:
        inbound_rules += groups[group_id].get("IpPermissions", ())
    outbound_rules: list[IpPermissionOutputTypeDef] = []
    for group_id in sender.group_ids:
        outbound_rules += groups[group_id].get("IpPermissionsEgress", ())

    # A rule in any one of an instance's groups is enough, so the advice names the first.
    if not any(_rule_allows(rule, tunnel, sender) for rule in inbound_rules):
        fix = f"add an inbound rule to {receiver.group_ids[0]} for {tunnel} from {sender.group_ids[0]}"
    elif not any(_rule_allows(rule, tunnel, receiver) for rule in outbound_rules):
        fix = f"add an outbound rule to {sender.group_ids[0]} for {tunnel} to {receiver.group_ids[0]}"
    else:
        return None
    message = (
        f"security groups block the pod network's tunnel from {sender.description} to {receiver.description}, so "
        "their pods would be Ready but unable to reach each other"
    )
    return Finding(_CHECK, "warn", message, fix)


def _rule_allows(rule: IpPermissionOutputTypeDef, tunnel: _Tunnel, peer: _Endpoint) -> bool:
    """Return whether the rule covers the tunnel's packets to or from all of the peer's addresses."""
    covers_port = tunnel.port is None or rule.get("FromPort", 0) <= tunnel.port <= rule.get("ToPort", 0)
    covers_tunnel = rule["IpProtocol"] == _ALL_PROTOCOLS or (rule["IpProtocol"] == tunnel.protocol and covers_port)
    if not covers_tunnel:
        return False

    if any(pair.get("GroupId") in peer.group_ids for pair in rule.get("UserIdGroupPairs", ())):
        return True
    networks = (IPv4Network(ip_range["CidrIp"], strict=False) for ip_range in rule.get("IpRanges", ()))
    if any(peer.addresses.subnet_of(network) for network in networks):
        return True
    # The daemon's role may not read prefix lists, so assume that one includes the peer.
    return bool(rule.get("PrefixListIds"))
