"""Nodes whose memory is full get a taint, and a pod that runs out of memory again gets reserved capacity."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.forecast.low_memory_requests import find_low_requests
from agent.core.memory_usage.safety_margin import MIB
from agent.core.state.cluster import ClusterState
from agent.core.state.kubelet_evictions import recent_evictions
from agent.model import names
from agent.model.actions import EvictPod, SetMemoryFull
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Job
from agent.model.scheduling_constraints import Requirement
from agent.report.problems.out_of_memory import find_out_of_memory_problems
from tests.build import NOW, TYPES, meta, pod
from tests.core.disruption.rules_disruption_helpers import ANY, own, running, world
from tests.core.memory_usage.used_memory_helpers import EVICTED, bought, counted, replica, stored, using

MINUTE = timedelta(minutes=1)
KEEPING = replace(ANY, consolidate_after_seconds=None)


def taints(snapshot):
    return {a.node.name: a.is_full for a in decide(snapshot).actions if isinstance(a, SetMemoryFull)}


def filled(memory="0", mib=6000, **fields):
    """Return a t3.large whose only pod uses so much."""
    one = own(1, replica("web-v1-0", memory), **fields)
    return world(one, used_memory=using(web_v1_0=mib), pools=(KEEPING,)), one.node.name


def test_node_that_is_full_by_use_but_not_by_requests_gets_the_taint():
    cluster, name = filled()
    assert taints(cluster) == {name: True}
    assert taints(replace(cluster, claims=(), instances=())) == {name: True}


@pytest.mark.parametrize(("memory", "mib"), [("6000Mi", 6000), ("5500Mi", 6000), ("0", 2500)])
def test_node_with_nearly_accurate_requests_or_free_memory_gets_no_taint(memory, mib):
    assert taints(filled(memory, mib)[0]) == {}


@pytest.mark.parametrize("change", [{"pools": ()}, {"settings": DecisionSettings(count_used_memory=False)}])
def test_without_a_pool_or_the_setting_the_taint_is_not_set_and_is_removed(change):
    assert taints(replace(filled()[0], claims=(), instances=(), **change)) == {}
    cluster, name = filled(has_memory_full_taint=True)
    assert taints(replace(cluster, claims=(), instances=(), **change)) == {name: False}


def test_taint_does_not_change_while_memory_use_is_near_the_threshold():
    assert taints(filled(mib=3800)[0]) == taints(filled(mib=3800, has_memory_full_taint=True)[0]) == {}


@pytest.mark.parametrize(("neighbour_mib", "is_full"), [(3400, True), (500, False)])
def test_requested_but_unused_memory_counts_as_free(neighbour_mib, is_full):
    one = own(1, replica("web-v1-0"), replica("api-v1-0", "3500Mi"))
    cluster = world(one, used_memory=using(web_v1_0=2200, api_v1_0=neighbour_mib), pools=(KEEPING,))
    assert bool(taints(cluster)) == is_full


@pytest.mark.parametrize(("minutes", "is_full"), [(4, False), (30, True)])
def test_a_short_job_changes_no_taint(minutes, is_full):
    job = replica("sync-v1-0", restart_policy="Never", started_at=NOW - minutes * MINUTE)
    cluster = world(
        own(1, replica("web-v1-0"), job), used_memory=using(web_v1_0=2000, sync_v1_0=2500), pools=(KEEPING,)
    )
    assert bool(taints(cluster)) == is_full


def test_the_control_plane_gets_no_taint():
    cluster, _ = filled(labels={names.CONTROL_PLANE: ""})
    assert taints(replace(cluster, claims=(), instances=())) == {}


def test_plans_use_the_free_capacity_of_a_tainted_node():
    cluster, name = filled(mib=4000, has_memory_full_taint=True)
    plan = decide(replace(cluster, pods=(*cluster.pods, pod("small", cpu="100m", memory="500Mi"))))
    assert [placement.node for placement in plan.placements] == [name]


def through(*snapshots):
    """Return the last snapshot with the memory that the decisions on the earlier ones have left."""
    memory = InProcessState()
    for snapshot in snapshots[:-1]:
        memory = decide(replace(snapshot, in_process_state=memory)).in_process_state
    return replace(snapshots[-1], in_process_state=memory)


def killed_twice(*others, seconds=120, used=None, **fields):
    """Return a t3.medium on which the kernel has killed db twice, last read at 1,500 MiB beside 500 MiB of side."""

    def after(at):
        pods = replica("db-v1-0", oom_kill=(at, 0), **fields), replica("side-v1-0")
        readings = used or using(db_v1_0=1500, side_v1_0=500)
        return world(own(1, *pods, kind="t3.medium"), *others, used_memory=readings, now=at, pools=(KEEPING,))

    return through(after(NOW - timedelta(seconds=seconds)), after(NOW))


def evicted(plan):
    return [action.pod.name for action in plan.actions if isinstance(action, EvictPod)]


def message(snapshot):
    (trouble,) = find_out_of_memory_problems(ClusterState.of(snapshot), decide(snapshot))
    return trouble.message


def test_container_oom_killed_twice_counts_for_the_nodes_remaining_memory_and_gets_a_node():
    cluster = killed_twice()
    plan = decide(cluster)
    assert (bought(plan), evicted(plan)) == (["t3.medium"], [])
    assert (
        plan.launches[0].reason.message
        == "the new node is for pod default/db-v1-0, which ran out of memory again on its current node"
    )
    (listed, _) = find_low_requests(replace(cluster, in_process_state=plan.in_process_state))
    assert listed.used_mib > 2700
    assert f"default/db used {listed.used_mib}Mi and requests none, so set its memory request to " in message(cluster)
    assert (
        f"request to {listed.advised_mib}Mi (usage plus headroom); "
        "Joinery reserves capacity for pod default/db-v1-0" in message(cluster)
    )


def sized(kind):
    """Return the instance type with the label of its memory."""
    label = Requirement(names.INSTANCE_MEMORY, "In", (str(kind.capacity.memory_bytes // MIB),))
    return replace(kind, requirements=(*kind.requirements, label))


def evicted_twice(memory, mib, *others, types=TYPES):
    """Return a cluster whose t3.medium has evicted a pod twice, and runs its successor."""
    pods = (
        replica("db-v1-2", memory, meta=meta("db-v1-2", namespace="default", created_at=NOW)),
        replica("side-v1-0", "3000Mi"),
    )
    full = own(1, *pods, kind="t3.medium", labels={names.INSTANCE_MEMORY: "4096"})
    about = {"node": full.node.name, "eviction": EVICTED.format(mib << 10, memory)}
    gone = tuple(replica(f"db-v1-{n}", memory, ready_since=NOW - (1 - n) * MINUTE, **about) for n in range(2))
    offered = {"default": tuple(map(sized, types))}
    return world(full, *others, evicted_pods=gone, pools=(KEEPING,), instance_types=offered)


@pytest.mark.parametrize(
    ("memory", "mib", "kind"), [("0", 1300, "t3.large"), ("0", 700, "t3.medium"), ("700Mi", 1300, "t3.medium")]
)
def test_pod_evicted_twice_gets_a_larger_node_only_if_its_use_far_exceeded_its_request(memory, mib, kind):
    assert bought(decide(evicted_twice(memory, mib))) == [kind]


@pytest.mark.parametrize("has_joined_since", [False, True])
@pytest.mark.parametrize(("other", "kind"), [("t3.xlarge", "t3.medium"), ("t3.large", "t3.large")])
def test_a_pod_that_is_evicted_again_gets_the_next_size_and_skips_none(has_joined_since, other, kind):
    cluster = evicted_twice("0", 1300, types=[one for one in TYPES if one.name in {"t3.medium", other}])
    if has_joined_since:
        [node] = cluster.nodes
        cluster = replace(cluster, nodes=(replace(node, meta=replace(node.meta, created_at=NOW - MINUTE / 2)),))
    assert bought(decide(cluster)) == [kind]


def test_the_next_size_follows_the_largest_node_that_was_too_small():
    cluster = evicted_twice("0", 2500)
    larger = own(2, replica("other-v1-0", "7000Mi"), kind="t3.large", labels={names.INSTANCE_MEMORY: "8192"})
    about = {"node": larger.node.name, "eviction": EVICTED.format(2500 << 10, "0")}
    there = replica("db-v1-3", "0", ready_since=NOW - MINUTE / 2, **about)
    cluster = replace(evicted_twice("0", 2500, larger), evicted_pods=(*cluster.evicted_pods, there))
    assert bought(decide(cluster)) == ["t3.xlarge"]


def test_pod_evicted_twice_uses_free_capacity_on_a_far_larger_node():
    roomy = own(2, kind="t3.xlarge", labels={names.INSTANCE_MEMORY: "16384"})
    assert not decide(evicted_twice("0", 1300, roomy)).launches


def test_oom_killed_replicas_that_shared_a_node_get_no_larger_node():
    def after(at):
        pods = (replica(f"db-v1-{n}", oom_kill=(at, 0)) for n in range(2))
        full = own(1, *pods, kind="t3.medium", labels={names.INSTANCE_MEMORY: "4096"})
        types = {"default": tuple(map(sized, TYPES))}
        return world(full, used_memory=using(db_v1_0=1700, db_v1_1=1700), now=at, instance_types=types)

    assert bought(decide(through(after(NOW - 2 * MINUTE), after(NOW)))) == ["t3.medium"]


def test_two_oom_kills_between_metric_readings_launch_no_node():
    cluster = killed_twice(seconds=30)
    assert not decide(cluster).launches
    assert "request to 1888Mi or more, since usage may have grown" in message(cluster)


def test_oom_killed_pod_is_evicted_only_once_its_old_node_is_tainted():
    cluster = killed_twice(own(2))
    old, new = cluster.nodes
    assert (taints(cluster), evicted(decide(cluster))) == ({old.name: True}, [])
    cluster = replace(cluster, nodes=(replace(old, has_memory_full_taint=True), new))
    assert (bought(decide(cluster)), evicted(decide(cluster))) == ([], ["db-v1-0"])
    assert not evicted(decide(replace(cluster, configmap=StateConfigMap(paused=True))))


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"empty_dir": "data", "owner_kind": "StatefulSet"}, "eviction may destroy its data"),
        ({"host_folder": "/srv/db", "owner_kind": "StatefulSet"}, "its data is on its node's disk"),
        ({"restart_policy": "OnFailure"}, "nothing would recreate it"),
    ],
)
def test_oom_killed_pod_that_is_unsafe_to_evict_is_not_evicted_and_gets_no_node(fields, why):
    cluster = killed_twice(**fields)
    assert (bought(decide(cluster)), evicted(decide(cluster))) == ([], [])
    assert f"does not move pod default/db-v1-0 to another node, because {why}" in message(cluster)


def test_capacity_remains_reserved_for_a_limited_time_until_the_replacement_pod_exists():
    before = killed_twice(own(2))
    memory = decide(before).in_process_state
    between = replace(before, pods=before.pods[1:], in_process_state=memory)
    assert [one.node for one in decide(between).placements] == [before.nodes[1].name]
    assert not decide(replace(between, now=NOW + 8 * MINUTE)).placements


def test_capacity_of_a_pod_that_is_not_evicted_yet_is_not_planned_for_other_pods():
    cluster = killed_twice()
    plan = decide(replace(cluster, pods=(*cluster.pods, pod("new", cpu="100m", memory="1Gi"))))
    assert [one.node for one in plan.placements] == [None, None]


def test_replacement_pod_is_not_consolidated_before_it_is_measured_even_after_a_restart():
    restarted = world(
        own(2, replica("db-v1-1"), kind="t3.xlarge"), configmap=StateConfigMap(stored=decide(killed_twice()).stored)
    )
    assert not decide(replace(restarted, now=NOW + 60 * MINUTE)).launches
    assert decide(replace(restarted, now=NOW + 90 * MINUTE)).launches


def test_reserved_capacity_is_reported_as_a_problem_and_released_after_a_day():
    before = killed_twice(own(2))
    later = replace(before, in_process_state=decide(before).in_process_state, now=NOW + timedelta(hours=5))
    assert f"Joinery reserves capacity for pod default/db-v1-0 on node {before.nodes[1].name}" in message(later)
    assert not decide(replace(later, now=NOW + timedelta(hours=26))).placements


def test_pod_that_grew_is_named_before_the_oom_killed_pod():
    pods = replica("side-v1-0", oom_kill=(NOW, 0)), replica("db-v1-0", "1920Mi")
    said = message(world(own(1, *pods, kind="t3.medium"), used_memory=using(db_v1_0=3220, side_v1_0=504)))
    assert said.index("default/db used 3220Mi and requests 1920Mi") < said.index("default/side used 504Mi")


def test_pods_rejected_for_memory_pressure_do_not_count_as_out_of_memory():
    refusal = "Pod was rejected: The node had condition: [MemoryPressure]. "
    cluster, name = filled(mib=7000)
    gone = tuple(replica(f"web-v1-{n}", node=name, eviction=refusal, ready_since=NOW - n * MINUTE) for n in (1, 3))
    assert not decide(replace(cluster, evicted_pods=gone, configmap=stored(9000))).launches


@pytest.mark.parametrize(("second_mib", "is_told"), [(3100, False), (6800, True)])
def test_pod_that_outgrows_node_after_node_gets_the_advice_to_set_a_limit(second_mib, is_told):
    def after(number, mib, at):
        gone = replica(f"web-v1-{number}", node=f"node{number}", eviction=EVICTED.format(mib << 10, 0), ready_since=at)
        return world(evicted_pods=(gone,), now=at)

    cluster = through(after(1, 3000, NOW - timedelta(hours=5)), after(2, second_mib, NOW))
    assert ("default/web keeps using up the memory of its nodes" in message(cluster)) == is_told


@pytest.mark.parametrize(
    "named",
    [
        "Container main was using 3400Mi, request is 2560Mi, has larger consumption of memory. ",
        "Container main was using 2949120Ki, request is 2040Mi, has larger consumption of memory. ",
        (
            "Pod web was using 3400Mi, request is 2560Mi, has larger consumption of memory. "
            "Container main was using 3400Mi, request is 0, has larger consumption of memory. "
        ),
    ],
    ids=["one container", "another keeps to its request", "a request of the pod"],
)
def test_the_kubelets_message_gives_the_use_of_the_whole_pod(named):
    said = f"The node was low on resource: memory. Threshold quantity: 100Mi, available: 82339Ki. {named}"
    gone = replica("web-v1-0", "2560Mi", node="gone", eviction=said, ready_since=NOW)
    assert [one.used_bytes for one in recent_evictions(world(evicted_pods=(gone,))).values()] == [3400 * MIB]


def test_peak_of_a_pod_on_an_unmeasured_node_does_not_expire():
    old = stored(4000, day=NOW.date() - timedelta(days=9))
    cluster = world(own(1, replica("web-v1-0")), own(2, replica("api-v1-0")), configmap=old)
    assert counted(replace(cluster, used_memory=using(api_v1_0=10)))["web-v1-0"] == 4000
    assert counted(replace(cluster, used_memory=using(api_v1_0=10, web_v1_0=100)))["web-v1-0"] == 128


def test_peak_of_one_large_build_applies_to_only_one_of_the_later_builds():
    jobs = {
        "job": Job(meta("build-1", namespace="default"), owner_uid="cron", owner_kind="CronJob", owner_name="build")
    }
    about = {"cpu": "100m", "memory": "0", "restart_policy": "Never", "owner_kind": "Job", "owner_uid": "job"}

    def run(number, mib):
        build = running(f"build-{number}", **about)
        return world(own(1, build, kind="t3.xlarge"), jobs=jobs, used_memory={build.key: mib * MIB})

    burst = world(pods=[pod(f"build-x{number}", **about) for number in range(4)], jobs=jobs)
    assert set(counted(through(run(1, 7000), burst)).values()) == {8768}
    assert sorted(counted(through(run(1, 7000), run(2, 300), run(3, 300), burst)).values()) == [384, 384, 384, 8768]
