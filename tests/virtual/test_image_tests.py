"""Baked images are tested before pods run on them, are used only if they boot faster, and delay no pod."""

import json
import re
from datetime import datetime
from itertools import pairwise

import pytest

from agent.model import names
from agent.model.baking.records import read_bake_records
from agent.model.ec2 import Image
from agent.report.status import status_text
from tests.daemon.faults.playing import BOTH, HOUR, Wire, cluster, ours, running, settled
from tests.virtual.baking import ON, ask, condition, edit_class, prepare, until
from tests.virtual.baking_helpers import baking, new_node_image, restart
from tests.virtual.models.api_server import CLASSES, EPOCH, NODES, PODS, POOLS
from tests.virtual.models.components import Joining
from tests.virtual.models.controllers import Controllers
from tests.virtual.models.network import Mishap
from tests.virtual.models.workloads import Deployment
from tests.virtual.models.world import APPROVALS, CLASS, POOL, World

DAY = 24 * HOUR
WHILE_BUILDING, WHILE_TESTING, AFTERWARDS = 100, 470, 1000
"""When a pod comes, in seconds."""
ROUND_TRIPS = 1.0
"""The seconds of the few calls by which a machine of a bake makes room."""


def record(world):
    return read_bake_records(world.cluster.get(f"/{CLASSES}/{CLASS}")["metadata"]["annotations"])["amd64"]


def store_record(world, **fields):
    world.cluster.change(
        f"/{CLASSES}/{CLASS}", {"metadata": {"annotations": {names.BAKES: json.dumps({"amd64": fields})}}}
    )


def until_tested(world):
    """Run until a test node has been launched from a baked image, and return it."""
    world.until(lambda: any(one.is_baked and one.alive for one in world.images.test_nodes()), HOUR)
    return world.images.test_nodes()[-1]


def hanging(world):
    world.components.joining = lambda _: Joining(baked_boot_seconds=None)


def slow(world):
    world.components.joining = lambda _: Joining(baked_boot_seconds=90)


def as_fast(world):
    world.components.joining = lambda _: Joining(baked_boot_seconds=Joining.boot_seconds)


def never_ready(world):
    world.components.joining = lambda one: Joining(ready_seconds=DAY if one.is_baked else Joining.ready_seconds)


def powering_off(world):
    def joining(instance):
        if instance.is_baked:
            world.fibers.after(10, lambda: world.cloud.power_off(instance))
        return Joining(baked_boot_seconds=None)

    world.components.joining = joining


def refused(world):
    usual = world.cloud.refuses_image
    world.cloud.refuses_image = lambda image: "InvalidSnapshot.NotFound" if image.startswith("ami-b") else usual(image)


def test_one_test_node_boots_the_image_first_gets_no_pod_and_is_terminated():
    with cluster(**ON) as world:
        network = prepare(world)
        assert new_node_image(world) == "ami-1"
        test = until_tested(world)
        world.run(25)
        assert new_node_image(world) == "ami-1"
        assert test.id in network.tested
        assert not any(pod["spec"].get("nodeName") == test.id for pod in world.cluster.items(PODS))
        assert (condition(world)["reason"], new_node_image(world)) == ("Baked", test.image)
        assert (settled(world), world.images.test_nodes(), test.alive) == ([], [test], False)


def test_status_shows_the_image_in_use_and_startup_times_of_both_images():
    def said():
        return status_text.format_status(world.processes[-1].status(), status_text.Screen())

    with cluster(**ON) as world:
        prepare(world)
        new_node_image(world)
        until(world, "Baking")
        assert re.search(r"amd64 nodes start from the base image \(baked not timed yet, base 5\ds\)", said())
        until(world, "Baked")
        assert re.search(rf"start from baked image {new_node_image(world)} \(baked 3\ds, base 5\ds\)", said())


