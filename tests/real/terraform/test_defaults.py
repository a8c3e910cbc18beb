"""A new cluster gets the current defaults, and one created by earlier modules retains its instances and values."""

import json
import shutil
import subprocess

import pytest
import yaml

from agent.model import names
from tests.real.terraform.tool import TREE, Terraform, outputs, resources
from tests.sim.aws.server import ZONE_A

EXAMPLE = "examples/minimal"
RELEASES = {
    "0.5.0": "e40714c7",
    "0.6.0": "7e2b4eed",
    "0.7.0": "415dc35d",
    "0.8.0": "9b29a002",
    "0.9.0": "6936cabb",
    "0.10.0": "dd1932d6",
    "0.11.0": "061676ee",
    "0.12.0": "b58ee012",
    "0.13.0": "9a71c851",
}
COMPUTED_TAG = {"tags": {"Applied": "${timestamp()}"}}
COMPUTED_NAME = {"cluster": "team-${terraform_data.suffix.output}"}
WHEEL = "-var=wheel=https://example.com/joinery_agent-0.5.0-py3-none-any.whl"
pytestmark = pytest.mark.timeout(1200)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, (True, True, "Never", "10m")),
        (
            {
                "settings": {"handOver": False, "bakeImages": False},
                "pool": {"expire_after": "48h", "empty_after": "1m"},
            },
            (False, False, "48h", "1m"),
        ),
    ],
)
def test_a_new_cluster_gets_todays_defaults_unless_others_are_given(tmp_path, given, expected):
    terraform = Terraform(tmp_path)
    (terraform.tree / EXAMPLE / "override.tf.json").write_text(json.dumps({"module": {"cluster": {"joinery": given}}}))

    tested = terraform.tested(EXAMPLE)

    told = outputs(tested)
    [endpoint] = resources(tested, "aws_vpc_endpoint")
    private = [one for one in resources(tested, "aws_route_table") if one["name"] == "private"]
    assert set(endpoint["values"]["route_table_ids"]) == {one["values"]["id"] for one in private}
    _, pool = yaml.safe_load_all(told["manifests_yaml"])
    assert "t3." not in told["manifests_yaml"]
    times = pool["spec"]["template"]["spec"]["expireAfter"], pool["spec"]["disruption"]["consolidateAfter"]
    settings = yaml.safe_load(told["agent_yaml"])
    assert (settings["handOver"], settings["bakeImages"], *times) == expected


def run(terraform, world, *words):
    done = terraform.run(EXAMPLE, *words, endpoint=world.server.endpoint)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def planned(terraform, world, **arguments):
    """Return the plan of the example, whose cluster module gets the arguments."""
    (terraform.tree / EXAMPLE / "override.tf.json").write_text(json.dumps({"module": {"cluster": arguments}}))
    run(terraform, world, "plan", "-no-color", "-refresh=false", "-out=plan", WHEEL)
    return json.loads(run(terraform, world, "show", "-json", "plan"))


def changes_in_aws(plan, *, adds_note=True):
    """Return the changes of a plan after an upgrade. One from before 0.13.0 adds the note on settings to the state."""
    changes = [one for one in plan["resource_changes"] if one["change"]["actions"] != ["no-op"]]
    if not adds_note:
        return changes
    [note] = (one for one in changes if one["address"].endswith("terraform_data.settings_of_future_machines"))
    assert note["change"]["actions"] == ["create"]
    return [one for one in changes if one is not note]


def endpoint_actions(plan):
    return [one["change"]["actions"] for one in plan["resource_changes"] if one["type"] == "aws_vpc_endpoint"]


@pytest.mark.parametrize("computed", [COMPUTED_NAME, COMPUTED_TAG], ids=["name", "tag"])
def test_a_new_cluster_with_a_computed_name_or_tag_is_planned_with_todays_defaults(tmp_path, world, computed):
    terraform = Terraform(tmp_path)
    (terraform.tree / EXAMPLE / "suffix.tf").write_text('resource "terraform_data" "suffix" { input = "a1b2" }')
    terraform.ready(EXAMPLE)

    assert endpoint_actions(planned(terraform, world, **computed)) == [["create"]]


