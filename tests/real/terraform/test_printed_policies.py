"""What `joinery import node --iam terraform` prints gives the roles the same policies as the commands would."""

import json
from pathlib import Path

import pytest

from tests.migration.commands_helpers import attached_policies
from tests.migration.fixed_helpers import import_node
from tests.preflight.node_prerequisites.making import made
from tests.real.terraform.tool import Terraform
from tests.sim.aws.server import REGION, World

pytestmark = pytest.mark.timeout(600)


def test_terraform_applies_it_as_it_is(world: World, tmp_path: Path) -> None:
    terraform = Terraform(tmp_path)
    (own := terraform.tree / "own").mkdir()
    with made({"machines": {"profile": False}}, world, tmp_path):
        (own / "joinery.tf").write_text(import_node(tmp_path, "--iam", "terraform").stdout)
        commands = attached_policies(import_node(tmp_path, "--iam", "shell").stdout)
    (own / "provider.tf").write_text(f'provider "aws" {{\n  region = "{REGION}"\n}}\n')
    assert terraform.run("own", "fmt", "-check", "-diff").stdout == ""
    terraform.ready("own")

    done = terraform.run("own", "apply", "-auto-approve", "-no-color", endpoint=world.server.endpoint)

    assert done.returncode == 0, done.stderr
    assert len(commands) == 3, "the control plane's, the new one of nodes, and that of the stored class"
    iam = world.session.client("iam")
    for (role, name), document in commands.items():
        attached = iam.list_attached_role_policies(RoleName=role)["AttachedPolicies"]
        [arn] = [one["PolicyArn"] for one in attached if one["PolicyName"] == name]
        stored = iam.get_policy_version(PolicyArn=arn, VersionId="v1")["PolicyVersion"]["Document"]
        assert stored == json.loads(document)
    assert 'set iam_instance_profile = "joinery-team-control-plane"' in (own / "joinery.tf").read_text()
