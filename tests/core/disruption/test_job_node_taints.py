"""Server pods are kept off nodes that run only Jobs, unless they would wait too long or their workload is down."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.scheduling.unrepeatable_work import arrived_after_finishing_taint
from agent.model import names
from agent.model.actions import SetFinishing
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import DaemonSet, Taint, Toleration, Workload
from tests.build import NOW, ZONE_C, meta, pod
from tests.core.disruption.rules_disruption_helpers import ANY, OLD, going, own, running, small, world

FOR_JOBS = (Taint(names.FINISHING_TAINT, "NoSchedule", "Jobs"),)
RUNNER = running("runner", cpu="2500m", restart_policy="Never", started_at=NOW)
DATABASE = running("db-0", cpu="1800m", owner_kind="StatefulSet", owner_uid="db")
SERVERS = own(2, DATABASE, running("web-1", cpu="10m", memory="10Mi", owner_uid="web"))


def new(name, seconds=0, **fields):
    about = meta(name, namespace="default", created_at=NOW - timedelta(seconds=seconds))
    return pod(name, cpu="500m", memory="100Mi", meta=about, **fields)


def outcome(*on_node, taints=FOR_JOBS, servers=SERVERS, **fields):
    """Return the values that the taint is set to, and the number of launches."""
    plan = decide(world(own(1, *on_node, kind="t3.xlarge", taints=taints), servers, **fields))
    return [action.value for action in plan.actions if isinstance(action, SetFinishing)], len(plan.launches)


def test_a_node_with_only_jobs_is_tainted_if_a_single_replica_could_land_on_it():
    assert outcome(RUNNER, taints=()) == (["Jobs"], 0)
    assert outcome(RUNNER) == ([], 0)
    elsewhere = own(2, replace(DATABASE, node_selector={names.INSTANCE_TYPE: "t3.large"}))
    assert outcome(RUNNER, taints=(), servers=elsewhere) == ([], 0)


def test_a_rollout_and_a_new_workload_get_another_node():
    assert outcome(RUNNER, pods=(new("web-2", owner_uid="web"),)) == ([], 1)
    preview = {"preview": Workload(meta("preview", created_at=NOW), "StatefulSet", ())}
    assert outcome(RUNNER, pods=(new("preview-0", owner_uid="preview"),), workloads=preview) == ([], 1)


def test_a_rollout_takes_the_small_node_of_its_migration_job():
    pools = (replace(ANY, consolidate_after_seconds=600),)
    emptied = own(1, taints=FOR_JOBS, last_pod_event_at=NOW)
    plan = decide(world(emptied, SERVERS, pods=(new("web-2", owner_uid="web"),), pools=pools))
    assert not plan.launches
    assert [action.value for action in plan.actions if isinstance(action, SetFinishing)] == [""]
    database = new("db-1", owner_kind="StatefulSet", owner_uid="db")
    assert decide(world(emptied, SERVERS, pods=(database,), pools=pools)).launches


OPENED_FOR = {
    "a Job": {"pods": (new("job", restart_policy="Never"),)},
    "a server that has waited": {"pods": (new("web-2", 180, owner_uid="web"),)},
    "a server at a limit": {"pods": (new("web-2", owner_uid="web"),), "pools": (replace(ANY, limits={"nodes": 2}),)},
    "a workload that is down": {
        "pods": (new("cache-0", owner_uid="cache"),),
        "workloads": {"cache": Workload(meta("cache", created_at=OLD), "StatefulSet", ())},
    },
    "a new DaemonSet": {"daemonsets": (DaemonSet(meta("logs", uid="logs"), new("logs")),)},
    "a pause": {"configmap": StateConfigMap(paused=True)},
}


@pytest.mark.parametrize("case", OPENED_FOR)
def test_jobs_taint_is_removed_when_a_pod_needs_the_node_or_joinery_is_paused(case):
    assert outcome(RUNNER, **OPENED_FOR[case]) == ([""], 0)


def test_jobs_taint_is_removed_from_node_with_server_or_long_running_job():
    assert outcome(RUNNER, small("server")) == ([""], 0)
    assert outcome(replace(RUNNER, started_at=NOW - timedelta(days=3))) == ([""], 0)


def test_empty_job_node_is_removed_after_consolidate_after_like_any_other():
    empty = own(1, taints=FOR_JOBS, last_pod_event_at=NOW - timedelta(seconds=60))
    for seconds, expected in ((600, {}), (30, {"workers-1": "Empty"})):
        pools = (replace(ANY, consolidate_after_seconds=seconds),)
        assert going(decide(world(empty, SERVERS, pools=pools))) == expected


def test_spot_interruption_untaints_job_nodes_for_displaced_server_pods():
    server = running("web-1", cpu="500m", memory="100Mi", owner_uid="web")
    reclaimed = own(3, server, labels={names.CAPACITY_TYPE: "spot"}, interruption=NOW)
    of_jobs = own(1, RUNNER, kind="t3.xlarge", taints=FOR_JOBS)
    plan = decide(world(of_jobs, own(2, DATABASE), reclaimed))
    assert not plan.launches
    assert [action.value for action in plan.actions if isinstance(action, SetFinishing)] == [""]


@pytest.mark.parametrize("database", [(), (replace(DATABASE, ready=False),)], ids=["gone", "not ready"])
def test_jobs_taint_is_kept_while_database_restarts(database):
    assert outcome(RUNNER, servers=own(2, *database)) == ([], 0)


def test_the_taint_is_set_in_the_zone_of_the_database():
    there = {names.ZONE: ZONE_C}
    beside = own(3, running("other", cpu="2500m", restart_policy="Never"), kind="t3.xlarge", labels=there)
    database = own(2, replace(DATABASE, node_selector=there), labels=there)
    plan = decide(world(own(1, RUNNER, kind="t3.xlarge"), database, beside))
    assert [action.node.name for action in plan.actions if isinstance(action, SetFinishing)] == [beside.node.name]


def test_node_whose_job_populates_a_volume_is_not_tainted():
    filling = replace(RUNNER, owner_kind="Job", claims=("db-2",))
    assert outcome(filling, taints=()) == ([], 0)
    assert outcome(filling) == ([""], 0)
    assert outcome(filling, small("build", restart_policy="Never")) == ([], 0)


@pytest.mark.parametrize(("owner", "claim"), [("Job", "runner-work"), ("EphemeralRunner", "shared-cache")])
def test_runners_with_ephemeral_volumes_or_a_cache_get_the_taint(owner, claim):
    assert outcome(replace(RUNNER, owner_kind=owner, claims=(claim,)), taints=()) == (["Jobs"], 0)


@pytest.mark.parametrize(("value", "is_late"), [("Jobs", False), ("Drifted", True)])
def test_runner_counts_as_late_arrival_under_drift_taint_but_not_under_jobs_taint(value, is_late):
    node = own(1, taints=(replace(FOR_JOBS[0], value=value),)).node
    node = replace(node, meta=replace(node.meta, annotations={names.FINISHING_SINCE: OLD.isoformat()}))
    runner = new("runner", restart_policy="Never", tolerations=(Toleration(operator="Exists"),))
    assert arrived_after_finishing_taint(runner, node) == is_late