def test_nodeclass_without_startup_timing_gets_a_base_image_test_node_for_comparison():
    with baking() as world:
        until(world, "Baked")
        assert [one.is_baked for one in world.images.test_nodes()] == [False, True]


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        (hanging, "did not join within 5m"),
        (never_ready, "it is not ready"),
        (powering_off, "did not become a working node"),
        (slow, "baking does not save enough time"),
        (as_fast, "baking does not save enough time"),
        (refused, "EC2 rejected the launch of image"),
    ],
)
def test_bad_image_is_never_used_and_is_not_reported_as_a_problem(fault, said):
    with cluster(**ON) as world:
        prepare(world)
        fault(world)
        new_node_image(world)
        while condition(world).get("reason") != "ImageRejected":
            assert world.fibers.now < HOUR
            assert world.processes[-1].status().trouble == ()
            world.run(15)
        assert said in condition(world)["message"]
        assert (new_node_image(world), world.violations()) == ("ami-1", [])


@pytest.mark.parametrize(
    ("fault", "said"), [("works_on", "could not reach the cluster's DNS"), ("has_image", "its network is untested")]
)
def test_image_is_rejected_if_test_node_is_ready_but_does_not_pass_the_network_test(fault, said):
    with cluster(**ON) as world:
        setattr(prepare(world), fault, lambda _: False)
        new_node_image(world)
        until(world, "ImageRejected")
        assert (said in condition(world)["message"], new_node_image(world)) == (True, "ami-1")


def test_nothing_is_baked_where_the_test_of_the_network_is_not_installed():
    with cluster(**ON) as world:
        edit_class(world, bake=True)
        new_node_image(world)
        until(world, "NoNetworkTest")
        assert world.images.builders == []
        prepare(world)
        until(world, "Baked")


def test_the_last_good_image_serves_while_a_newer_one_is_tested_and_after_that_has_failed():
    with baking() as world:
        until(world, "Baked")
        [good] = world.images.own()
        world.components.joining = lambda one: Joining(baked_boot_seconds=15 if one.image == good.id else None)
        ask(world)
        until(world, "Testing")
        assert new_node_image(world) == good.id
        world.until(lambda: bool(record(world).failure), HOUR)
        assert (new_node_image(world), settled(world), world.images.own()) == (good.id, [], [good])


def test_bakes_back_off_if_baked_images_are_no_faster():
    with baking() as world:
        slow(world)
        pauses = []
        for _ in range(6):
            until(world, "ImageRejected")
            again = datetime.fromisoformat(condition(world)["message"].split("again at ")[1][:16] + "Z")
            pauses.append(round((again - record(world).began_or_failed_at).total_seconds() / DAY))
            stored = json.loads(world.cluster.get(f"/{CLASSES}/{CLASS}")["metadata"]["annotations"][names.BAKES])
            store_record(world, **stored["amd64"] | {"at": EPOCH.replace(year=2000).isoformat()})
            until(world, "Baking", 2 * HOUR)
        assert pauses == [1, 3, 9, 27, 30, 30]


def test_image_is_rejected_if_real_nodes_boot_slowly_from_it():
    with baking() as world:
        until(world, "Baked")
        slow(world)
        assert [new_node_image(world) != "ami-1" for _ in range(3)] == [True, True, False]
        until(world, "ImageRejected")
        assert "baking does not save enough time" in condition(world)["message"]


def test_image_remains_in_use_if_nodes_from_both_images_are_slow():
    with baking() as world:
        until(world, "Baked")
        world.components.joining = lambda _: Joining(ready_seconds=Joining.ready_seconds + 40)
        image, _ = new_node_image(world), new_node_image(world)
        until(world, "Testing")
        until(world, "Baked")
        assert (new_node_image(world), len(world.images.builders)) == (image, 1)


@pytest.mark.parametrize("fault", [hanging, powering_off, refused])
def test_image_that_breaks_after_its_test_is_retested_and_rejected(fault):
    with baking(registrationTimeoutSeconds=240) as world:
        until(world, "Baked")
        fault(world)
        assert new_node_image(world) == "ami-1"
        until(world, "ImageRejected")


@pytest.mark.parametrize("queue", [{}, {"interruptionQueue": "q"}], ids=["no queue", "queue"])
@pytest.mark.parametrize("reason", ["Client.InvalidKMSKey.InvalidState", "Server.NotInTheReference"])
def test_image_whose_instances_terminate_at_boot_is_withdrawn_whatever_the_reason(reason, queue):
    with baking(**queue) as world:
        until(world, "Baked")
        world.cloud.stillborn = lambda instance: reason if instance.is_baked else ""
        began = world.fibers.now
        assert new_node_image(world) == "ami-1"
        assert world.fibers.now - began < 120
        until(world, "ImageRejected")
        assert reason in condition(world)["message"]


