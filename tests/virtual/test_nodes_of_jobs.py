"""Frequent Jobs end up on a node of their size, and the taint for Jobs harms neither runners nor databases."""

import pytest

from tests.virtual.checks import history as h
from tests.virtual.models.api_server import CLAIMS, NODES, path_of, stamp
from tests.virtual.models.controllers import IN_DEFAULT
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site


def repeat(cluster, minutes, seconds, cpu, owner="Job", retries=6):
    cluster.work.submit(owner, seconds, cpu, "256Mi", retries)
    cluster.world.fibers.after(minutes * MINUTE, lambda: repeat(cluster, minutes, seconds, cpu, owner, retries))


def launches(cluster):
    return [one for one in cluster.world.record.history if isinstance(one, h.Launched) and one.ours]


SCHEDULES = {
    "every five minutes": ([(5, 40, "250m")], "m5.large"),
    "every minute, without retries": ([(1, 20, "250m", "Job", 0)], "m5.large"),
    "runs that overlap": ([(2, 200, "250m", "Job", 0)], "m5.large"),
    "three schedules": ([(3, 40, "250m"), (5, 90, "500m"), (7, 30, "750m")], "m5.large"),
    "a larger one between": ([(5, 40, "250m"), (15, 60, "3")], "m5.xlarge"),
    "three processors": ([(8, 60, "3")], "m5.xlarge"),
    "another controller": ([(5, 40, "250m", "EphemeralRunner", 0)], "m5.large"),
}


@pytest.mark.parametrize("case", SCHEDULES)
def test_large_node_of_frequent_jobs_is_replaced_once_by_a_right_sized_one(case):
    schedules, fitting_type = SCHEDULES[case]
    with site() as cluster:
        cluster.install(App("db", 1, 1850, 1024, kind="StatefulSet"))
        cluster.run(3 * MINUTE)
        cluster.work.submit("Job", 5 * MINUTE, cpu="12")
        cluster.run(3 * MINUTE)
        for schedule in schedules:
            repeat(cluster, *schedule)
        cluster.run(1.5 * HOUR)
        assert sorted(cluster.nodes().values()) == ["m5.large", fitting_type]
        assert len(launches(cluster)) == 3
        assert not cluster.work.ends["lost"]
        assert not cluster.evictions(0)


def test_a_half_hourly_job_keeps_its_node_while_smaller_ones_run_between():
    with site() as cluster:
        cluster.install(App("db", 1, 1850, 1024, kind="StatefulSet"))
        cluster.run(3 * MINUTE)
        repeat(cluster, 30, 60, "3")
        repeat(cluster, 5, 40, "250m")
        cluster.run(1.5 * HOUR)
        assert len(launches(cluster)) == 2


def start_database_and_runners(cluster):
    """Return the NodeClaim of a large node of Jobs, whose first runner is about to end."""
    cluster.install(App("db", 1, 1500, 1024, kind="StatefulSet"))
    cluster.run(3 * MINUTE)
    cluster.work.submit("EphemeralRunner", 4 * MINUTE, cpu="5")
    cluster.run(4 * MINUTE)
    [node] = [node["metadata"]["name"] for node in cluster.cluster.items(NODES) if "Jobs" in str(node["spec"])]
    return next(claim for claim in cluster.cluster.items(CLAIMS) if claim["status"]["nodeName"] == node)


@pytest.mark.parametrize("is_deleted", [False, True], ids=["drift", "deleted claim"])
def test_a_drain_waits_for_a_runner_that_tolerates_the_taint(is_deleted):
    with site() as cluster:
        claim = start_database_and_runners(cluster)
        cluster.world.pool(disruption={"consolidateAfter": "10m", "budgets": [{"nodes": "100%"}]})
        spec = {"tolerations": [{"operator": "Exists", "effect": "NoSchedule"}], "nodeSelector": {"role": "worker"}}
        cluster.work.submit("EphemeralRunner", 20 * MINUTE, spec=spec)
        cluster.run(4 * MINUTE)
        if is_deleted:
            cluster.cluster.change(
                path_of(CLAIMS, claim), {"metadata": {"deletionTimestamp": stamp(cluster.cluster.now())}}
            )
        else:
            cluster.upgrade(MINUTE)
        cluster.run(25 * MINUTE)
        assert not cluster.work.ends["lost"]
        assert claim["status"]["nodeName"] not in cluster.nodes()


def test_a_restarted_database_stays_off_the_node_of_runners():
    with site() as cluster:
        start_database_and_runners(cluster)
        cluster.work.submit("EphemeralRunner", 20 * MINUTE)
        cluster.run(4 * MINUTE)
        before = cluster.nodes_of("db")
        ending = {"deletionTimestamp": stamp(cluster.cluster.now()), "deletionGracePeriodSeconds": 30}
        cluster.cluster.change(f"{IN_DEFAULT}/pods/db-0", {"metadata": ending})
        cluster.run(10)
        cluster.cluster.remove(f"{IN_DEFAULT}/pods/db-0")
        cluster.run(3 * MINUTE)
        assert cluster.nodes_of("db") == before
