"""Clusters that share roles keep their own policies, and no upgrade leaves a cluster without permissions."""

from pathlib import Path
from typing import Any

import pytest

from agent.migration.iam_policies import DAEMON, RolePolicies, managed_policies
from agent.sim.aws.iam_policy_evaluation import PermissionCheck, allows
from tests.aws.iam.policies_helpers import ACCOUNT
from tests.migration.commands_helpers import attached_policies, run_aws_calls
from tests.migration.fixed_helpers import import_node
from tests.preflight.node_prerequisites.making import made
from tests.sim.aws.server import REGION, World

ROLE = "control"


@pytest.fixture
def iam(world: World, tmp_path: Path) -> Any:
    with made({}, world, tmp_path):
        yield world.session.client("iam")


def script_of(cluster: str, folder: Path) -> str:
    done = import_node(folder, "--iam", "shell", "--cluster", cluster)
    assert done.exit_code == 0, done.stderr
    return done.stdout


def attached(iam: Any) -> dict[str, Any]:
    """Return the documents of the control plane's managed policies, by name."""
    found = {}
    for one in iam.list_attached_role_policies(RoleName=ROLE)["AttachedPolicies"]:
        version = iam.get_policy(PolicyArn=one["PolicyArn"])["Policy"]["DefaultVersionId"]
        stored = iam.get_policy_version(PolicyArn=one["PolicyArn"], VersionId=version)
        found[one["PolicyName"]] = stored["PolicyVersion"]["Document"]
    return found


def has_rights(iam: Any, cluster: str) -> bool:
    token = f"arn:aws:ssm:{REGION}:{ACCOUNT}:parameter/joinery/{cluster}/bootstrap-token"
    return allows(list(attached(iam).values()), PermissionCheck("ssm:PutParameter", token))


def grant_as_before(iam: Any, cluster: str, folder: Path) -> None:
    """Do what the iam.sh of 0.11.0 did for the daemon's role."""
    [document] = (text for (role, _), text in attached_policies(script_of(cluster, folder)).items() if role == ROLE)
    name = f"joinery-daemon-{ROLE}"
    arn = f"arn:aws:iam::{ACCOUNT}:policy/{name}"
    if name in attached(iam):
        iam.create_policy_version(PolicyArn=arn, PolicyDocument=document, SetAsDefault=True)
    else:
        iam.create_policy(PolicyName=name, PolicyDocument=document)
        iam.attach_role_policy(RoleName=ROLE, PolicyArn=arn)


def run_watched(script: str, world: World, cluster: str) -> None:
    """Run a script, and see before each of its calls, and at its end, that the cluster has its rights."""
    iam = world.session.client("iam")

    def client(service: str) -> Any:
        assert has_rights(iam, cluster)
        return world.session.client(service)

    run_aws_calls(script, client)
    assert has_rights(iam, cluster)


@pytest.mark.slow
def test_upgrade_detaches_old_policy_after_attaching_new_one(iam: Any, world: World, tmp_path: Path) -> None:
    grant_as_before(iam, "team", tmp_path)
    script = script_of("team", tmp_path)

    for _ in range(2):
        run_watched(script, world, "team")

    [name] = attached(iam)
    assert name.startswith(f"joinery-daemon-team-{ROLE}-")
    assert script_of("team", tmp_path) == script, "or the next installation would ask to run it again"


@pytest.mark.slow
@pytest.mark.parametrize("is_overwritten_later", [False, True])
def test_old_policy_of_another_cluster_is_not_detached(
    iam: Any, world: World, tmp_path: Path, *, is_overwritten_later: bool
) -> None:
    grant_as_before(iam, "staging" if is_overwritten_later else "live", tmp_path)
    script = script_of("staging", tmp_path)
    grant_as_before(iam, "live", tmp_path)

    run_watched(script, world, "live")

    assert has_rights(iam, "staging")


@pytest.mark.slow
def test_role_at_its_policy_limit_keeps_old_policy(iam: Any, world: World, tmp_path: Path) -> None:
    grant_as_before(iam, "team", tmp_path)
    script = script_of("team", tmp_path)
    world.server.fault("AttachRolePolicy", code="LimitExceeded", status=400, times=-1)

    with pytest.raises(AssertionError, match="attach-role-policy"):
        run_aws_calls(script, world.session.client)

    assert has_rights(iam, "team")


def test_policy_names_are_unique_per_cluster_and_fit_iam_length_limit() -> None:
    statements = [{"Resource": "x" * 6000}] * 10
    clusters = [("a" * 64, REGION), ("a" * 63 + "b", REGION), ("A" * 64, REGION), ("a" * 64, "eu-west-1")]
    roles = [
        RolePolicies("r" * 64, "", "", policies={DAEMON: {"Statement": statements}}, cluster=cluster, region=region)
        for cluster, region in clusters
    ]

    names = {policy.name.lower() for role in roles for policy in managed_policies(role)}

    assert len(names) == len(clusters) * len(statements)
    assert max(map(len, names)) <= 128
