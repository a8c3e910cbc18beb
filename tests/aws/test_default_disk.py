"""The disks of a class's nodes: encrypted and at least 20 GiB by default, and never smaller than the image's."""

import pytest
from msgspec.structs import replace

from agent.aws.ebs_and_ipv4_prices import estimate_ebs_and_ipv4_cost
from agent.aws.launch_templates import BlockDevice, instance_disks, template_content
from agent.aws.nodeclass_resolution import NodeClassResolver, ResolvedClass
from agent.cli.fixed_workers.cost_inputs import _class_extras
from agent.manifests.kinds.ec2nodeclass_disks import root_volume_bytes
from agent.manifests.kinds.ec2nodeclass_to_model import ParsedNodeClass, node_class
from agent.model.ec2 import Image, KubeletSettings
from agent.model.kubernetes import Meta
from agent.model.names import ClassName
from tests.sim.aws.server import World, class_spec

SDA, XVDA, XVDB = "/dev/sda1", "/dev/xvda", "/dev/xvdb"


def disks(images, **spec):
    resolved = ResolvedClass(images=tuple(Image("ami-1", root_device=device, root_gib=gib) for device, gib in images))
    return template_content(class_spec(**spec), resolved, ClassName("default"), "").disks


@pytest.mark.parametrize(
    ("images", "expected"),
    [
        ([(SDA, 8), (SDA, 10)], (BlockDevice(SDA, 20, encrypted=True),)),
        ([(XVDA, 8)], (BlockDevice(XVDA, 20, encrypted=True),)),
        ([(SDA, 8), (SDA, 30)], (BlockDevice(SDA, 30, encrypted=True),)),
        ([(SDA, 50)], (BlockDevice(SDA, 50, encrypted=True),)),
        ([(SDA, 8), (SDA, 0)], ()),
        ([(SDA, 8), (XVDA, 8)], ()),
    ],
)
def test_the_root_disk_is_enlarged_in_a_way_that_ec2_accepts_for_every_image(images, expected):
    assert disks(images) == expected


@pytest.mark.parametrize(("said", "expected"), [({}, True), ({"encrypted": True}, True), ({"encrypted": False}, False)])
def test_nodeclass_mapping_keeps_its_size_and_is_encrypted_unless_disabled(said, expected):
    mapping = {"deviceName": SDA, "ebs": {"volumeSize": "9Gi", **said}}
    assert disks([(SDA, 8)], blockDeviceMappings=[mapping]) == (BlockDevice(SDA, 9, encrypted=expected),)


def test_the_root_disk_is_encrypted_although_the_class_maps_only_another_one():
    mapped = disks([(SDA, 8)], blockDeviceMappings=[{"deviceName": XVDB, "ebs": {"volumeSize": "9Gi"}}])
    assert mapped == (BlockDevice(XVDB, 9, encrypted=True), BlockDevice(SDA, 8, encrypted=True))


def test_data_disks_common_to_all_images_are_encrypted_and_otherwise_unchanged():
    others = [((XVDB, "/dev/sdc"), (20, 5)), ((XVDB,), (18,))]
    images = [Image("ami-1", root_device=XVDA, root_gib=2, data_devices=one, data_gib=gib) for one, gib in others]
    spec, resolved = class_spec(amiFamily="Bottlerocket"), ResolvedClass(images=tuple(images))

    mapped = template_content(spec, resolved, ClassName("default"), "").disks

    assert mapped == (
        BlockDevice(XVDA, 2, encrypted=True),
        BlockDevice(XVDB, 20, encrypted=True, delete_on_termination=None),
    )


def test_a_mapping_that_only_names_the_root_device_gets_the_images_size():
    assert disks([(SDA, 8)], blockDeviceMappings=[{"deviceName": SDA}]) == (BlockDevice(SDA, 8, encrypted=True),)


def test_nodeclass_without_disk_mappings_launches_encrypted_disk(world: World):
    spec = class_spec()
    content = template_content(
        spec, NodeClassResolver(world.session).resolve(spec, (), ()), ClassName("default"), "#!/bin/sh"
    )
    request = replace(world.request(), template_id=world.templates.ensure(content)[0])

    launched = world.ec2.create_fleet(request, "token").instance

    attached = [{"Name": "attachment.instance-id", "Values": [launched.id]}]
    [volume] = world.session.client("ec2").describe_volumes(Filters=attached)["Volumes"]
    assert volume["Encrypted"]


