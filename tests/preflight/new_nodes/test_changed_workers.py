"""`joinery check` and `joinery import node`, after a worker or its pool has changed."""

import re

import pytest

from agent.kube import api_paths
from agent.manifests import parse_node_pool
from agent.model import names
from agent.preflight.new_nodes.changed_workers import find_outdated_pools
from agent.preflight.scheduling_pitfalls import check_manifest_notes
from tests.migration.fixed_helpers import add_worker, import_node, manifests
from tests.preflight.node_prerequisites.making import made
from tests.sim.aws.server import ZONE_C
from tests.sim.conftest import server, session, world

__all__ = ["server", "session", "world"]
pytestmark = pytest.mark.slow
POOL, CLASS = api_paths.node_pools("workers"), api_paths.node_classes("workers")


class Team:
    """The workers a and b, and the pool that was imported from them."""

    def __init__(self, cluster, folder):
        self.cluster, self.api, self.ec2 = cluster, cluster.api, cluster.world.session.client("ec2")
        self.instances = {name: add_worker(cluster, name, {"team": "shop"}) for name in "ab"}
        done = import_node(folder)
        self.pool = manifests(done, "NodePool")["workers"]
        self.api.create(api_paths.node_pools(), self.pool)
        self.api.create(api_paths.node_classes(), manifests(done, "EC2NodeClass")["workers"])

    def told(self):
        found = find_outdated_pools(self.cluster.site())
        return " ".join(f"{one.message}; {one.fix}" for one in found.values())

    def label(self, node, **labels):
        self.api.merge_patch(api_paths.nodes(node), {"metadata": {"labels": labels}})

    def annotate(self, value):
        self.api.merge_patch(POOL, {"metadata": {"annotations": {names.WORKER_TRAITS: value}}})

    def add_group(self, node):
        world = self.cluster.world
        group = self.ec2.create_security_group(GroupName="db", Description="db", VpcId=world.seed["vpc"])["GroupId"]
        self.ec2.modify_instance_attribute(InstanceId=self.instances[node], Groups=[world.group, group])
        return group


@pytest.fixture
def team(world, tmp_path):
    world.server.ask("/_delays", {"pending": 0, "image": 0})
    with made({"machines": {"workers": 0}}, world, tmp_path) as cluster:
        yield Team(cluster, tmp_path)


def test_new_group_label_and_taint_are_reported_with_an_edit_until_the_nodepool_matches(team, tmp_path):
    assert not team.told()
    group, taint = team.add_group("b"), {"key": "db", "value": "true", "effect": "NoSchedule"}
    team.label("b", tier="1")
    team.api.merge_patch(api_paths.nodes("b"), {"spec": {"taints": [taint]}})

    imported = import_node(tmp_path, "b").stderr

    for said in (team.told(), " ".join(imported.split())):
        assert f"b has the security group {group} and the label tier=1 and the taint db=true:NoSchedule" in said
        assert f"{{id: {group}}} to spec.securityGroupSelectorTerms of EC2NodeClass workers" in said
        assert "tier: '1' to spec.template.metadata.labels of NodePool workers" in said
        assert "{key: db, value: 'true', effect: NoSchedule} to spec.template.spec.taints" in said
        assert "already launches" not in said
    groups = [{"id": one} for one in (team.cluster.world.group, group)]
    team.api.merge_patch(CLASS, {"spec": {"securityGroupSelectorTerms": groups}})
    team.api.merge_patch(
        POOL, {"spec": {"template": {"metadata": {"labels": {"tier": "1"}}, "spec": {"taints": [taint]}}}}
    )
    assert not team.told()


def test_changed_role_subnet_and_disks_of_a_rebuilt_worker_are_reported(team):
    world = team.cluster.world
    world.session.client("iam").create_instance_profile(InstanceProfileName="other")
    team.api.delete(api_paths.nodes("b"))
    disk = {"DeviceName": "/dev/sda1", "Ebs": {"VolumeSize": 200, "VolumeType": "gp2"}}
    launch = {"SubnetId": world.subnets[ZONE_C], "IamInstanceProfile": {"Name": "other"}, "BlockDeviceMappings": [disk]}
    add_worker(team.cluster, "b", {"team": "shop"}, **launch)

    said = team.told()

    assert "instanceProfile: other to spec of EC2NodeClass workers, in place of the old one" in said
    assert f"{{id: {world.subnets[ZONE_C]}}} to spec.subnetSelectorTerms" in said
    assert "set volumeSize: 200Gi for /dev/sda1 in spec.blockDeviceMappings" in said
    assert "sh joinery/iam.sh" in said


def test_removed_label_is_reported_once_no_worker_has_it_but_not_for_deleted_workers(team):
    team.label("a", team=None)
    assert not team.told()
    team.label("b", team=None)
    assert "remove the label team=shop from spec.template.metadata.labels" in team.told()

    for node in "ab":
        team.api.delete(api_paths.nodes(node))
    assert not team.told()


def test_nodepool_edit_is_not_reported_as_a_worker_change_and_changes_can_be_accepted(team):
    team.api.merge_patch(POOL, {"spec": {"template": {"metadata": {"labels": {"team": None, "spare": "yes"}}}}})
    assert not team.told()

    team.add_group("a")
    team.annotate(re.search(rf"{names.WORKER_TRAITS}: '(\S+)'", team.told())[1])
    assert not team.told()
    team.label("a", tier="1")
    assert "a has the label tier=1, which" in team.told()


def test_nodepool_from_0_12_0_is_compared_directly_and_the_annotation_causes_no_drift(team):
    team.annotate(None)
    assert not team.told()

    assert team.add_group("b") in team.told()
    without = team.pool | {"metadata": {"name": "workers"}}
    assert parse_node_pool(without).hash == parse_node_pool(team.pool).hash


def test_check_repeats_the_notes_on_a_stored_class(team):
    team.api.merge_patch(CLASS, {"metadata": {"annotations": {"karpenter.k8s.aws/nvidia-consumable-capacity": "x"}}})

    [note] = check_manifest_notes(team.cluster.site())

    assert note.message.startswith("EC2NodeClass workers: metadata.annotations:")
