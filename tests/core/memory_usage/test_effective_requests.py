"""A pod counts for its measured peak wherever that exceeds its request."""

from datetime import timedelta

import msgspec
import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.explanations.pods import explain_pod
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.core.memory_usage.peak_history import MAX_STORED_WORKLOADS
from agent.core.memory_usage.safety_margin import MIB
from agent.core.state.cluster import ClusterState
from agent.core.state_in_configmap import plan_state_write
from agent.kube.state_configmap import PEAK_MEMORY_KEY, decode_state_configmap
from agent.model import names
from agent.model.actions import RelabelNode
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.memory_usage import MemoryPeak
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import DaemonSet, Service, Taint
from agent.model.scheduling_constraints import Requirement
from agent.report.plans import snapshot_file
from agent.report.problems.out_of_memory import find_out_of_memory_problems
from agent.wire import pod as read_pod
from tests.build import NOW, conditions, meta, pod
from tests.core.disruption.rules_disruption_helpers import ANY, OLD, READY, going, own, running, world
from tests.core.memory_usage.used_memory_helpers import DAY, EVICTED, TODAY, bought, counted, replica, stored, using

DRIFTED = {"conditions": conditions(*READY, "Drifted", at=OLD)}
ONLY_MEDIUM = replace(ANY, requirements=(Requirement(names.INSTANCE_TYPE, "In", ("t3.medium",)),))


def waiting(name, memory="0"):
    return pod(name, cpu="100m", memory=memory, owner_uid=name.rpartition("-")[0])


def agent_pod(number):
    return running(f"agent-{number}", cpu="0", memory="100Mi", owner_kind="DaemonSet", owner_uid="uid-agent")


AGENT = DaemonSet(meta("agent", namespace="default"), pod("agent", cpu="0", memory="100Mi"))


def test_consolidation_sizes_the_new_node_for_measured_memory_use():
    cluster = world(own(1, replica("web-v1-0"), replica("web-v1-1"), kind="t3.xlarge"))
    assert bought(decide(cluster)) == ["t3.medium"]
    assert bought(decide(replace(cluster, used_memory=using(web_v1_0=2500, web_v1_1=2500)))) == ["t3.large"]


def test_count_used_memory_false_sizes_nodes_by_requests_only():
    cluster = world(pods=[waiting("web-v1-0")], configmap=stored(6000))
    assert bought(decide(cluster)) == ["t3.large"]
    assert bought(decide(replace(cluster, settings=DecisionSettings(count_used_memory=False)))) == ["t3.medium"]


def test_accurate_requests_change_no_plan_and_write_nothing():
    cluster = world(own(1, replica("web-v1-0", "1900Mi"), replica("web-v1-1", "1900Mi"), kind="t3.xlarge"))
    measured = decide(replace(cluster, used_memory=using(web_v1_0=1900, web_v1_1=1899)))
    assert measured == decide(cluster)
    assert not plan_state_write(measured)


def test_the_peak_outlasts_a_deploy_and_a_change_of_leader():
    plan = decide(world(own(1, replica("web-v1-0")), used_memory=using(web_v1_0=4000)))
    (action,) = plan_state_write(plan)
    config_map = msgspec.json.encode({"metadata": {"name": "x"}, "data": {PEAK_MEMORY_KEY: action.peak_memory}})
    assert bought(decide(world(pods=[waiting("web-v2-0")], configmap=decode_state_configmap(config_map)))) == [
        "t3.large"
    ]


def test_new_node_is_sized_for_the_measured_use_of_its_daemonsets():
    full = own(1, agent_pod(1), replica("db-v1-0", "7Gi"))
    cluster = world(full, pods=[waiting("web-v1-0", "3Gi")], daemonsets=(AGENT,))
    assert bought(decide(cluster)) == ["t3.medium"]
    assert bought(decide(replace(cluster, used_memory=using(agent_1=900)))) == ["t3.large"]


@pytest.mark.parametrize("replicas", [2, 3, 10])
def test_one_leaking_replica_counts_only_for_itself(replicas):
    pods = [replica(f"web-v1-{number}", "256Mi") for number in range(replicas)]
    used = {one.key: 200 * MIB for one in pods} | using(web_v1_0=5000)
    cluster = world(own(1, *pods, kind="t3.xlarge"), pods=[waiting("web-v1-new", "256Mi")], used_memory=used)
    assert sorted(counted(cluster).values()) == [*replicas * [256], 5024]


