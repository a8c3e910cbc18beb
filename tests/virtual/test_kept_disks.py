"""An EBS volume with data survives its instance and is reported. No other volume is left behind."""

import shlex
from contextlib import contextmanager

import pytest

from agent.model import names
from agent.report.status_problems import problems_needing_attention
from tests.virtual.kept_nodes_helpers import put_volume
from tests.virtual.models.api_server import CLAIMS, NODES, path_of
from tests.virtual.models.network import Mishap
from tests.virtual.models.world import World

ROOT = "/dev/sda1"


class Story:
    """A node with a pod. ``with_data`` gives it a local volume."""

    def __init__(self, world):
        self.world = world
        world.template(requirements=[{"key": names.CAPACITY_TYPE, "operator": "In", "values": ["spot"]}])
        world.start("one")
        world.run(20)
        world.components.deploy("web", 1)
        world.run(150)
        [self.instance] = filter(world.record.ours, world.cloud.alive())
        [claim] = world.claims()
        self.node, self.claim = f"/{NODES}/{self.instance.id}", path_of(CLAIMS, claim)

    def with_data(self):
        self.volume_claim = put_volume(self.world, self.instance.id)
        self.world.run(100)

    def forget_volume(self):
        self.world.cluster.remove(self.volume_claim)
        self.world.cluster.remove("/api/v1/persistentvolumes/disk")

    def give_up(self):
        self.world.cluster.change(self.node, {"metadata": {"annotations": {names.DISPOSABLE: "true"}}})
        self.world.cluster.answer("DELETE", self.node, b"{}")

    def told(self):
        return {one.code: one.message for one in problems_needing_attention(self.world.processes[-1].status())}


@contextmanager
def story():
    with World(seed=1, idle_seconds=30, interruptionQueue="notices") as world:
        yield Story(world)


def spot_notice(it):
    it.world.cloud.take_back(it.instance)


def terminated_by_hand(it):
    it.world.cloud.end(it.instance, "Client.UserInitiatedShutdown")


def finalizers_removed(it):
    it.world.cluster.answer("DELETE", it.node, b"{}")
    it.world.run(20)
    it.world.cluster.remove(it.node)


def etcd_restored(it):
    """The backup has the node, but not the volume, and the node's pod goes later."""
    it.world.processes[-1].kill()
    it.forget_volume()
    it.world.cluster.change(
        it.claim, {"metadata": {"annotations": {names.RETAINED_VOLUMES: None, names.OBSERVED_DATA: None}}}
    )
    it.world.components.deploy("web", 0)
    it.world.start("restored")


@pytest.mark.parametrize("accident", [spot_notice, terminated_by_hand, finalizers_removed, etcd_restored])
def test_disk_with_data_survives_instance_loss_and_is_reported_until_deleted(accident):
    with story() as it:
        it.with_data()

        accident(it)
        it.world.run(1800)

        assert (it.instance.alive, list(it.world.cloud.left_disks)) == (False, [it.instance.volume(ROOT)])
        message = it.told()["DiskLeft"]
        assert "20 GiB cost about $1.82 a month" in message
        assert f"an instance in zone {it.instance.zone}" in message
        *command, volume = shlex.split(message.split("`")[-2])
        assert command[:3] == ["aws", "ec2", "delete-volume"]
        del it.world.cloud.left_disks[volume]
        it.world.run(700)
        assert "DiskLeft" not in it.told()


def test_a_node_without_data_leaves_no_disk():
    with story() as it:
        spot_notice(it)
        it.world.run(300)
        assert (it.instance.alive, it.world.cloud.left_disks) == (False, {})


def test_disposable_data_leaves_only_disks_that_never_had_delete_on_termination():
    with story() as it:
        it.instance.disks |= {"/dev/sdb": True, "/dev/xvdaa": False}
        it.with_data()
        assert not any(it.instance.disks.values())

        it.give_up()
        it.world.run(600)

        assert (it.instance.alive, list(it.world.cloud.left_disks)) == (False, [it.instance.volume("/dev/xvdaa")])


def test_termination_waits_until_delete_on_termination_is_restored_while_ec2_throttles():
    with story() as it:
        it.with_data()
        until = it.world.fibers.now + 200

        def throttled(call):
            is_refused = call.effect == "set_delete_on_termination" and it.world.fibers.now < until
            return Mishap("refuse", "429") if is_refused else None

        it.world.processes[-1].network.mishap = throttled
        it.give_up()
        it.world.run(190)
        assert it.instance.alive
        it.world.run(400)
        assert (it.instance.alive, it.world.cloud.left_disks) == (False, {})


def test_delete_on_termination_is_cleared_once_and_again_only_if_it_is_reverted():
    with story() as it:
        it.with_data()
        it.world.run(600)
        assert it.world.processes[-1].network.begun["set_delete_on_termination"] == 1

        it.instance.disks[ROOT] = True
        it.world.run(120)

        assert it.instance.disks == {ROOT: False}


def test_missing_permissions_are_reported_and_the_node_is_still_removed():
    with story() as it:
        it.world.cloud.denied = {"ModifyInstanceAttribute", "DescribeVolumes"}
        it.with_data()
        it.world.run(100)
        assert "joinery import node --iam shell" in it.told()["ActionFailed"]

        it.give_up()
        it.world.run(600)

        assert (it.instance.alive, it.told()) == (False, {})


def test_revoked_permission_does_not_block_termination():
    with story() as it:
        it.with_data()
        it.world.cloud.denied = {"ModifyInstanceAttribute"}

        it.give_up()
        it.world.run(1200)

        assert (it.instance.alive, list(it.told())) == (False, ["DiskLeft"])
