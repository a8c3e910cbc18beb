"""Jobs and runners that request too little are known between their runs, until their request is raised."""

import pytest

from agent.cli.workloads_report import _analyze_running_pods
from agent.core.forecast.jobs_without_requests import find_unsized_jobs
from agent.core.forecast.low_memory_requests import find_low_requests
from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload
from agent.core.state.cluster import ClusterState
from agent.model.inputs.memory_usage import MemoryPeak
from agent.model.inputs.stored_state import StateConfigMap
from tests.build import NOW, pod, snapshot
from tests.core.forecast.fixed_workers.removable_workers_helpers import fixed

RUNNER = "EphemeralRunner default/ci-x7k2p-runner"


def world(*keys, pods=()):
    peaks = StateConfigMap(peak_memory=dict.fromkeys(keys, (MemoryPeak(NOW.date(), 1500, 1888),)))
    return snapshot(nodes=(fixed("a"), fixed("b", "gpu")), pods=tuple(pods), configmap=peaks)


def advice(*arguments):
    return [(str(one.workload), one.is_request_known, one.advised_mib) for one in find_low_requests(*arguments)]


def test_runner_is_listed_between_runs_but_deleted_workloads_are_not():
    known = world(RUNNER, "Deployment default/deleted", "CronJob default/deleted", "Job default/once")
    assert advice(known, []) == [(RUNNER, False, 1888)]
    assert find_unsized_jobs(ClusterState.of(known), [], {"a"}) == [RUNNER]


def test_cron_job_does_not_count_as_deleted_if_cron_jobs_cannot_be_read():
    too_low, notes = _analyze_running_pods(world("CronJob default/report"), None, None)
    assert [str(one.workload) for one in too_low] == ["CronJob default/report"]
    assert any("CronJob default/report request no memory" in note for note in notes)


@pytest.mark.parametrize(
    ("key", "kind"), [(RUNNER, "AutoscalingRunnerSet"), ("CronJob default/ci", "CronJob")], ids=["runner", "cron"]
)
def test_pod_template_shows_whether_the_request_has_been_raised(key, kind):
    def seen(memory):
        idle = [IdleWorkload(kind, pod("ci", memory=memory))]
        return advice(world(key), idle), find_unsized_jobs(ClusterState.of(world(key)), idle, {"a"})

    assert seen("0") == ([(key, True, 1888)], [f"{kind} default/ci"])
    assert seen("64Mi") == ([(key, True, 1888)], [key])
    assert seen("1888Mi") == ([], [])


def test_without_a_template_the_last_pod_shows_whether_the_request_has_been_raised():
    def last(memory):
        fields = {"owner_kind": "Task", "owner_uid": "t", "restart_policy": "Never", "phase": "Succeeded"}
        return pod("build-1", memory=memory, node="a", **fields)

    assert advice(world("Task default/build", pods=[last("2Gi")])) == []
    assert find_unsized_jobs(ClusterState.of(world(pods=[last("0")])), [], {"a"}) == ["Task default/build"]


def test_a_job_that_was_never_measured_is_named_only_for_workers_that_could_run_it():
    idle = [IdleWorkload(kind, pod("report", memory="0")) for kind in ("CronJob", "Deployment")]
    cluster = ClusterState.of(world())
    assert find_unsized_jobs(cluster, idle, {"a"}) == ["CronJob default/report"]
    assert find_unsized_jobs(cluster, idle, {"b"}) == []


@pytest.mark.parametrize("kind", ["ReplicaSet", "Cluster"])
def test_server_that_uses_more_than_it_requests_is_not_listed_as_a_job(kind):
    server = pod("db-1", memory="0", node="a", owner_kind=kind, owner_uid="db")
    known = snapshot(nodes=(fixed("a"),), pods=(server,), used_memory={server.key: 1 << 30})
    assert find_low_requests(known, [])
    assert find_unsized_jobs(ClusterState.of(known), [], {"a"}) == []
