"""A new cluster gets today's defaults, and one that the modules of 0.5.0 made keeps its machines and its values."""

import json
import shutil
import subprocess

import pytest
import yaml

from tests.real.terraform.tool import TREE, Terraform, outputs

EXAMPLE = "examples/minimal"
RELEASE_0_5_0 = "e40714c7"
pytestmark = pytest.mark.timeout(1200)


@pytest.mark.parametrize(
    ("given", "expected"),
    [({}, (True, "Never")), ({"settings": {"handOver": False}, "pool": {"expire_after": "48h"}}, (False, "48h"))],
)
def test_a_new_cluster_hands_pods_over_and_lets_no_node_expire_unless_told_otherwise(tmp_path, given, expected):
    terraform = Terraform(tmp_path)
    (terraform.tree / EXAMPLE / "override.tf.json").write_text(json.dumps({"module": {"cluster": {"joinery": given}}}))

    told = outputs(terraform.tested(EXAMPLE))

    _, pool = yaml.safe_load_all(told["manifests_yaml"])
    assert (yaml.safe_load(told["agent_yaml"])["handOver"], pool["spec"]["template"]["spec"]["expireAfter"]) == expected


def test_todays_modules_change_no_resource_and_no_output_of_an_existing_cluster(tmp_path, world):
    terraform = Terraform(tmp_path)

    def run(*words):
        done = terraform.run(EXAMPLE, *words, endpoint=world.server.endpoint)
        assert done.returncode == 0, done.stdout + done.stderr

    wheel = "-var=wheel=https://example.com/joinery_agent-0.5.0-py3-none-any.whl"
    today = terraform.tree.rename(tmp_path / "today")
    released = subprocess.check_output(["git", "archive", RELEASE_0_5_0, "terraform"], cwd=TREE.parent)
    subprocess.run(["tar", "-x"], input=released, cwd=tmp_path, check=True)
    terraform.ready(EXAMPLE)
    run("apply", "-no-color", "-auto-approve", wheel)
    shutil.copytree(today, terraform.tree, dirs_exist_ok=True)
    terraform.ready(EXAMPLE)

    run("plan", "-no-color", "-refresh=false", "-detailed-exitcode", wheel)
