"""A single-replica database on EBS, while the CSI driver is late, broken or being rescheduled itself."""

import shlex
from contextlib import contextmanager

import pytest

from agent.model import names
from tests.virtual.drift_helpers import roll
from tests.virtual.models import failures
from tests.virtual.models.api_server import NODES, PODS
from tests.virtual.models.components import is_ready
from tests.virtual.models.controllers import Controllers, is_deleted
from tests.virtual.models.workloads import Deployment
from tests.virtual.models.world import World

USUAL_MOVE_SECONDS = 20


class Database:
    def __init__(self, world, **chart):
        self.world, self.controllers = world, Controllers(world)
        self.ebs = self.controllers.ebs
        self.ebs.install_chart(**chart)
        self.controllers.stateful["db"] = (Deployment("db", 1, "500m", "512Mi", owner="StatefulSet"), "ebs")
        world.components.soon()

    @property
    def node(self):
        return next((pod["spec"].get("nodeName", "") for pod in self.controllers.pods_of("db")), "")

    def serves(self):
        pods = self.controllers.pods_of("db")
        is_up = any(is_ready(pod) and not is_deleted(pod) for pod in pods)
        return is_up and self.world.cloud.instances[self.node].alive and self.node not in self.world.components.silent

    def seconds_down(self, within):
        down = 0
        for _ in range(within):
            self.world.run(1)
            down += not self.serves()
        return down

    def warnings(self):
        plan = self.world.processes[-1].cycle_logger.last()[1]
        return " ".join(notice.reason.message for notice in plan.notices if notice.warning)

    def advised(self, command):
        """Return the last word of the command that a warning gives."""
        [found] = [part for part in self.warnings().split("`")[1::2] if part.startswith(command)]
        return shlex.split(found)[-1]


@contextmanager
def database(*, runs=True, **chart):
    with World(1, idle_seconds=60, handOverSeconds=120) as world:
        failures.Kubelets(world)
        world.template(expireAfter="Never")
        world.start("one")
        world.run(20)
        db = Database(world, **chart)
        if runs:
            world.until(db.serves, 200)
            world.run(30)
        yield db


def test_database_eviction_waits_for_a_late_csi_driver_and_its_controller():
    with database(on_fixed_nodes=False, replicas=1) as db:
        old = db.node
        db.ebs.seconds = db.ebs.seconds._replace(register=60)
        roll(db.world, 1)
        assert 0 < db.seconds_down(240) <= USUAL_MOVE_SECONDS
        assert db.serves()
        assert db.node != old


def test_database_is_not_evicted_while_csi_driver_cannot_start_until_advice_is_followed():
    with database() as db:
        old = db.node
        db.ebs.starts_on = lambda _: False
        roll(db.world, 1)
        assert db.seconds_down(300) == 0
        assert len(db.world.claims()) == 2

        broken = db.advised("kubectl cordon")
        db.ebs.starts_on = lambda node: node != broken
        db.world.cluster.change(f"/{NODES}/{broken}", {"spec": {"unschedulable": True}})
        assert db.seconds_down(180) <= USUAL_MOVE_SECONDS
        assert db.serves()
        assert db.node not in {old, broken}


@pytest.mark.parametrize("replicas", [1, 2])
def test_database_is_not_evicted_if_csi_controller_lacks_permissions_on_new_nodes(replicas):
    with database(on_fixed_nodes=False, replicas=replicas) as db:
        old = db.node
        db.ebs.has_rights = lambda node: node == old
        roll(db.world, 1)
        assert db.seconds_down(300) == 0
        assert "ebs-csi-controller" in db.warnings()

        db.ebs.has_rights = lambda _: True
        db.ebs.settle()
        db.world.until(lambda: db.serves() and db.node != old, 120)


@pytest.mark.parametrize("how", ["terminated", "hung"])
def test_database_recovers_if_the_instance_that_runs_the_csi_controller_dies(how):
    with database(on_fixed_nodes=False) as db:
        instance = db.world.cloud.instances[db.node]
        if how == "terminated":
            db.world.cloud.end(instance)
        else:
            instance.impaired_at = db.world.fibers.now
            failures.hang(db.world, instance.id)
        db.world.until(lambda: not instance.alive, 200)
        db.world.until(db.serves, 150)


def test_the_advice_about_a_stuck_volume_brings_its_pod_back():
    with database() as db:
        db.ebs.stuck.add("db-0")
        roll(db.world, 1)
        db.world.run(240)
        assert not db.serves()
        db.world.cloud.end(db.world.cloud.instances[db.advised("aws ec2 terminate-instances")])
        db.world.until(db.serves, 90)


def test_a_pending_pod_reaches_its_new_node_only_after_the_driver():
    with database(runs=False) as db:
        db.ebs.seconds = db.ebs.seconds._replace(register=45)
        db.world.until(lambda: bool(db.node), 200)
        assert db.world.cluster.get(f"/apis/storage.k8s.io/v1/csinodes/{db.node}")["spec"]["drivers"]
        assert len(db.world.claims()) == 1


def test_replace_moves_a_database_only_once_the_controller_works():
    with database(runs=False) as db:
        world = db.world
        world.run(2)  # the controller takes other nodes
        worker = failures.add_fixed_worker(world)
        world.until(db.serves, 200)
        assert db.node == worker
        db.ebs.has_rights = lambda _: False
        db.ebs.settle()
        world.cluster.change(f"/{NODES}/{worker}", {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
        assert db.seconds_down(200) == 0
        assert "controller has no ready pod" in db.warnings()

        db.ebs.has_rights = lambda _: True
        db.ebs.settle()
        world.until(lambda: db.serves() and db.node != worker, 120)
        # Without a probe, it must first stay ready for two minutes.
        world.until(lambda: world.cluster.get(f"/{NODES}/{worker}")["metadata"]["labels"][names.REPLACE_LABEL], 150)
        assert db.serves()
        assert all(pod["spec"]["nodeName"] != worker for pod in world.cluster.items(PODS))