def test_an_image_whose_instance_fails_its_status_check_before_it_joins_is_withdrawn():
    def joining(instance):
        if instance.is_baked:
            instance.impaired_at = world.fibers.now
        return Joining(baked_boot_seconds=None)

    with baking() as world:
        until(world, "Baked")
        world.components.joining = joining
        assert new_node_image(world) == "ami-1"


@pytest.mark.parametrize("reason", ["Server.SpotInstanceTermination", "Client.UserInitiatedShutdown"])
def test_an_image_stays_in_use_if_its_booting_instance_is_reclaimed_or_terminated_by_a_user(reason):
    with baking() as world:
        until(world, "Baked")
        [image] = world.images.own()
        world.cloud.stillborn = lambda _: reason
        world.components.deploy("web", 1, cpu="1500m")
        world.until(
            lambda: any(
                instance.reason == reason
                for instance in world.cloud.instances.values()
                if instance.is_baked and not instance.is_test_node
            )
        )
        world.cloud.stillborn = lambda _: ""
        world.until(lambda: running(world, "web") == 1, HOUR)
        assert (record(world).proven_image, record(world).failed_starts) == (image.id, 0)


@pytest.mark.parametrize(
    ("boot_seconds", "outcome"),
    [((90, 15), "Baked"), ((90, 90), "ImageRejected")],
    ids=["slow first boot", "always slow"],
)
def test_after_one_slow_boot_both_images_are_timed_again_once(boot_seconds, outcome):
    def joining(instance):
        is_first_boot = all(test is instance or not test.is_baked for test in world.images.test_nodes())
        return Joining(baked_boot_seconds=boot_seconds[0 if is_first_boot else 1])

    with cluster(**ON) as world:
        prepare(world)
        world.components.joining = joining
        new_node_image(world)
        until(world, outcome)
        assert [test.is_baked for test in world.images.test_nodes()] == [True, False, True]


TOLERATES_ALL = {"tolerations": [{"operator": "Exists"}]}


def with_only_the_test_node_free(world):
    """Run until a test node boots, with no other node that has 1500m of CPU free. Return its instance."""
    for fixed_node in world.foreign[:2]:
        world.cluster.change(f"/{NODES}/{fixed_node}", {"status": {"allocatable": {"cpu": "10m"}}})
    prepare(world)
    new_node_image(world)
    return until_tested(world)


def test_a_pod_that_tolerates_every_taint_finishes_its_work_on_the_test_node():
    with cluster(**ON) as world:
        test = with_only_the_test_node_free(world)
        path = "/api/v1/namespaces/default/pods/job"
        job = Deployment("job", cpu="1500m", owner="Job", extra=TOLERATES_ALL | {"restartPolicy": "Never"})
        world.cluster.put(path, job.pod())
        world.run(600)
        assert (world.cluster.get(path)["spec"]["nodeName"], test.alive) == (test.id, True)
        world.cluster.change(path, {"status": {"phase": "Succeeded"}})
        world.until(lambda: not test.alive, 120)


def test_a_test_node_that_is_retained_for_a_users_data_blocks_no_later_test():
    with cluster(**ON) as world:
        controllers = Controllers(world)
        retained = with_only_the_test_node_free(world)
        database = Deployment("db", 1, "1500m", owner="StatefulSet", extra=TOLERATES_ALL)
        controllers.stateful["db"] = (database, "local-path")
        world.components.soon()
        until(world, "Baked")
        ask(world)
        until(world, "Baking")
        until(world, "Baked")
        assert controllers.pods_of("db")[0]["spec"]["nodeName"] == retained.id
        assert record(world).proven_image == world.images.own()[-1].id != retained.image
        assert (retained.alive, len(world.images.test_nodes())) == (True, 2)


def test_image_that_passes_its_retest_is_reused_until_the_third_failed_start():
    with baking(registrationTimeoutSeconds=240) as world:
        until(world, "Baked")
        world.components.joining = lambda one: Joining(baked_boot_seconds=15 if one.is_test_node else None)
        for reason in ("Baked", "Baked", "ImageRejected"):
            assert new_node_image(world) == "ami-1"
            until(world, reason)
        assert len(world.images.builders) == 1


