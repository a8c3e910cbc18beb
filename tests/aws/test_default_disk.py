"""A class without blockDeviceMappings gets a disk of at least 20 GiB, as in Karpenter."""

import pytest

from agent.aws.launch_templates import Disk, template_content
from agent.aws.nodeclass_resolution import ResolvedClass, Resolver
from agent.manifests.kinds.ec2nodeclass_disks import root_volume_bytes
from agent.model.ec2 import Image
from agent.model.names import ClassName
from tests.sim.aws.server import World, class_spec

SDA, XVDA = "/dev/sda1", "/dev/xvda"


def disks(images, **spec):
    resolved = ResolvedClass(images=tuple(Image("ami-1", root_device=device, root_gib=gib) for device, gib in images))
    return template_content(class_spec(**spec), resolved, ClassName("default"), "").disks


@pytest.mark.parametrize(
    ("images", "expected"),
    [
        ([(SDA, 8), (SDA, 10)], (Disk(SDA, 20),)),
        ([(XVDA, 8)], (Disk(XVDA, 20),)),
        ([(SDA, 8), (SDA, 30)], (Disk(SDA, 30),)),
        ([(SDA, 50)], ()),
        ([(SDA, 8), (SDA, 0)], ()),
        ([(SDA, 8), (XVDA, 8)], ()),
    ],
)
def test_the_root_disk_is_enlarged_in_a_way_that_ec2_accepts_for_every_image(images, expected):
    assert disks(images) == expected


def test_a_classs_own_mapping_and_bottlerockets_disks_stay():
    assert disks([(SDA, 8)], blockDeviceMappings=[{"deviceName": SDA, "ebs": {"volumeSize": "9Gi"}}]) == (Disk(SDA, 9),)
    assert disks([(XVDA, 2)], amiFamily="Bottlerocket") == ()


@pytest.mark.parametrize("family", ["Ubuntu", "AL2023", "Flatcar"])
def test_the_disk_that_is_planned_is_the_one_that_is_launched(world: World, family):
    spec = class_spec(amiFamily=family)
    resolved = Resolver(world.session).resolve(spec, (), ())

    [disk] = template_content(spec, resolved, ClassName("default"), "").disks

    mapping = {"deviceName": disk.device_name, "ebs": {"volumeSize": "20Gi"}}
    assert (disk.device_name, disk.size_gib) == (resolved.images[0].root_device, 20)
    assert root_volume_bytes(spec) == root_volume_bytes(class_spec(amiFamily=family, blockDeviceMappings=[mapping]))
