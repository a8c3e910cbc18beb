"""`joinery check` names each rule that the pod network's tunnel lacks between a class and the fixed nodes."""

import re

import pytest

from agent.preflight.new_nodes.cni_security_groups import check_tunnel
from tests.preflight.node_prerequisites.making import made
from tests.sim.conftest import server, session, world

pytestmark = pytest.mark.slow

__all__ = ["server", "session", "world"]
FIX = re.compile(r"add an (in|out)bound rule to (\S+) for (.+) (?:from|to) (\S+)")


def flannel(backend):
    return "kube-flannel-ds", {"config_maps": {"kube-flannel-cfg": {"net-conf.json": f'{{"Backend": {{{backend}}}}}'}}}


@pytest.mark.parametrize(
    ("daemonset", "more", "tunnel"),
    [
        (*flannel('"Type": "vxlan"'), "UDP port 8472"),
        (*flannel('"Type": "vxlan", "Port": 4789'), "UDP port 4789"),
        (*flannel('"Type": "host-gw"'), None),
        ("calico-node", {"ip_pools": [{"ipipMode": "Always"}]}, "IP protocol 4"),
        ("cilium", {"config_maps": {"cilium-config": {"tunnel-protocol": "geneve"}}}, "UDP port 6081"),
    ],
)
def test_adding_the_suggested_rules_clears_the_warning(daemonset, more, tunnel, world, tmp_path):
    ec2, old = world.session.client("ec2"), world.group
    new = ec2.create_security_group(GroupName="tcp", Description="tcp", VpcId=world.seed["vpc"])["GroupId"]
    everywhere = {"IpRanges": [{"CidrIp": "0.0.0.0/0"}]}
    ec2.revoke_security_group_egress(GroupId=new, IpPermissions=[{"IpProtocol": "-1", **everywhere}])
    add = {"in": ec2.authorize_security_group_ingress, "out": ec2.authorize_security_group_egress}
    add["in"](GroupId=new, IpPermissions=[{"IpProtocol": "tcp", "FromPort": 0, "ToPort": 65535, **everywhere}])
    with made({"runs": [{"daemonset": daemonset}], **more}, world, tmp_path) as cluster:
        assert not list(check_tunnel(cluster.site()))
        cluster.change_class({"securityGroupSelectorTerms": [{"id": new}]})
        lacking = [("in", new, old), ("in", old, new), ("out", new, old), ("in", new, new), ("out", new, new)]
        for way, group, peer in lacking if tunnel else ():
            [finding] = check_tunnel(cluster.site())
            assert FIX.fullmatch(finding.fix).groups() == (way, group, tunnel, peer)
            number = int(tunnel.split()[-1])
            protocol, port = ("udp", number) if "UDP" in tunnel else (str(number), -1)
            rule = {"IpProtocol": protocol, "FromPort": port, "ToPort": port}
            add[way](GroupId=group, IpPermissions=[rule | {"UserIdGroupPairs": [{"GroupId": peer}]}])
        assert not list(check_tunnel(cluster.site()))
