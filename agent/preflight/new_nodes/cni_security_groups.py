"""Checks that security groups let the pod network's tunnel pass between a class's nodes and all others.

Nothing else would show the fault before a drift has spread it, because readiness probes do not leave their node.

Prefix lists and network ACLs are not read, nor the rules that BGP or a network without a tunnel needs.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Network
from typing import TYPE_CHECKING, Final, NamedTuple

from agent.aws.errors import translate_errors
from agent.join.existing_workers import read_unmanaged_nodes
from agent.preflight.check_context import CheckContext
from agent.preflight.finding import Finding
from agent.preflight.list_formatting import classes
from agent.preflight.new_nodes.pod_network import calico_pools, config_map_of
from agent.preflight.pod_inspection import setting

if TYPE_CHECKING:
    from types_boto3_ec2.type_defs import IpPermissionOutputTypeDef, SecurityGroupTypeDef

_CHECK: Final = "security-groups"
_FLANNEL_PORTS: Final = {"vxlan": 8472, "udp": 8285, "wireguard": 51820}
_CILIUM_PORTS: Final = {"vxlan": 8472, "geneve": 6081}
_CALICO_VXLAN_PORT: Final = 4789


class _Tunnel(NamedTuple):
    """The packets in which a pod network wraps those of its pods."""

    protocol: str
    """As EC2 writes it."""
    port: int | None = None

    def __str__(self) -> str:
        return f"IP protocol {self.protocol}" if self.port is None else f"{self.protocol.upper()} port {self.port}"


_IP_IN_IP: Final = _Tunnel("4")


class _Nodes(NamedTuple):
    """A fixed node, or the nodes of a class in one subnet."""

    name: str
    groups: tuple[str, ...]
    addresses: IPv4Network


def check_tunnel(site: CheckContext) -> Iterator[Finding]:
    """Warn of each class whose nodes could not send or receive the tunnel's packets."""
    tunnel = _tunnel_of(site)
    if tunnel is None or not (new := _new_nodes(site)):
        return
    every = [*_fixed_nodes(site), *new]
    with translate_errors("ec2:DescribeSecurityGroups"):
        ids = sorted({group for nodes in every for group in nodes.groups})
        described = site.session.client("ec2").describe_security_groups(GroupIds=ids)["SecurityGroups"]
    groups = {group["GroupId"]: group for group in described}
    first_of_class = dict[str, Finding]()
    for own in new:
        for other in every:
            if finding := _blockage(groups, tunnel, other, own) or _blockage(groups, tunnel, own, other):
                first_of_class.setdefault(own.name, finding)
    yield from dict.fromkeys(first_of_class.values())


def _tunnel_of(site: CheckContext) -> _Tunnel | None:
    """Return the pod network's tunnel, or None if it has none or that is not known."""
    daemonsets = site.daemonsets
    for name, config_map in (("kube-flannel-ds", "kube-flannel-cfg"), ("canal", "canal-config")):
        if name in daemonsets:
            return _flannel_tunnel(config_map_of(site, daemonsets[name], config_map).get("net-conf.json", ""))
    if "aws-node" in daemonsets:
        return None  # beside it, Calico and Cilium only enforce policies
    if "cilium" in daemonsets:
        data = config_map_of(site, daemonsets["cilium"], "cilium-config")
        protocol = data.get("tunnel") or data.get("tunnel-protocol") or "vxlan"
        if data.get("routing-mode") == "native" or protocol not in _CILIUM_PORTS:
            return None
        return _udp(data.get("tunnel-port"), _CILIUM_PORTS[protocol])
    if "calico-node" in daemonsets:
        spec = daemonsets["calico-node"]["spec"]["template"]["spec"]
        for ipip, vxlan in calico_pools(site, daemonsets["calico-node"]):
            if vxlan in {"Always", "CrossSubnet"}:
                return _udp(setting(spec, "FELIX_VXLANPORT"), _CALICO_VXLAN_PORT)
            if ipip in {"Always", "CrossSubnet"}:
                return _IP_IN_IP
    return None