def test_peak_of_one_evicted_replica_does_not_apply_to_the_other_replicas():
    gone = replica("web-v1-9", node="gone", eviction=EVICTED.format(5000 << 10, 0), ready_since=NOW)
    cluster = world(own(1, *(replica(f"web-v1-{number}") for number in range(3))), evicted_pods=(gone,))
    assert set(counted(cluster).values()) == {0}


@pytest.mark.parametrize("replicas", [2, 3])
def test_peak_of_one_oom_killed_replica_does_not_apply_to_the_other_replicas(replicas):
    others = [replica(f"web-v1-{number}") for number in range(1, replicas)]
    used = {one.key: 200 * MIB for one in others} | using(web_v1_0=5000)
    cluster = world(own(1, replica("web-v1-0", oom_kill=(NOW, 0)), *others, kind="t3.xlarge"), used_memory=used)
    assert sorted(counted(cluster).values()) == [*(replicas - 1) * [256], 5024]


@pytest.mark.parametrize(("seconds_older", "mib"), [(3600, 256), (-5, 6272)], ids=["another replica", "its successor"])
def test_peak_of_an_evicted_pod_applies_to_its_replacement_but_not_to_another_replica(seconds_older, mib):
    gone = replica("web-v1-9", node="gone", eviction=EVICTED.format(5000 << 10, 0), ready_since=NOW)
    about = meta("web-v1-0", namespace="default", created_at=NOW - timedelta(seconds=seconds_older))
    cluster = world(own(1, replica("web-v1-0", meta=about)), evicted_pods=(gone,), used_memory=using(web_v1_0=200))
    assert counted(replace(cluster, now=NOW + timedelta(minutes=1))) == {"web-v1-0": mib}


