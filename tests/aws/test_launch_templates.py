"""One launch template is created per content and then reused, and templates of other owners are never used."""

import base64
import gzip
import re
from datetime import UTC, datetime, timedelta

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.aws import errors
from agent.aws.launch_templates import (
    LaunchTemplates,
    TemplateContent,
    launch_template_data,
    template_content,
    template_name,
)
from agent.aws.nodeclass_resolution import ResolvedClass
from agent.model import names
from agent.model.ec2 import Image
from agent.model.names import ClassName
from tests.sim.aws.server import CLUSTER, CLUSTER_UID, UBUNTU, World, class_spec


def test_template_with_same_content_is_created_once_and_reused_by_another_process(world: World) -> None:
    first = world.template()
    assert LaunchTemplates(world.session, CLUSTER, CLUSTER_UID).ensure(content(world)) == first
    assert len(world.server.calls("CreateLaunchTemplate")) == 1
    assert world.template("#!/bin/sh\nother\n") != first


def test_user_data_that_is_too_long_for_ec2_is_sent_as_gzip(world: World) -> None:
    script = "#!/bin/sh\n" + "echo a line of a long script\n" * 600
    template_id, version = world.template(script)

    ec2 = world.session.client("ec2")
    [made] = ec2.describe_launch_template_versions(LaunchTemplateId=template_id, Versions=[version])[
        "LaunchTemplateVersions"
    ]
    assert gzip.decompress(base64.b64decode(made["LaunchTemplateData"]["UserData"])).decode() == script


def content(world: World, user_data: str = "#!/bin/sh\ntrue\n", **spec: object) -> TemplateContent:
    return template_content(class_spec(**spec), world.resolved(), ClassName("default"), user_data)


def test_template_has_ownership_tags_and_expected_launch_data(world: World) -> None:
    template_id, version = world.template()
    ec2 = world.session.client("ec2")
    listed = ec2.describe_launch_templates(LaunchTemplateIds=[template_id])["LaunchTemplates"][0]
    tags = {t["Key"]: t["Value"] for t in listed["Tags"]}
    assert tags == {
        names.TAG_CLUSTER: CLUSTER,
        names.TAG_CLUSTER_UID: CLUSTER_UID,
        names.TAG_MANAGED: "true",
        names.TAG_CLASS: "default",
        names.TAG_TEMPLATE_HASH: content(world).hash,
    }
    data = ec2.describe_launch_template_versions(LaunchTemplateId=template_id, Versions=[version])[
        "LaunchTemplateVersions"
    ][0]["LaunchTemplateData"]
    assert data["ImageId"] == UBUNTU
    assert base64.b64decode(data["UserData"]) == b"#!/bin/sh\ntrue\n"
    assert data["InstanceInitiatedShutdownBehavior"] == "terminate"
    assert data["IamInstanceProfile"]["Name"] == "karpenter-node-profile"
    assert data["SecurityGroupIds"] == [world.group]


def test_the_template_has_the_tags_of_its_class(world: World) -> None:
    template_id, _ = world.templates.ensure(content(world, tags={"Team": "search"}))
    [listed] = world.session.client("ec2").describe_launch_templates(LaunchTemplateIds=[template_id])["LaunchTemplates"]
    assert {"Key": "Team", "Value": "search"} in listed["Tags"]


@pytest.mark.parametrize(("size", "gib"), [("40Gi", 40), ("40G", 38), ("1Ti", 1024), ("1T", 932), ("1G", 1)])
def test_disks_are_rounded_up_to_whole_gib(world: World, size: str, gib: int) -> None:
    disk = {"deviceName": "/dev/sdb", "ebs": {"volumeSize": size}}
    data = launch_template_data(content(world, blockDeviceMappings=[disk]))
    assert data["BlockDeviceMappings"][0]["Ebs"] == {"VolumeSize": gib, "Encrypted": True, "DeleteOnTermination": True}


