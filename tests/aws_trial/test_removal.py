"""Removal without Terraform's state or a cluster. `make test-first-day` has the removal with both."""

from datetime import UTC, datetime

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from agent.aws.baked_images import BakedImages
from agent.aws_trial.__main__ import main
from agent.aws_trial.errors import TrialError
from agent.aws_trial.progress_report import TrialReport
from agent.aws_trial.removal import TrialTeardown
from agent.aws_trial.state_file import TrialState, load_trial, save_trial
from agent.aws_trial.terraform import Terraform
from agent.model import names
from agent.sim.aws.interruption_notices import ACCOUNT
from agent.sim.aws.subprocess_client import AdminClient
from tests.sim.aws.server import CLUSTER, REGION, ZONE_A

TRIAL = TrialState(
    "trial-0123456789ab", ACCOUNT, REGION, ZONE_A, "t3.medium", "1.35.3", "", datetime(2027, 1, 1, tzinfo=UTC)
)
OF_THE_TRIAL = {names.TAG_CLUSTER: TRIAL.name}


def remove(world, folder, trial=TRIAL):
    report = TrialReport(folder)
    return TrialTeardown(world.session, trial, Terraform(folder, report), report).run(pauses_seconds=())


def tagged(kind):
    return [{"ResourceType": kind, "Tags": [{"Key": names.TAG_CLUSTER, "Value": TRIAL.name}]}]


def alive(world):
    return {one.id for one in AdminClient(world.server.endpoint).listed() if one.alive}


def test_trial_resources_missing_from_state_are_removed_and_other_clusters_keep_theirs(world, tmp_path):
    ec2 = world.session.client("ec2")
    other = world.launch("other")
    world.launch(**OF_THE_TRIAL)
    others_address = ec2.allocate_address()["AllocationId"]
    ec2.allocate_address(TagSpecifications=tagged("elastic-ip"))
    subnet = world.seed["subnets"][ZONE_A]
    for tags in ([], tagged("natgateway")):
        ec2.create_nat_gateway(SubnetId=subnet, ConnectivityType="private", TagSpecifications=tags)
    [vpc] = (one["VpcId"] for one in ec2.describe_subnets(SubnetIds=[subnet])["Subnets"])
    for tags in ([], tagged("vpc-endpoint")):
        ec2.create_vpc_endpoint(
            VpcId=vpc, VpcEndpointType="Gateway", ServiceName=f"com.amazonaws.{REGION}.s3", TagSpecifications=tags
        )

    remove(world, tmp_path)

    assert alive(world) == {other}
    assert [one["AllocationId"] for one in ec2.describe_addresses()["Addresses"]] == [others_address]
    assert [one["State"] for one in ec2.describe_nat_gateways()["NatGateways"]] == ["available", "deleted"]
    assert [one["State"] for one in ec2.describe_vpc_endpoints()["VpcEndpoints"]] == ["available", "deleted"]


def bake(world, cluster):
    """Make an image as the daemon does, and return its ID and that of its snapshot."""
    AdminClient(world.server.endpoint).delays(pending=0)
    baked = BakedImages(world.session, cluster, "uid")
    builder = world.launch(cluster, **{names.TAG_CLUSTER: cluster, names.TAG_BAKE: "a-b-c"})
    image = baked.create(builder, "a-b-c", "ami-plain", "v1.36.3", {})
    return {image, *(snapshot.id for snapshot in baked.snapshots())}


def images_and_snapshots(world):
    ec2, tags = world.session.client("ec2"), [{"Name": "tag-key", "Values": [names.TAG_BAKE]}]
    images = {one["ImageId"] for one in ec2.describe_images(Owners=["self"], Filters=tags)["Images"]}
    return images | {one["SnapshotId"] for one in ec2.describe_snapshots(OwnerIds=["self"], Filters=tags)["Snapshots"]}