@pytest.mark.parametrize("family", ["Ubuntu", "AL2023", "Flatcar"])
def test_the_disk_that_is_planned_is_the_one_that_is_launched(world: World, family):
    spec = class_spec(amiFamily=family)
    resolved = NodeClassResolver(world.session).resolve(spec, (), ())

    [disk] = template_content(spec, resolved, ClassName("default"), "").disks

    mapping = {"deviceName": disk.device_name, "ebs": {"volumeSize": "20Gi"}}
    assert (disk.device_name, disk.size_gib) == (resolved.images[0].root_device, 20)
    assert root_volume_bytes(spec) == root_volume_bytes(class_spec(amiFamily=family, blockDeviceMappings=[mapping]))


def mapping_of(device, size, **ebs):
    return {"deviceName": device, "ebs": {"volumeSize": size, **ebs}}


@pytest.mark.parametrize(
    ("images", "expected_gib"),
    [([(SDA, 30)], 30), ([(SDA, 8), (SDA, 30)], 30), ([(SDA, 30), (XVDA, 50)], 30), ([(SDA, 0)], 20)],
    ids=["one image", "the larger of two", "only one has the device", "unknown size"],
)
def test_a_mapped_disk_is_enlarged_to_the_images_snapshot_and_keeps_its_other_fields(images, expected_gib):
    mapped = disks(images, blockDeviceMappings=[mapping_of(SDA, "20Gi", volumeType="gp3")])

    assert mapped == (BlockDevice(SDA, expected_gib, "gp3", encrypted=True),)


def test_a_data_disk_is_enlarged_and_planned_with_the_images_size():
    image = Image("ami-1", root_device=XVDA, root_gib=6, data_devices=(XVDB,), data_gib=(30,))
    spec = class_spec(amiFamily="Bottlerocket", blockDeviceMappings=[mapping_of(XVDA, "4Gi"), mapping_of(XVDB, "20Gi")])
    enlarged_spec = class_spec(amiFamily="Bottlerocket", blockDeviceMappings=[mapping_of(XVDB, "30Gi")])

    assert [disk.size_gib for disk in instance_disks(spec, [image])] == [6, 30]
    assert root_volume_bytes(spec, [image]) == root_volume_bytes(enlarged_spec)


def test_a_disk_from_the_classs_own_snapshot_ignores_the_images_size():
    image = Image("ami-1", root_device=SDA, root_gib=30)
    spec = class_spec(blockDeviceMappings=[mapping_of(SDA, "20Gi", snapshotID="snap-0123456789abcdef0")])

    assert [disk.size_gib for disk in instance_disks(spec, [image])] == [20]
    assert root_volume_bytes(spec, [image]) == root_volume_bytes(spec)


def test_a_class_whose_disk_is_too_small_launches_and_plans_the_images_size(world: World):
    spec = class_spec(blockDeviceMappings=[mapping_of(SDA, "10Gi")])
    resolved = NodeClassResolver(world.session).resolve(spec, (), ())
    content = template_content(spec, resolved, ClassName("default"), "#!/bin/sh")
    request = replace(world.request(), template_id=world.templates.ensure(content)[0])

    instance = world.ec2.create_fleet(request, "token").instance
    planned_class = resolved.of(node_class(ParsedNodeClass(Meta("default"), spec), KubeletSettings()))

    attached = [{"Name": "attachment.instance-id", "Values": [instance.id]}]
    [volume] = world.session.client("ec2").describe_volumes(Filters=attached)["Volumes"]
    launched_spec = class_spec(blockDeviceMappings=[mapping_of(SDA, "15Gi")])
    assert volume["Size"] == resolved.images[0].root_gib == 15
    assert planned_class.root_volume_bytes == root_volume_bytes(launched_spec)


@pytest.mark.parametrize(
    ("mappings", "snapshot_gib", "priced_gib"),
    [([mapping_of(SDA, "20Gi")], 30, 30), ([mapping_of(SDA, "40Gi")], 30, 40), ([], 8, 20), ([], 0, 20)],
)
def test_the_disk_that_is_priced_is_the_one_that_is_launched(mappings, snapshot_gib, priced_gib):
    image = Image("ami-1", root_device=SDA, root_gib=snapshot_gib)

    price = _class_extras("us-east-1", class_spec(blockDeviceMappings=mappings), [image], is_public=False)

    assert price == estimate_ebs_and_ipv4_cost("us-east-1", [{"Size": priced_gib}], 0)