def test_deleted_template_is_recreated(world: World) -> None:
    template_id, _ = world.template()
    world.session.client("ec2").delete_launch_template(LaunchTemplateId=template_id)
    assert world.template()[0] != template_id


def test_concurrent_creation_results_in_one_template(world: World) -> None:
    template = world.template()
    world.server.fault("DescribeLaunchTemplates", code="InvalidLaunchTemplateName.NotFoundException", times=1)
    assert world.template() == template


def test_new_template_that_is_not_yet_visible_raises_retryable_error(world: World) -> None:
    world.template()
    world.server.fault("DescribeLaunchTemplates", code="InvalidLaunchTemplateName.NotFoundException", times=2)
    with pytest.raises(errors.Retryable, match="not visible yet"):
        world.template()


def test_lost_create_response_leaves_exactly_one_template(world: World) -> None:
    world.server.fault("CreateLaunchTemplate", moment="after")
    made = world.template()
    listed = world.templates.listed()
    assert [t.id for t in listed] == [made[0]]


def test_foreign_template_with_same_name_is_not_adopted(world: World) -> None:
    ours = content(world)
    name = f"joinery/{CLUSTER}/{CLUSTER_UID[:8]}/{ours.hash}"
    world.session.client("ec2").create_launch_template(LaunchTemplateName=name, LaunchTemplateData={"ImageId": UBUNTU})
    with pytest.raises(errors.AlreadyExists, match="not tagged as Joinery's"):
        world.templates.ensure(ours)


def test_only_this_clusters_templates_are_listed_page_by_page(world: World) -> None:
    mine = {world.template(f"#!/bin/sh\n{n}\n")[0] for n in range(5)}
    LaunchTemplates(world.session, CLUSTER, "another-uid").ensure(content(world))
    world.server.ask("/_pages", {"limit": 2})
    listed = world.templates.listed()
    assert {t.id for t in listed} == mine
    assert all(t.created_at > datetime.now(UTC) - timedelta(minutes=5) and t.hash for t in listed)


def test_deleting_missing_template_succeeds(world: World) -> None:
    template_id, _ = world.template()
    world.templates.delete(template_id)
    world.templates.delete(template_id)
    assert world.templates.listed() == ()


def test_a_denied_creation_names_the_action(world: World) -> None:
    world.server.fault("CreateLaunchTemplate", code="UnauthorizedOperation", status=403, message="You may not.")
    with pytest.raises(errors.Denied, match="ec2:CreateLaunchTemplate: access denied"):
        world.template()


def test_any_content_change_changes_hash(world: World) -> None:
    base = content(world)
    others = [
        content(world, "#!/bin/sh\nother\n"),
        content(world, tags={"Team": "search"}),
        content(world, detailedMonitoring=True),
        content(world, associatePublicIPAddress=False),
        content(world, metadataOptions={"httpPutResponseHopLimit": 2}),
        msgspec.structs.replace(base, security_groups=("sg-1",)),
        msgspec.structs.replace(base, instance_profile="other"),
        msgspec.structs.replace(base, image_id="ami-1"),
    ]
    assert len({c.hash for c in [base, *others]}) == len(others) + 1
    assert content(world, tags={"a": "1", "b": "2"}).hash == content(world, tags={"b": "2", "a": "1"}).hash


@given(cluster=st.text(min_size=1, max_size=300), uid=st.text(max_size=40), digest=st.just("0" * 32))
def test_the_name_is_within_ec2s_rules_for_any_cluster(cluster: str, uid: str, digest: str) -> None:
    name = template_name(cluster, uid, digest)
    assert re.fullmatch(r"[a-zA-Z0-9().\-/_]{3,128}", name)
    assert name.endswith(digest)


def test_template_hash_is_stable_for_nodeclass_without_new_fields() -> None:
    resolved = ResolvedClass(images=(Image(id="ami-1"),), security_groups=("sg-1",), instance_profile="nodes")
    content = template_content(class_spec(), resolved, ClassName("x"), "#!/bin/sh")
    assert content.hash == "3b6cd9d2e333cdf40a43176c39bdd39b"
