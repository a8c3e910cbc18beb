"""The policies that `joinery import node --iam` prints are sufficient and minimal, according to simulated IAM."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.migration.iam_policies import DAEMON, NODE, RolePolicies, managed_policies
from agent.sim.aws.iam_policy_evaluation import Document, PermissionCheck, allows, as_list
from agent.sim.aws.required_permissions import IamScope
from tests.aws.iam.calls_helpers import NOT_FOR_NODES, recorded, unknown_actions, unknown_keys
from tests.aws.iam.policies_helpers import ACCOUNT, FORBIDDEN, KEY, PREFIX, arn, on, parameter
from tests.aws.iam.policy import Call, needs, refused
from tests.migration.commands_helpers import attached_policies, run_aws_calls
from tests.migration.fixed_helpers import grant, import_node, manifests
from tests.preflight.node_prerequisites.making import CLASS, Cluster, Running, made
from tests.sim.aws.server import CLUSTER, REGION, ZONE_A, ZONE_C, World

pytestmark = pytest.mark.slow

__all__ = ["recorded"]
FLEET = "ec2:CreateFleet"


@pytest.fixture
def cluster(world: World, tmp_path: Path) -> Iterator[Cluster]:
    """Two workers in the first zone, and a class that also has the second."""
    with made({}, world, tmp_path) as running:
        yield running


def settings(folder: Path, **more: object) -> None:
    (folder / "agent.yaml").write_text(json.dumps({"clusterName": CLUSTER, "region": REGION} | more))


def printed(folder: Path) -> dict[tuple[str, str], Document]:
    """Return the printed policies by role and purpose, with their parts joined."""
    done = import_node(folder, "--iam", "shell")
    assert done.exit_code == 0, done.stderr
    whole: dict[tuple[str, str], Document] = {}
    for (role, name), text in attached_policies(done.stdout).items():
        assert len("".join(text.split())) <= 6144, "what IAM allows a managed policy"
        joined = whole.setdefault((role, name.split("-")[1]), {"Statement": []})
        joined["Statement"] += json.loads(text)["Statement"]
    return whole


def test_with_all_features_on_every_daemon_call_is_allowed_and_every_permission_is_used(
    recorded: tuple[list[Call], IamScope], cluster: Cluster, tmp_path: Path
) -> None:
    calls, where = recorded
    cluster.change_class({"sourceDestCheck": False})
    settings(tmp_path, bakeImages=True, interruptionQueue="team-interruptions")
    policies = printed(tmp_path)
    daemon = policies["control", DAEMON]

    assert list(policies) == [("control", DAEMON), ("joinery-node", NODE)]
    assert refused(calls, [daemon], where) == []
    used = {request.action for call in calls for request in needs(call, where)}
    assert {action for one in daemon["Statement"] for action in as_list(one["Action"])} - used == set()
    for one in daemon["Statement"]:
        assert refused(calls, [{"Statement": [other for other in daemon["Statement"] if other != one]}], where), one
    assert [what for what, request in FORBIDDEN.items() if allows([daemon], request)] == []
    assert (unknown_actions([daemon]), unknown_keys([daemon])) == (set(), set())


def test_only_the_subnets_of_the_workers_and_of_stored_classes_are_allowed(cluster: Cluster, tmp_path: Path) -> None:
    def allowed() -> list[str]:
        daemon, subnets = printed(tmp_path)["control", DAEMON], cluster.world.subnets
        tagged = on({"karpenter.sh/discovery": "true"})
        return [
            zone for zone in subnets if allows([daemon], PermissionCheck(FLEET, arn("subnet", subnets[zone]), tagged))
        ]

    assert allowed() == [ZONE_A, ZONE_C]
    cluster.change_class({"subnetSelectorTerms": [{"tags": {"no": "such"}}]})
    assert allowed() == [ZONE_A]
    assert (
        f"the policies have no permissions for EC2NodeClass {CLASS}: " in import_node(tmp_path, "--iam", "shell").stderr
    )


def test_permissions_for_unused_features_are_not_granted(cluster: Cluster, tmp_path: Path) -> None:
    settings(tmp_path)
    daemon, node = printed(tmp_path).values()
    granted = {action for one in daemon["Statement"] for action in as_list(one["Action"])}
    assert not {a for a in granted if a.startswith(("sqs:", "kms:", "elasticloadbalancing:"))}
    assert "ec2:CreateImage" not in granted
    assert allows([node], PermissionCheck("ssm:GetParameter", parameter(f"{PREFIX}/bootstrap-token")))
    assert [what for what, request in NOT_FOR_NODES.items() if allows([node], request)] == []
    assert not allows([node], PermissionCheck("ecr:GetAuthorizationToken", "*"))

    cluster.run(Running(pod="orders", image=f"{ACCOUNT}.dkr.ecr.{REGION}.amazonaws.com/orders:1"))
    assert allows([printed(tmp_path)["joinery-node", NODE]], PermissionCheck("ecr:GetAuthorizationToken", "*"))


def test_kms_keys_and_cross_account_queue_are_filled_into_policies(cluster: Cluster, tmp_path: Path) -> None:
    session: Any = cluster.world.session
    key = session.client("kms").create_key()["KeyMetadata"]["Arn"]
    session.client("kms").create_alias(AliasName="alias/token", TargetKeyId=key)
    queue = f"https://sqs.{REGION}.amazonaws.com/210987654321/notices"
    settings(tmp_path, kmsKeyId="alias/token", ssmPrefix="/ops/k8s", interruptionQueue=queue)
    disk = {"deviceName": "/dev/sda1", "ebs": {"volumeSize": "20Gi", "encrypted": True, "kmsKeyID": KEY}}
    cluster.change_class({"blockDeviceMappings": [disk]})

    daemon, node = printed(tmp_path).values()

    token = {"kms:ViaService": f"ssm.{REGION}.amazonaws.com"}
    token["kms:EncryptionContext:PARAMETER_ARN"] = parameter("/ops/k8s/bootstrap-token")
    assert [allows([one], PermissionCheck("kms:Encrypt", key, token)) for one in (daemon, node)] == [True, False]
    assert allows([node], PermissionCheck("kms:Decrypt", key, token))
    assert allows([daemon], PermissionCheck("kms:Decrypt", KEY, {"kms:ViaService": f"ec2.{REGION}.amazonaws.com"}))
    assert allows([daemon], PermissionCheck("sqs:ReceiveMessage", f"arn:aws:sqs:{REGION}:210987654321:notices"))


def test_the_daemon_may_register_nodes_only_in_the_workers_target_groups(cluster: Cluster, tmp_path: Path) -> None:
    session: Any = cluster.world.session
    cluster.world.server.ask("/_delays", {"pending": 0})
    elbv2, wanted = session.client("elbv2"), {"Protocol": "TCP", "Port": 30080, "VpcId": cluster.world.seed["vpc"]}
    web, other = (
        elbv2.create_target_group(Name=name, TargetType="instance", **wanted)["TargetGroups"][0]["TargetGroupArn"]
        for name in ("web", "other")
    )
    elbv2.register_targets(TargetGroupArn=web, Targets=[{"Id": cluster.instances["worker-1"]}])

    daemon = printed(tmp_path)["control", DAEMON]

    for action in ("elasticloadbalancing:RegisterTargets", "elasticloadbalancing:DeregisterTargets"):
        assert [allows([daemon], PermissionCheck(action, group)) for group in (web, other)] == [True, False]
    assert allows([daemon], PermissionCheck("elasticloadbalancing:DescribeTargetHealth", "*"))


def test_instances_without_profile_get_roles_and_second_run_only_updates_policies(world: World, tmp_path: Path) -> None:
    with made({"machines": {"profile": False}}, world, tmp_path) as cluster:
        script = grant(cluster, tmp_path).stdout
        for _ in range(6):
            again = run_aws_calls(script, world.session.client)

        profile = manifests(import_node(tmp_path), "EC2NodeClass")["workers"]["spec"]["instanceProfile"]
        iam = world.session.client("iam")
        [role] = iam.get_instance_profile(InstanceProfileName=profile)["InstanceProfile"]["Roles"]
        daemon = printed(tmp_path)["joinery-team-control-plane", DAEMON]
        assert allows(
            [daemon], PermissionCheck("iam:PassRole", role["Arn"], {"iam:PassedToService": "ec2.amazonaws.com"})
        )
        assert [one.instance_profile for one in cluster.site().workers] == ["joinery-team-control-plane", "", ""]
        writes = {call[1] for call in again if not call[1].startswith(("get-", "list-", "describe-"))}
        assert writes == {"delete-policy-version", "create-policy-version", "attach-role-policy"}


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("words", [(), ("--iam", "shell"), ("--iam", "terraform")])
def test_import_command_makes_only_read_calls_to_aws(world: World, tmp_path: Path, words: tuple[str, ...]) -> None:
    world.server.ask("/_calls", method="DELETE")
    assert import_node(tmp_path, *words).exit_code == 0
    actions = {call["action"] for call in world.server.ask("/_calls", method="GET")}
    assert "DescribeInstances" in actions
    assert [action for action in actions if not action.startswith(("Describe", "Get", "List", "Simulate"))] == []


def test_a_policy_that_is_too_large_for_iam_is_split() -> None:
    statements = [{"Effect": "Allow", "Action": "ec2:RunInstances", "Resource": f"{n}" * 1000} for n in range(9)]
    role = RolePolicies(
        "control", f"arn:aws:iam::{ACCOUNT}:role/team/control", "", policies={DAEMON: {"Statement": statements}}
    )
    first, second = managed_policies(role)
    assert first.document["Statement"] + second.document["Statement"] == statements
    assert second.arn == f"arn:aws:iam::{ACCOUNT}:policy/{first.name}-2"