def test_image_test_interrupted_by_a_daemon_restart_is_repeated():
    with baking() as world:
        until_tested(world)
        restart(world)
        until(world, "Baked")
        assert (len(world.images.builders), record(world).median_start_seconds(record(world).image) < 40) == (1, True)


def test_interrupted_image_tests_are_retried_with_back_off():
    with cluster(**ON) as world:
        world.template(requirements=BOTH)
        prepare(world)
        new_node_image(world)
        for _ in range(4):
            test = until_tested(world)
            world.cloud.end(test, "Server.SpotInstanceTermination")
        assert (test.capacity_type, new_node_image(world), condition(world)["reason"]) == ("spot", "ami-1", "Untested")
        pauses = [later.launched - earlier.launched for earlier, later in pairwise(world.images.test_nodes())]
        assert [pause > minutes * 60 for pause, minutes in zip(pauses, (5, 15, 45), strict=True)] == [True] * 3


def test_a_test_node_gets_another_offering_if_ec2_lacks_the_cheapest():
    with baking() as world:
        until(world, "Baking")
        world.run(30)
        world.cloud.capacity["t3.medium", "*", "*"] = 0
        until(world, "Baked")
        assert {one.kind for one in world.images.test_nodes()} == {"t3.large"}


@pytest.mark.parametrize("how", ["opts out", "is deleted", "has another image", "loses its image"])
def test_image_test_node_is_terminated_at_once_if_its_image_is_no_longer_needed_or_is_deleted(how):
    with baking() as world:
        hanging(world)
        test = until_tested(world)
        if how == "opts out":
            edit_class(world, bake=False)
        elif how == "is deleted":
            world.cluster.remove(f"/{POOLS}/{POOL}")
            world.cluster.remove(f"/{CLASSES}/{CLASS}")
        elif how == "has another image":
            world.resolver.images = (Image("ami-2", "ubuntu"),)
            edit_class(world, tags={"edited": "true"})
        else:
            del world.images.images[test.image]
        world.until(lambda: not test.alive, 90)


def test_no_test_node_is_launched_while_paused_or_beyond_a_limit():
    with baking() as world:
        until(world, "Baking")
        world.run(30)
        world.cluster.put(APPROVALS, {"metadata": {}, "data": {"paused": "true"}})
        until(world, "Paused")
        world.pool(limits={"cpu": 1})
        world.cluster.put(APPROVALS, {"metadata": {}, "data": {"paused": "false"}})
        until(world, "Braked")
        assert world.images.test_nodes() == []
        world.pool(limits={"cpu": 2})
        until(world, "Baked")


def test_nothing_is_baked_if_pool_limit_does_not_allow_a_test_node():
    with cluster(**ON) as world:
        prepare(world)
        world.pool(replicas=1, limits={"nodes": "1"})
        until(world, "Braked")
        assert world.images.builders == []
        world.pool(limits={"nodes": "2"})
        until(world, "Baked")