def test_when_the_highest_peak_expires_the_next_highest_counts():
    memory, seen = InProcessState(), []
    for day, used in enumerate([2048, 512, 1024, *8 * [128]]):
        cluster = world(own(1, replica("web-v1-0")), used_memory=using(web_v1_0=used), now=NOW + day * DAY)
        after = with_used_memory(replace(cluster, in_process_state=memory))
        memory = after.in_process_state
        seen.append(after.pods[0].requests.memory_bytes // MIB)
    assert seen == [*8 * [2560], 1280, 1280, 160]


def test_peaks_do_not_expire_while_the_metrics_api_fails():
    cluster = world(own(1, replica("web-v1-0")), configmap=stored(2560, day=TODAY - 30 * DAY))
    assert counted(cluster) == {"web-v1-0": 2560}
    assert not plan_state_write(decide(cluster))


@pytest.mark.parametrize(
    ("used", "day", "is_written"),
    [(900, TODAY, False), (1060, TODAY, False), (1300, TODAY, True), (900, TODAY - DAY, True)],
)
def test_peaks_are_written_when_they_rise_by_a_tenth_and_else_once_a_day(used, day, is_written):
    cluster = world(own(1, replica("web-v1-0")), used_memory=using(web_v1_0=used), configmap=stored(1280, day=day))
    assert bool(plan_state_write(decide(cluster))) == is_written


def test_the_stored_peaks_of_many_workloads_fit_in_half_a_config_map():
    week = tuple(MemoryPeak(TODAY - days * DAY, 10_000 + days, 20_000 + days) for days in range(7, -1, -1))
    peaks = {f"StatefulSet monitoring/prometheus-{number}": week for number in range(2 * MAX_STORED_WORKLOADS)}
    (action,) = plan_state_write(decide(world(in_process_state=InProcessState(peak_memory=peaks))))
    assert len(action.peak_memory) < 1 << 19
    written = StateConfigMap(
        peak_memory=msgspec.json.decode(action.peak_memory, type=dict[str, tuple[MemoryPeak, ...]])
    )
    assert not plan_state_write(decide(world(in_process_state=InProcessState(peak_memory=peaks), configmap=written)))


@pytest.mark.parametrize("used", [2900, 3400, 3900])
def test_a_cache_that_fills_its_node_gets_the_same_size_at_an_upgrade(used):
    node = own(1, replica("db-v1-0", "1Gi"), agent_pod(1), kind="t3.medium", **DRIFTED)
    assert bought(decide(world(node, used_memory=using(db_v1_0=used), daemonsets=(AGENT,)))) == ["t3.medium"]


@pytest.mark.parametrize(("first", "second", "request_mib"), [(1700, 1700, 0), (3200, 200, 512)])
def test_caches_and_their_neighbours_get_the_same_size_at_an_upgrade(first, second, request_mib):
    node = own(1, replica("db-v1-0"), replica("other-v1-0", f"{request_mib}Mi"), kind="t3.medium", **DRIFTED)
    assert bought(decide(world(node, used_memory=using(db_v1_0=first, other_v1_0=second)))) == ["t3.medium"]


def test_a_neighbour_that_requests_too_much_does_not_make_a_pod_look_small():
    node = own(1, replica("db-v1-0"), replica("other-v1-0", "3500Mi"), kind="t3.medium")
    assert counted(world(node, used_memory=using(db_v1_0=1280, other_v1_0=500)))["db-v1-0"] == 1600


def test_a_spike_of_one_replica_still_counts_after_it_has_passed():
    cluster = world(own(1, replica("web-v1-0", "256Mi"), replica("web-v1-1", "256Mi")))
    memory = decide(replace(cluster, used_memory=using(web_v1_0=4096, web_v1_1=200))).in_process_state
    calm = replace(cluster, used_memory=using(web_v1_0=200, web_v1_1=200), in_process_state=memory)
    assert counted(calm) == {"web-v1-0": 4096, "web-v1-1": 256}
    assert counted(replace(calm, now=NOW + 8 * DAY)) == {"web-v1-0": 256, "web-v1-1": 256}


def test_a_new_limit_or_a_request_that_covers_the_peak_applies_at_once():
    pods = [replica("web-v2-0", limit_bytes=512 * MIB), replica("web-v3-0", "4096Mi")]
    assert counted(world(own(1, *pods), configmap=stored(5120))) == {"web-v2-0": 512, "web-v3-0": 4096}


def test_a_pod_that_has_outgrown_its_node_gets_a_larger_one():
    gone = replica("db-v1-0", node="gone", eviction=EVICTED.format(3500 << 10, 0), ready_since=NOW)
    assert bought(decide(world(pods=[waiting("db-v1-1")], evicted_pods=(gone,)))) == ["t3.large"]


def test_measured_use_alone_causes_no_eviction():
    pods = [replica(f"web-v1-{number}") for number in range(3)]
    plan = decide(world(own(1, *pods, kind="t3.medium"), configmap=stored(3000)))
    assert (going(plan), plan.launches) == ({}, ())


def test_pending_pod_whose_peak_fits_no_instance_type_gets_the_largest():
    assert bought(decide(world(pods=[waiting("web-v1-0")], configmap=stored(20_000)))) == ["t3.xlarge"]


def test_a_limit_that_allows_the_requests_leaves_no_pod_pending():
    pods = [waiting(f"web-v1-{number}") for number in range(8)]
    plan = decide(world(pods=pods, configmap=stored(3000), pools=(replace(ANY, limits={"cpu": 2000}),)))
    assert (bought(plan), plan.scheduling_failures) == (["t3.large"], ())


def test_daemonset_memory_use_leaves_no_pod_with_accurate_requests_pending():
    full = own(1, agent_pod(1), replica("db-v1-0", "3800Mi"), kind="t3.medium")
    about = {"daemonsets": (AGENT,), "used_memory": using(agent_1=400), "pools": (ONLY_MEDIUM,)}
    assert bought(decide(world(full, pods=[waiting("db-v1-1", "3800Mi")], **about))) == ["t3.medium"]


def test_measured_use_does_not_block_replacing_a_drifted_node():
    node = own(1, replica("web-v1-0"), kind="t3.medium", **DRIFTED)
    plan = decide(world(node, configmap=stored(5000), pools=(ONLY_MEDIUM,)))
    assert (going(plan), bought(plan)) == ({"workers-1": "Drifted"}, ["t3.medium"])


def test_measured_use_of_another_pod_does_not_block_drift_in_a_static_pool():
    node = own(1, replica("db-v1-0", "256Mi"), replica("web-v1-0", "700Mi"), kind="t3.medium", **DRIFTED)
    plan = decide(world(node, used_memory=using(db_v1_0=2900), pools=(replace(ONLY_MEDIUM, replicas=1),)))
    assert (going(plan), bought(plan)) == ({"workers-1": "Drifted"}, ["t3.medium"])


def test_pod_too_large_for_any_new_node_is_unschedulable_and_reason_shows_use_and_request():
    worker = own(1, replica("web-v1-0", "512Mi"), labels={names.REPLACE_LABEL: ""})
    cluster = world(worker, configmap=stored(5120), pools=(ONLY_MEDIUM,), claims=(), instances=())
    plan = decide(cluster)
    assert not plan.launches
    assert "Joinery counts it as 5Gi of memory based on its measured usage, but it requests 512Mi" in str(
        plan.scheduling_failures[0].reasons[0][1]
    )


@pytest.mark.parametrize("other", ["api-v1-0", "zoo-v1-0"])
@pytest.mark.parametrize("other_request", ["5Gi", "6Gi"])
def test_unschedulable_reason_quotes_measured_memory_only_for_the_pod_that_uses_it(other, other_request):
    worker = own(1, replica("web-v1-0", "512Mi"), replica(other, other_request), labels={names.REPLACE_LABEL: ""})
    plan = decide(world(worker, configmap=stored(5120), pools=(ONLY_MEDIUM,), claims=(), instances=()))
    messages = {failure.pod: failure.reasons[0][1].message for failure in plan.scheduling_failures}
    assert (
        "counts it as 5Gi of memory based on its measured usage, but it requests 512Mi" in messages["default/web-v1-0"]
    )
    assert "measured" not in messages[f"default/{other}"]


def test_check_for_colocated_replicas_uses_requests_like_kube_scheduler_does():
    def web(name):
        return replica(name, meta=meta(name, namespace="default", labels={"app": "web"}, created_at=OLD))

    stays = {"annotations": {names.DO_NOT_DISRUPT: "true"}}
    beside = own(2, web("web-v1-1"), replica("hog-v1-0"), **stays)
    fuller = own(3, running("db", cpu="1500m", memory="5Gi"), **stays)
    service = Service(meta("web", namespace="default"), "Service", (Requirement("app", "In", ("web",)),))
    used = using(web_v1_0=1000, web_v1_1=1000, hog_v1_0=5500)
    plan = decide(world(own(1, web("web-v1-0")), beside, fuller, services=(service,), used_memory=used))
    assert bought(plan) == ["t3.medium"]


def test_measured_use_does_not_block_uncordoning_a_worker_for_a_pod_with_no_other_node():
    worker = own(1, replica("db-v1-0", "512Mi"), labels={names.REPLACE_LABEL: ""}, unschedulable=True)
    about = replace(worker.node.meta, annotations={names.CORDONED_AT: OLD.isoformat()})
    worker = worker._replace(node=replace(worker.node, meta=about))
    pending = pod(memory="1Gi", meta=meta("web", namespace="default", created_at=OLD))
    cluster = world(worker, pods=[pending], pools=(replace(ANY, limits={"cpu": 0}),), claims=(), instances=())
    plan = decide(replace(cluster, used_memory=using(db_v1_0=6000)))
    assert {names.REPLACE_LABEL: names.REPLACE_WAITING} in [
        one.labels for one in plan.actions if isinstance(one, RelabelNode)
    ]


def test_a_saved_snapshot_repeats_the_decision_and_its_explanation():
    cluster = world(own(1, replica("db-v1-0")), pods=[waiting("web-v1-0")], configmap=stored(6144))
    cluster = replace(cluster, used_memory=using(db_v1_0=3000))
    again = snapshot_file.decode(snapshot_file.encode(cluster))
    assert decide(again) == decide(cluster)
    assert bought(decide(again)) == ["t3.large", "t3.medium"]
    explained = explain_pod(again, decide(again), "default/web-v1-0")
    assert (
        explained.used_memory == "Joinery counts it as 6Gi of memory based on its measured usage, but it requests none"
    )


def troubles(cluster):
    return [one.message for one in find_out_of_memory_problems(ClusterState.of(cluster), decide(cluster))]


def killed(limit=None, exit_code=137):
    """Return a pod as the API server has it, whose container the kernel has just killed."""
    end = {"terminated": {"reason": "OOMKilled", "exitCode": exit_code, "finishedAt": NOW.isoformat()}}
    resources = {"requests": {"memory": "128Mi"}, "limits": {"memory": limit} if limit else {}}
    owner = {"kind": "StatefulSet", "name": "db", "uid": "db", "controller": True}
    body = {
        "metadata": {"name": "db-0", "namespace": "default", "uid": "db-0", "ownerReferences": [owner]},
        "spec": {"containers": [{"name": "main", "resources": resources}]},
        "status": {"containerStatuses": [{"name": "main", "restartCount": 1, "lastState": end}]},
    }
    return read_pod(msgspec.json.encode(body))


def test_first_memory_eviction_is_reported_as_a_problem_for_an_hour():
    gone = replica("web-v1-0", "128Mi", node="worker", eviction=EVICTED.format(1280 << 10, "128Mi"), ready_since=NOW)
    (message,) = troubles(world(evicted_pods=(gone,)))
    assert "Deployment default/web used 1280Mi and requests 128Mi, so set its memory request to 1600Mi" in message
    assert not troubles(world(evicted_pods=(gone,), now=NOW + timedelta(hours=1)))


@pytest.mark.parametrize(("request_now", "is_trouble"), [("128Mi", True), ("1Gi", True), ("1600Mi", False)])
def test_problem_is_cleared_when_the_request_covers_the_measured_use(request_now, is_trouble):
    gone = replica("web-v1-0", "128Mi", node="worker", eviction=EVICTED.format(1280 << 10, "128Mi"), ready_since=NOW)
    cluster = world(evicted_pods=(gone,), pods=[waiting("web-v2-0", request_now)])
    assert bool(troubles(cluster)) is is_trouble


@pytest.mark.parametrize(
    ("limit", "taints", "is_trouble"),
    [
        (None, (), True),
        ("1Gi", (), False),
        ("64Gi", (), True),
        ("1Gi", (Taint("node.kubernetes.io/memory-pressure", "NoSchedule"),), True),
    ],
)
def test_oom_kill_is_a_problem_unless_the_container_only_hit_its_own_limit(limit, taints, is_trouble):
    said = troubles(world(own(1, killed(limit), taints=taints), used_memory=using(db_0=900)))
    assert ["StatefulSet default/db used 900Mi and requests 128Mi" in one for one in said] == [True] * is_trouble


@pytest.mark.parametrize(("nodes", "mib"), [((1, 1, 1), 100), ((1, 2, 3), 3136)], ids=["one node", "most nodes"])
def test_daemonset_peak_applies_to_all_nodes_only_if_it_outgrows_most_nodes(nodes, mib):
    machines = [own(number, agent_pod(number)) for number in range(4)]
    ended = {"eviction": EVICTED.format(2500 << 10, "100Mi"), "ready_since": NOW}
    gone = (replace(agent_pod(10 + n), node_name=machines[at].node.name, **ended) for n, at in enumerate(nodes))
    used = using(**{f"agent_{number}": 50 for number in range(4)})
    cluster = world(*machines, evicted_pods=tuple(gone), used_memory=used, daemonsets=(AGENT,))
    assert set(counted(cluster).values()) == {mib}
    assert ("request to 3136Mi" if mib > 100 else "set a memory limit") in troubles(cluster)[0]


def test_exit_code_zero_is_not_an_oom_kill_whatever_reason_the_runtime_gives():
    assert not troubles(world(own(1, killed(exit_code=0)), used_memory=using(db_0=900)))


def test_the_advised_request_stays_within_the_limit():
    gone = replace(killed("1Gi"), node_name="worker", eviction=EVICTED.format(900 << 10, "128Mi"), ready_since=NOW)
    assert "set its memory request to 1024Mi" in troubles(world(evicted_pods=(gone,)))[0]


def test_other_pod_is_blamed_if_the_oom_killed_pod_was_within_its_request():
    (message,) = troubles(world(own(1, killed(), replica("hog-v1-0")), used_memory=using(db_0=100, hog_v1_0=7000)))
    assert "Deployment default/hog used 7000Mi and requests none" in message


def test_message_says_so_if_the_memory_use_was_never_measured():
    (message,) = troubles(world(own(1, killed())))
    assert "memory request of StatefulSet default/db; Joinery has no measurement" in message


def test_unmeasured_replicas_do_not_hide_the_measured_one_after_an_eviction():
    measured, unmeasured = own(1, replica("web-v1-0")), own(2, *(replica(f"web-v1-{n}") for n in (1, 2, 4)))
    victim = replica("web-v1-3", node=measured.node.name, eviction=EVICTED.format(900 << 10, 0), ready_since=NOW)
    plan = decide(world(measured, unmeasured, evicted_pods=(victim,), used_memory=using(web_v1_0=900)))
    assert [peak.used_mib for peak in plan.in_process_state.peak_memory.get("Deployment default/web", ())] == [900]


def test_one_evicted_pod_does_not_size_all_replicas_if_only_its_replacement_is_measured():
    replacement = replica("web-v1-5", meta=meta("web-v1-5", namespace="default", created_at=NOW))
    measured, unmeasured = own(1, replacement), own(2, *(replica(f"web-v1-{n}") for n in (1, 2, 4)))
    victim = replica("web-v1-3", node=measured.node.name, eviction=EVICTED.format(7000 << 10, 0), ready_since=NOW)
    plan = decide(world(measured, unmeasured, evicted_pods=(victim,), used_memory=using(web_v1_5=100)))
    assert [peak.used_mib for peak in plan.in_process_state.peak_memory["Deployment default/web"]] == [100]
