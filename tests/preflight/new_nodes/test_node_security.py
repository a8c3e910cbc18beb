"""`joinery check` verifies the assumptions that the security documentation makes."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.preflight import CheckContext
from agent.preflight.new_nodes import imds_access, kubelet_restrictions, node_admission, role_trust
from agent.settings import Settings
from tests.kube.apiserver import ApiServer
from tests.preflight.nodepool_readiness_helpers import FACTS, with_class
from tests.sim.aws.server import CLUSTER, REGION, UBUNTU, ZONE_A, World
from tests.sim.conftest import server, session, world

__all__ = ["server", "session", "world"]
EC2 = {"Effect": "Allow", "Principal": {"Service": "ec2.amazonaws.com"}, "Action": "sts:AssumeRole"}
ACCOUNT = "arn:aws:iam::123456789012:root"
KUBEADM = ["--authorization-mode=Node,RBAC", "--enable-admission-plugins=NodeRestriction"]


@pytest.fixture
def cluster() -> Iterator[ApiServer]:
    running = ApiServer()
    yield running
    running.close()


@pytest.fixture
def site(world: World, cluster: ApiServer, tmp_path: Path) -> Iterator[CheckContext]:
    settings = Settings.model_validate({"clusterName": CLUSTER, "region": REGION, "admission": "attested"})
    with KubeApi.from_kubeconfig(cluster.kubeconfig(tmp_path, {"token": "ours"})) as api:
        made = CheckContext(settings, api, "", world.session, utc_now)
        vars(made).update(facts=FACTS)
        yield made


def api_server(cluster: ApiServer, name: str, flags: list[str]) -> None:
    pod = {"spec": {"containers": [{"name": "c", "command": ["kube-apiserver", *flags]}]}}
    cluster.put(api_paths.pods("kube-system", name), pod | {"metadata": {"labels": {"component": "kube-apiserver"}}})


def test_every_api_server_is_judged_by_its_own_flags(site: CheckContext, cluster: ApiServer) -> None:
    servers = {
        "a": (KUBEADM, "ok"),
        "b": (["--authorization-mode", "Node,RBAC", KUBEADM[1], "--enable-admission-plugins=AlwaysPullImages"], "ok"),
        "c": ([KUBEADM[0], "--enable-admission-plugins=AlwaysPullImages"], "warn"),
        "d": (["--authorization-mode=RBAC", KUBEADM[1]], "warn"),
        "e": ([KUBEADM[1]], "warn"),
        "f": (["--authorization-config=/etc/authz.yaml", KUBEADM[1]], "unknown"),
    }
    for name, (flags, _) in servers.items():
        api_server(cluster, name, flags)

    assert [f.level for f in kubelet_restrictions.check_node_restriction(site)] == [
        level for _, level in servers.values()
    ]


@pytest.mark.parametrize(
    ("extra", "level"),
    [
        (None, "ok"),
        ({"enable-admission-plugins": "AlwaysPullImages"}, "warn"),
        ([{"name": "enable-admission-plugins", "value": "AlwaysPullImages"}], "warn"),
        ([{"name": "enable-admission-plugins", "value": "AlwaysPullImages,NodeRestriction"}], "ok"),
        (7, "unknown"),
    ],
)
def test_without_api_server_pods_the_kubeadm_configuration_is_checked(
    extra: object, level: str, site: CheckContext, cluster: ApiServer
) -> None:
    text = yaml.safe_dump({"apiServer": {"extraArgs": extra}})
    cluster.put(api_paths.config_maps("kube-system", "kubeadm-config"), {"data": {"ClusterConfiguration": text}})

    assert [f.level for f in kubelet_restrictions.check_node_restriction(site)] == [level]


@pytest.mark.parametrize(
    ("statement", "others"),
    [
        (EC2, []),
        (EC2 | {"Principal": {"AWS": ACCOUNT, "Service": ["ec2.amazonaws.com"]}}, [ACCOUNT]),
        (EC2 | {"Principal": "*", "Action": "sts:*"}, ["everyone"]),
        (EC2 | {"Principal": {"Federated": "oidc"}, "Action": ["sts:AssumeRoleWithWebIdentity"]}, ["oidc"]),
        (EC2 | {"Principal": {"AWS": ACCOUNT}, "Action": "sts:TagSession"}, []),
        (EC2 | {"Principal": {"AWS": ACCOUNT}, "Effect": "Deny"}, []),
    ],
)
def test_other_principals_that_can_assume_a_role_are_found(statement: dict[str, Any], others: list[str]) -> None:
    assert role_trust.other_principals({"Statement": statement}) == others


@pytest.mark.parametrize(("more", "level"), [([], "ok"), ([EC2 | {"Principal": {"AWS": ACCOUNT}}], "warn")])
def test_the_trust_policy_of_a_classs_role_is_read_from_iam(more: list[object], level: str, site: CheckContext) -> None:
    policy = json.dumps({"Version": "2012-10-17", "Statement": [EC2, *more]})
    site.session.client("iam").update_assume_role_policy(RoleName="joinery-node", PolicyDocument=policy)

    [found] = role_trust.check_trust_policies(with_class(site))

    assert (found.level, "joinery-node" in found.message, ACCOUNT in found.message) == (level, True, bool(more))


def test_without_iam_the_trust_policy_is_unknown_and_profile_roles_is_suggested(
    site: CheckContext, world: World
) -> None:
    with_class(site)
    world.server.fault("GetInstanceProfile", code="Unavailable", status=400, times=-1)

    assert [f.level for f in role_trust.check_trust_policies(site)] == ["unknown"]
    assert "profileRoles: {karpenter-node-profile: ROLE}" in next(node_admission.check_admission(site)).fix


@pytest.mark.parametrize(
    ("options", "level"), [({}, "ok"), ({"httpPutResponseHopLimit": 2}, "warn"), ({"httpTokens": "optional"}, "warn")]
)
def test_a_class_whose_pods_reach_the_node_role_is_named(
    options: dict[str, object], level: str, site: CheckContext
) -> None:
    assert [f.level for f in imds_access.check_hop_limits(with_class(site, metadataOptions=options))] == [level]


@pytest.mark.parametrize("by_terraform", [True, False])
def test_control_plane_whose_pods_have_the_daemons_permissions_is_reported(
    by_terraform: bool, site: CheckContext, world: World
) -> None:
    tags = {"joinery.sh/cluster": CLUSTER, "joinery.sh/role": "control-plane"} if by_terraform else {"Name": "cp"}
    ec2: Any = site.session.client("ec2")
    name = ec2.run_instances(
        ImageId=UBUNTU,
        InstanceType="t3.medium",
        MinCount=1,
        MaxCount=1,
        SubnetId=world.subnets[ZONE_A],
        MetadataOptions={"HttpTokens": "required", "HttpPutResponseHopLimit": 2},
        TagSpecifications=[{"ResourceType": "instance", "Tags": [{"Key": k, "Value": v} for k, v in tags.items()]}],
    )["Instances"][0]["InstanceId"]
    vars(site).update(caller={"Arn": f"arn:aws:sts::1:assumed-role/cp/{'somebody' if by_terraform else name}"})

    [found] = imds_access.check_hop_limits(with_class(site))

    assert found.message == f"instance {name} has the hop limit 2: every pod there has the daemon's AWS permissions"
    assert f"--instance-id {name}" in found.fix