@pytest.mark.parametrize(("policy", "gives_way"), [("Ignore", True), ("Honor", False)])
def test_image_test_node_is_terminated_if_it_counts_toward_a_pods_topology_spread(policy, gives_way):
    spread = {"topologyKey": names.HOSTNAME, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    spread |= {"nodeTaintsPolicy": policy, "labelSelector": {"matchLabels": {"app": "web"}}}
    with baking() as world:
        until(world, "Baking")
        world.components.joining = lambda _: Joining(ready_seconds=200)
        test = until_tested(world)
        world.run(60)
        world.components.deploy("web", 2, cpu="100m", extra={"topologySpreadConstraints": [spread]})
        world.run(20)
        assert test.alive is not gives_way


@pytest.mark.parametrize(
    ("stored", "is_used"),
    [({}, False), ({"proven": "IMAGE"}, True), ({"proven": "IMAGE", "suspicion": {"image": "IMAGE"}}, False)],
)
def test_an_image_of_release_0_12_stays_in_use_only_if_a_node_had_proven_it(stored, is_used):
    with baking() as world:
        until(world, "Baked")
        world.run(120)
        last = record(world)
        kept = {
            "bake": last.bake,
            "at": last.began_or_failed_at.isoformat(),
            "image": last.image,
            "request": last.handled_request,
        }
        store_record(world, **kept, **json.loads(json.dumps(stored).replace("IMAGE", last.image)))
        assert (new_node_image(world) == last.image) is is_used
        until(world, "Baked")
        assert None not in {record(world).median_start_seconds("plain"), record(world).median_start_seconds(last.image)}
        assert (new_node_image(world), len(world.images.builders)) == (last.image, 1)


def test_tight_vcpu_quota_prevents_baking_unless_a_user_requests_it():
    with World(seed=1, **ON) as world:
        world.cloud.vcpu_quota = 8
        prepare(world)
        world.supervise("one")
        new_node_image(world)
        until(world, "TightQuota")
        assert world.images.builders == []
        ask(world)
        until(world, "Baked")


def test_image_test_node_is_terminated_for_a_pod_if_the_quota_cannot_be_read():
    with World(seed=1, **ON) as world:
        world.cloud.vcpu_quota, world.cloud.denied = 5, {"GetServiceQuota"}
        prepare(world)
        hanging(world)
        world.supervise("one")
        new_node_image(world)
        until_tested(world)
        began = world.fibers.now
        assert (new_node_image(world), world.fibers.now - began < 100) == ("ami-1", True)
        assert "was removed to free capacity" in condition(world)["message"]


def without_rights(world):
    world.images.is_denied = lambda action: action in {"DescribeSnapshots", "CreateImage"}


def small_quota(world):
    world.cloud.vcpu_quota = 5


def at_its_limit(world):
    hanging(world)
    world.pool(limits={"cpu": 4})


def waits(fault, arrivals, **settings):
    """Return how long a pod waits that comes at each of these times, and how many machines of a bake run then."""
    with World(seed=1, **ON | settings) as world:
        world.pool(disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "0s"})
        prepare(world)
        fault(world)
        world.supervise("one")
        world.run(20)
        world.components.deploy("first", 1, cpu="1500m")
        seconds, machines = [], []
        for at in arrivals:
            world.run(at - world.fibers.now)
            machines.append(sum(one.alive for one in (*world.images.builders, *world.images.test_nodes())))
            world.components.deploy(f"app-{at}", 1, cpu="1500m")
            world.until(lambda: running(world) == 2, HOUR, step=0.25)
            seconds.append(world.fibers.now - at)
            world.components.deploy(f"app-{at}", 0)
        assert world.violations() == []
        return seconds, machines


THROUGHOUT = WHILE_BUILDING, WHILE_TESTING, AFTERWARDS


@pytest.mark.parametrize(
    ("fault", "arrivals", "settings", "machines"),
    [
        (hanging, THROUGHOUT, {}, [1, 1, 0]),
        (slow, THROUGHOUT, {}, [1, 1, 0]),
        (refused, THROUGHOUT, {}, [1, 0, 0]),
        (without_rights, THROUGHOUT, {}, [0, 0, 0]),
        (small_quota, THROUGHOUT, {}, [0, 0, 0]),
        (at_its_limit, [WHILE_BUILDING, WHILE_TESTING], {}, [1, 1]),
        (hanging, [WHILE_BUILDING], {"maxNodes": 2}, [1]),
        (hanging, [WHILE_TESTING], {"maxNodes": 2}, [1]),
        (hanging, [WHILE_TESTING], {"maxPricePerHour": 0.11}, [1]),
        (hanging, [WHILE_TESTING], {"launchesPerMinute": 1}, [1]),
    ],
)
def test_no_pod_waits_longer_than_without_baking(fault, arrivals, settings, machines):
    baked, beside = waits(fault, arrivals, **settings)
    plain, _ = waits(fault, arrivals, **settings, bakeImages=False)

    assert beside == machines
    assert max(one - other for one, other in zip(baked, plain, strict=True)) <= ROUND_TRIPS