def _flannel_tunnel(configuration: str) -> _Tunnel | None:
    """Return the tunnel of the backend in Flannel's net-conf.json, whose keys may be in any case."""
    values = dict(re.findall(r'"(\w+)"\s*:\s*"?([\w-]+)', configuration.lower()))
    backend = values.get("type", "vxlan")
    if backend in _FLANNEL_PORTS:
        return _udp(values.get("port") or values.get("listenport"), _FLANNEL_PORTS[backend])
    return _IP_IN_IP if backend == "ipip" else None


def _udp(configured_port: str | None, default_port: int) -> _Tunnel:
    port = int(configured_port) if configured_port and configured_port.isdecimal() else 0
    return _Tunnel("udp", port or default_port)


def _new_nodes(site: CheckContext) -> list[_Nodes]:
    found = list[_Nodes]()
    for manifest, resolved in site.resolved:
        if not resolved.subnets or not resolved.security_groups:
            continue  # the check of the class reports that
        with translate_errors("ec2:DescribeSubnets"):
            answer = site.session.client("ec2").describe_subnets(SubnetIds=[subnet.id for subnet in resolved.subnets])
        name = f"nodes of {classes([manifest.meta.name])}"
        for subnet in answer["Subnets"]:
            if "CidrBlock" in subnet:
                found.append(_Nodes(name, tuple(resolved.security_groups), IPv4Network(subnet["CidrBlock"])))
    return found


def _fixed_nodes(site: CheckContext) -> Iterator[_Nodes]:
    for node, instance in read_unmanaged_nodes(site.api, site.session):
        groups = tuple(group["GroupId"] for group in instance.get("SecurityGroups", ()))
        if groups and "PrivateIpAddress" in instance:
            yield _Nodes(f"node {node['metadata']['name']}", groups, IPv4Network(instance["PrivateIpAddress"]))


def _blockage(
    groups: Mapping[str, SecurityGroupTypeDef], tunnel: _Tunnel, sender: _Nodes, receiver: _Nodes
) -> Finding | None:
    """Return a warning if the tunnel's packets cannot get from the sender to the receiver, else None."""
    inbound = [rule for group in receiver.groups for rule in groups[group].get("IpPermissions", ())]
    outbound = [rule for group in sender.groups for rule in groups[group].get("IpPermissionsEgress", ())]
    if not _allow(inbound, tunnel, sender):
        fix = f"add an inbound rule to {receiver.groups[0]} for {tunnel} from {sender.groups[0]}"
    elif not _allow(outbound, tunnel, receiver):
        fix = f"add an outbound rule to {sender.groups[0]} for {tunnel} to {receiver.groups[0]}"
    else:
        return None
    message = (
        f"security groups block the pod network's tunnel from {sender.name} to {receiver.name}, so their pods would "
        "look ready without reaching each other"
    )
    return Finding(_CHECK, "warn", message, fix)


def _allow(rules: Sequence[IpPermissionOutputTypeDef], tunnel: _Tunnel, peer: _Nodes) -> bool:
    """Return whether one of the rules covers the tunnel's packets to or from all of the peer's addresses."""
    for rule in rules:
        has_port = tunnel.port is None or rule.get("FromPort", 0) <= tunnel.port <= rule.get("ToPort", 0)
        if rule["IpProtocol"] != "-1" and not (rule["IpProtocol"] == tunnel.protocol and has_port):
            continue
        by_group = any(pair.get("GroupId") in peer.groups for pair in rule.get("UserIdGroupPairs", ()))
        ranges = (IPv4Network(entry["CidrIp"], strict=False) for entry in rule.get("IpRanges", ()))
        # The daemon's role may not read prefix lists, so they get the benefit of the doubt.
        if by_group or any(map(peer.addresses.subnet_of, ranges)) or rule.get("PrefixListIds"):
            return True
    return False