def upgrade_from(release, terraform, world):
    """Apply the example with a release's modules, and then put today's in their place."""
    folder, override = terraform.tree.parent, f"{EXAMPLE}/override.tf.json"
    today = terraform.tree.rename(folder / "today")
    released = subprocess.check_output(["git", "archive", RELEASES[release], "terraform"], cwd=TREE.parent)
    subprocess.run(["tar", "-x"], input=released, cwd=folder, check=True)
    if (today / override).exists():
        shutil.copy(today / override, terraform.tree / override)
    terraform.ready(EXAMPLE)
    run(terraform, world, "apply", "-no-color", "-auto-approve", WHEEL)
    shutil.copytree(today, terraform.tree, dirs_exist_ok=True)
    terraform.ready(EXAMPLE)


@pytest.mark.parametrize("release", RELEASES)
def test_current_modules_change_only_the_daemons_permissions_in_an_existing_cluster(tmp_path, world, release):
    terraform = Terraform(tmp_path)
    upgrade_from(release, terraform, world)
    version = tuple(map(int, release.split(".")))

    plan, tagged = planned(terraform, world), planned(terraform, world, **COMPUTED_TAG)

    # A computed tag neither adds the endpoint nor takes it away.
    assert endpoint_actions(tagged) == ([["update"]] if version >= (0, 9, 0) else [])
    assert {tuple(change["actions"]) for change in plan["output_changes"].values()} == {("no-op",)}
    changes = changes_in_aws(plan, adds_note=version < (0, 13, 0))
    if version >= (0, 11, 0):
        assert changes == []
        return
    [changed] = changes
    assert changed["address"].endswith('aws_iam_role_policy.this["control-plane/agent"]')
    assert changed["change"]["actions"] == ["update"]
    before, after = (json.loads(changed["change"][when]["policy"])["Statement"] for when in ("before", "after"))
    added = {"ec2:DescribeVolumes"} | ({"ec2:DescribeKeyPairs"} if version < (0, 8, 0) else set())
    assert set(after[0]["Action"]) == {*before[0]["Action"], *added}
    assert [one for one in after[1:] if one["Sid"] != "ChangeOwn"] == [
        one for one in before[1:] if one["Sid"] != "RoutePods"
    ]


def test_cluster_with_a_webhook_is_advised_to_remove_it_and_retains_its_instances(tmp_path, world):
    terraform = Terraform(tmp_path)
    hooked = {"joinery": {"wheel": "${var.wheel}", "settings": {"webhookUrl": "https://chat.example.com/s3cret"}}}
    (terraform.tree / EXAMPLE / "override.tf.json").write_text(json.dumps({"module": {"cluster": hooked}}))
    upgrade_from("0.10.0", terraform, world)

    refused = terraform.run(EXAMPLE, "plan", "-no-color", "-refresh=false", WHEEL, endpoint=world.server.endpoint)

    assert (refused.returncode, "are secrets" in refused.stderr, "s3cret" in refused.stderr) == (1, True, False)
    assert {one["type"] for one in changes_in_aws(planned(terraform, world))} == {"aws_iam_role_policy"}


def test_terraform_plan_names_a_retained_disk(tmp_path, world):
    terraform, ec2 = Terraform(tmp_path), world.session.client("ec2")
    terraform.ready(EXAMPLE)
    tags = [{"Key": names.TAG_CLUSTER, "Value": "minimal"}, {"Key": names.TAG_MANAGED, "Value": "true"}]
    tagged = [{"ResourceType": "volume", "Tags": tags}]
    volume = ec2.create_volume(AvailabilityZone=ZONE_A, Size=20, TagSpecifications=tagged)["VolumeId"]

    assert volume in run(terraform, world, "plan", "-no-color", WHEEL)