def test_pod_at_pool_limit_displaces_the_test_node_instead_of_using_a_lower_weight_pool():
    with cluster(**ON) as world:
        prepare(world)
        world.cluster.put(f"/{POOLS}/worker-spare", world.cluster.get(f"/{POOLS}/{POOL}") | {"metadata": {}})
        at_its_limit(world)
        world.pool(weight=10)
        new_node_image(world)
        test = until_tested(world)
        assert test.tags[names.TAG_POOL] == POOL
        world.components.deploy("web", 1, cpu="1500m")
        world.until(lambda: not test.alive, 60)
        world.until(lambda: running(world, "web") == 1)
        assert ([one.tags[names.TAG_POOL] for one in ours(world)], world.violations()) == ([POOL, POOL], [])


def test_joined_test_node_delays_a_launch_at_max_nodes_by_under_three_seconds():
    with cluster(**ON, maxNodes=2) as world:
        prepare(world).works_on = lambda _: False
        new_node_image(world)
        until_tested(world)
        world.run(60)
        began = world.fibers.now
        world.components.deploy("web", 1, cpu="1500m")
        world.until(lambda: any(not one.is_test_node and one.launched > began for one in ours(world)), step=0.25)
        assert world.fibers.now - began < 3


@pytest.mark.parametrize(
    "effect", ["create_claim", "write_intent", "create_fleet", "relabel_node", "write_bake_records", "delete_claim"]
)
def test_image_test_completes_if_daemon_crashes_at_any_of_its_writes(effect):
    wire = Wire()
    with cluster(wire, **ON) as world:
        prepare(world)
        new_node_image(world)
        until(world, "Baking")
        world.until(lambda: any(image.state == "available" for image in world.images.own()))

        def cut(call):
            is_due = call.write and call.effect == effect and len(world.processes) == 1
            return Mishap("cut") if is_due and (effect != "write_bake_records" or world.images.test_nodes()) else None

        wire.fault = cut
        until(world, "Baked")
        world.run(400)
        assert (len(world.processes), len(world.images.builders), world.violations()) == (2, 1, [])
        assert not any(one.alive for one in world.images.test_nodes())
        assert new_node_image(world) == world.images.own()[0].id


def wait_after_a_death(effect, at=None, **settings):
    """Kill the daemon at this write of a bake, or else at this time, and let a pod come at the cap.

    Return the pod's wait and the time of the death. The wait counts from the successor's first write, because the
    election before that takes a random time.
    """
    wire = Wire()
    with cluster(wire, **ON | {"maxNodes": 2} | settings) as world:
        prepare(world)
        world.components.deploy("first", 1, cpu="1500m")
        world.until(lambda: running(world) == 1, step=0.25)
        first = world.processes[0]
        if at is None:
            wire.fault = lambda call: Mishap("cut") if (call.process, call.effect) == (first.name, effect) else None
            world.until(lambda: not first.network.alive, HOUR, step=0.25)
        else:
            world.run(at - world.fibers.now)
            first.kill()
        at, writes = world.fibers.now, []
        wire.fault = lambda call: writes.append(world.fibers.now) if call.effect else None
        world.components.deploy("web", 1, cpu="1500m")
        world.until(lambda: running(world) == 2, HOUR, step=0.25)
        assert world.violations() == []
        return world.fibers.now - writes[0], at


@pytest.mark.parametrize(
    "effect",
    [
        *("write_bake_records", "write_baked_condition", "create_builder", "create_image", "terminate_builder"),
        *("create_claim", "write_intent", "create_fleet", "relabel_node", "delete_claim"),
    ],
)
def test_daemon_crash_during_a_bake_delays_pods_no_more_than_without_baking(effect):
    baked, at = wait_after_a_death(effect)
    plain, _ = wait_after_a_death(effect, at, bakeImages=False)
    assert baked - plain <= ROUND_TRIPS


def test_startup_taint_that_stays_only_on_test_nodes_is_not_reported_as_a_problem():
    """The EBS driver's DaemonSet with ``tolerateAllTaints: false`` does not run on a test node, so its taint stays."""
    startup_taint = {"key": "ebs.csi.aws.com/agent-not-ready", "effect": "NoExecute"}
    with baking() as world:
        world.template(startupTaints=[startup_taint])
        until(world, "Untested")
        world.run(120)
        [test_node] = world.images.test_nodes()
        assert not test_node.is_baked
        assert world.processes[-1].status().trouble == ()
