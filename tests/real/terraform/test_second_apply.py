"""What later changes plan for a cluster that exists in the simulated AWS."""

import base64
import gzip
import json
import re

import pytest

from agent.sim.aws.subprocess_client import REGION, EmbeddedEc2
from tests.real.terraform.tool import Terraform

EXAMPLE = "examples/production"
pytestmark = pytest.mark.timeout(1200)


def zones(letters):
    return "-var=zones=" + json.dumps([REGION + letter for letter in letters])


@pytest.fixture(scope="module")
def terraform(tmp_path_factory):
    return Terraform(tmp_path_factory.mktemp("applied"))


@pytest.fixture(scope="module")
def run(terraform):
    """Apply the example in the zones a and c, and return the command line for it."""
    (terraform.tree / EXAMPLE / "three.auto.tfvars").write_text("control_plane_machines = 3\n")
    terraform.ready(EXAMPLE)
    with EmbeddedEc2() as ec2:
        ec2.seed()

        def command(verb, *words):
            return terraform.run(EXAMPLE, verb, "-no-color", *words, endpoint=ec2.endpoint)

        done = command("apply", "-auto-approve", "-parallelism=30")
        assert done.returncode == 0, done.stderr
        yield command


def planned(run, action, *words):
    """Return the new values of the resources for which the plan has this action, by their addresses."""
    done = run("plan", "-refresh=false", "-out=plan", *words)
    assert done.returncode == 0, done.stderr
    changes = json.loads(run("show", "-json", "plan").stdout)["resource_changes"]
    return {c["address"]: c["change"]["after"] for c in changes if action in c["change"]["actions"]}


def test_a_third_zone_replaces_nothing(run):
    assert list(planned(run, "delete", zones("acb"))) == []


@pytest.mark.parametrize(
    ("letters", "sentence"),
    [("abc", "add new zones at the end"), ("a", "is no longer listed"), ("ab", "is no longer listed")],
    ids=["inserted", "removed", "exchanged"],
)
def test_zone_change_that_would_remove_a_subnet_with_instances_is_rejected(run, letters, sentence):
    done = run("plan", "-refresh=false", zones(letters))

    assert done.returncode == 1
    assert sentence in " ".join(done.stderr.split())


def test_replaced_control_plane_instance_gets_the_current_version_and_zones(run):
    machine = "module.cluster.module.control_plane.aws_instance.this[2]"

    replaced = planned(run, "delete", f"-replace={machine}", "-var=kubernetes_version=1.37.1", zones("acb"))

    assert [address for address in replaced if "aws_instance" in address] == [machine]
    assert replaced[machine]["availability_zone"] == f"{REGION}b"
    assert b'"release":"1.37.1"' in gzip.decompress(base64.b64decode(replaced[machine]["user_data_base64"]))


def test_plan_for_a_lower_price_cap_warns_that_the_daemon_needs_joinery_install(run, terraform):
    main = terraform.tree / EXAMPLE / "main.tf"
    written = main.read_text()
    before = run("plan", "-refresh=false").stdout

    main.write_text(written.replace("maxPricePerHour = 5", "maxPricePerHour = 1"))
    try:
        said = run("plan", "-refresh=false").stdout
    finally:
        main.write_text(written)

    assert "DOES NOT REACH A RUNNING DAEMON" in said
    assert "joinery install ubuntu@CONTROL-PLANE" in said
    old, new = (set(re.findall(r"^  # (\S+) (?:will|must) be", plan, re.MULTILINE)) for plan in (before, said))
    assert new - old == {"module.cluster.module.control_plane.terraform_data.settings_of_future_machines"}
