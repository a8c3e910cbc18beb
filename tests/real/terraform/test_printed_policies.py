"""What `joinery import node --iam terraform` prints gives the roles the same policies as the commands would."""

import json
import re
from pathlib import Path

import pytest

from tests.migration.commands_helpers import attached_policies
from tests.migration.fixed_helpers import import_node
from tests.preflight.node_prerequisites.making import made
from tests.real.terraform.tool import Terraform
from tests.sim.aws.server import REGION, World

pytestmark = pytest.mark.timeout(600)


def test_terraform_applies_the_printed_policies_unchanged(world: World, tmp_path: Path) -> None:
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


def as_before(resources: str) -> str:
    """Return the policies with the names and addresses that 0.11.0 gave them."""
    return re.sub(r"-team-([\w-]+)-[0-9a-f]{8}\b", r"-\1", resources).replace("    create_before_destroy = true\n", "")


def test_an_upgrade_attaches_before_it_detaches_and_a_second_cluster_fits_beside(world: World, tmp_path: Path) -> None:
    terraform = Terraform(tmp_path)
    (own := terraform.tree / "own").mkdir()
    (own / "provider.tf").write_text(f'provider "aws" {{\n  region = "{REGION}"\n}}\n')

    def printed(cluster: str) -> str:
        return import_node(tmp_path, "--iam", "terraform", "--cluster", cluster).stdout

    def apply() -> str:
        done = terraform.run("own", "apply", "-auto-approve", "-no-color", endpoint=world.server.endpoint)
        assert done.returncode == 0, done.stderr
        return done.stdout

    with made({}, world, tmp_path):
        (own / "team.tf").write_text(as_before(printed("team")))
        terraform.ready("own")
        apply()
        (own / "team.tf").write_text(printed("team"))
        (own / "staging.tf").write_text(printed("staging"))
    assert terraform.run("own", "fmt", "-check", "-diff").stdout == ""

    steps = re.findall(r"attachment\.joinery-daemon-team\S*?(?: \(.*\))?: (Creation complete|Destroying)", apply())

    assert steps == ["Creation complete", "Destroying"]
    attached = world.session.client("iam").list_attached_role_policies(RoleName="control")["AttachedPolicies"]
    assert sorted(one["PolicyName"].split("-")[2] for one in attached) == ["staging", "team"]