def test_a_builder_its_image_and_the_snapshot_are_removed_and_other_clusters_keep_theirs(world, tmp_path):
    others, running = bake(world, CLUSTER), alive(world)
    assert len(bake(world, TRIAL.name)) == 2

    remove(world, tmp_path)

    assert (images_and_snapshots(world), alive(world)) == (others, running)


@pytest.mark.parametrize("answer", ["y", "n"])
def test_an_abandoned_clusters_baked_images_are_deleted_if_the_user_confirms(world, answer):
    own, others = bake(world, CLUSTER), bake(world, "other")

    CliRunner().invoke(main, ["terminate", REGION, CLUSTER], input=f"y\n{answer}\n", catch_exceptions=False)

    assert images_and_snapshots(world) == (others if answer == "y" else own | others)


def with_kept_disk(world, **tags):
    """Launch an instance whose disk outlives it, and return that disk's ID."""
    machine = world.ec2.get_instance(world.launch(**tags))
    world.ec2.set_delete_on_termination(machine.id, machine.delete_on_termination_volumes, is_deleted=False)
    return machine.delete_on_termination_volumes[0]


def test_a_disk_that_outlives_a_node_of_the_trial_is_removed(world, tmp_path):
    volume = with_kept_disk(world, **OF_THE_TRIAL)

    remove(world, tmp_path)

    assert volume not in str(world.session.client("ec2").describe_volumes()["Volumes"])


def test_disk_of_abandoned_node_is_reported_and_not_deleted(world):
    volume = with_kept_disk(world)

    done = CliRunner().invoke(main, ["terminate", REGION, CLUSTER], input="y\n")

    assert f"aws ec2 delete-volume --region {REGION} --volume-id {volume}" in done.output
    assert [disk.id for disk in world.ec2.left_disks()] == [volume]


@pytest.mark.parametrize(
    ("action", "sentence"),
    [
        ("ReleaseAddress", "cost money: address eipalloc-"),
        ("DescribeAddresses", r"every address \(the AWS request to list them failed"),
    ],
)
def test_resources_that_cannot_be_deleted_or_listed_are_reported(world, tmp_path, action, sentence):
    world.session.client("ec2").allocate_address(TagSpecifications=tagged("elastic-ip"))
    world.server.fault(action, code="UnauthorizedOperation", times=-1)

    with pytest.raises(TrialError, match=sentence):
        remove(world, tmp_path)


def test_removal_fails_in_account_other_than_the_trials(world, tmp_path):
    with pytest.raises(TrialError, match="a different account"):
        remove(world, tmp_path, replace(TRIAL, account="111122223333"))


def test_trial_state_that_names_non_trial_cluster_is_rejected(tmp_path):
    save_trial(tmp_path, replace(TRIAL, name="production"))

    with pytest.raises(TrialError, match="not the directory of a trial"):
        load_trial(tmp_path)


def test_abandoned_nodes_are_terminated_only_for_the_cluster_that_the_user_confirms(world):
    world.launch("a", **{names.TAG_CLUSTER_UID: "a"})
    namesake = world.launch("b", **{names.TAG_CLUSTER_UID: "b"})
    fixed = world.launch("c", **{names.TAG_CLUSTER_UID: "a", names.TAG_ROLE: "base"})

    done = CliRunner().invoke(main, ["terminate", REGION, CLUSTER], input="y\nn\n")

    assert alive(world) == {namesake, fixed}
    assert f"still cost money: {namesake}\n" in done.output


@pytest.mark.parametrize(("cluster", "sentence"), [(CLUSTER, "still has a control plane"), ("*", "has no instance")])
def test_terminate_spares_nodes_of_running_cluster_and_does_not_expand_wildcard(world, cluster, sentence):
    both = {world.launch("a"), world.launch("b", **{names.TAG_ROLE: "control-plane"})}

    done = CliRunner().invoke(main, ["terminate", REGION, cluster], input="y\n")

    assert alive(world) == both
    assert sentence in done.output
