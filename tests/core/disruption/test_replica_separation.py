"""If all replicas of a Deployment behind a Service share one node, one is handed over to another node."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.disruption.colocation_notes import status_notes
from agent.core.disruption.separation import replica_separation
from agent.core.explanations.nodes import explain_node
from agent.core.explanations.pods import explain_pod
from agent.core.forecast.future_cycles import run_forecast
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import of_kind
from agent.core.state.cluster import ClusterState
from agent.model import actions as a
from agent.model import names
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import DisruptionBudget, Taint
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement
from agent.report.plans.plan_text import render
from tests.build import NOW, claim, meta
from tests.core.disruption.replica_separation_helpers import (
    HAND_OVER,
    HOME,
    MINUTE,
    OTHER,
    POOL,
    as_fixed,
    cluster,
    full_other,
    home,
    other,
    released,
    replica,
    with_deployments,
)
from tests.core.disruption.rules_disruption_helpers import ANY, OLD, going, guard, own, small

WEB = (Requirement("app", "In", ("web",)),)
PROTECTED = {names.DO_NOT_DISRUPT: "true"}
DOWNTIME_POOL = replace(POOL, meta=replace(POOL.meta, annotations={names.ALLOW_DOWNTIME: "true"}))


def steps(snapshot):
    """Return the plan's actions that belong to a separation, as words."""
    words = []
    for action in decide(snapshot).actions:
        if isinstance(action, a.SetMoveTaint):
            words.append("taint" if action.is_tainted else "untaint")
        elif isinstance(action, a.HandOverPod):
            words.append("release")
        elif isinstance(action, a.ReturnPod):
            words.append("return")
        elif isinstance(action, a.Launch | a.EvictPod | a.DeletePod):
            words.append(type(action).__name__.lower())
    return words


def later(snapshot, delay, plan):
    """Return the snapshot after a delay, with the back-offs that the plan has stored."""
    return replace(snapshot, now=snapshot.now + delay, configmap=StateConfigMap(stored=plan.stored))


@pytest.mark.parametrize("as_worker", [lambda snapshot: snapshot, as_fixed], ids=["own node", "fixed worker"])
def test_the_node_is_tainted_first_and_then_the_youngest_pod_is_released(as_worker):
    assert steps(as_worker(cluster())) == ["taint"]

    pods = replica("web-0", ready_since=NOW - 6 * MINUTE), replica("web-1")
    tainted = as_worker(cluster(home(*pods, has_move_taint=True), other()))
    assert steps(tainted) == ["release"]
    (release,) = (action for action in decide(tainted).actions if isinstance(action, a.HandOverPod))
    assert release.pod.name == "web-0"
    assert release.reason.code == "ReplicasGathered"
    assert f"all 2 replicas of Deployment default/web run on node {HOME}" in release.reason.message


def test_replicas_are_left_alone_for_five_minutes():
    snapshot = cluster(home(replica("web-0"), replica("web-1", ready_since=NOW - 4 * MINUTE)), other())
    assert steps(snapshot) == []
    assert decide(snapshot).next_at == NOW + MINUTE
    assert steps(replace(snapshot, now=NOW + MINUTE)) == ["taint"]


def both(**fields):
    return home(replica("web-0", **fields), replica("web-1", **fields))


BLOCKED = {
    "one worker": cluster(home()),
    "a burst without a Service": cluster(home(), own(2, small("queue"))),
    "a second worker that is leaving": cluster(home(), other(taints=(Taint(names.DISRUPTED_TAINT, "NoSchedule"),))),
    "no Service": replace(cluster(), services=cluster().services[1:]),
    "an unready replica": cluster(home(replica("web-0"), replace(replica("web-1"), ready=False)), other()),
    "scaling up": with_deployments(cluster(), web=3),
    "a StatefulSet": cluster(both(owner_kind="StatefulSet", owner_uid="db"), other()),
    "data": cluster(both(host_folder="/srv/uploads"), other()),
    "a directory that they read on a fixed worker": as_fixed(cluster(both(read_only_host_path="/srv/www"), other())),
    "a directory on a fixed worker, with safe-to-evict": as_fixed(
        cluster(both(host_folder="/srv/www", annotations={names.SAFE_TO_EVICT: "true"}), other())
    ),
    "a volume": cluster(both(claims=("uploads",)), other()),
    "do-not-disrupt on the older pod": cluster(
        home(replica("web-0", annotations=PROTECTED), replica("web-1")), other()
    ),
    "do-not-disrupt on the node": cluster(home(annotations=PROTECTED), other()),
    "hand-over: false": cluster(both(annotations={names.HAND_OVER: "false"}), other()),
    "a closed PodDisruptionBudget": cluster(pdbs=(guard(0, selector=WEB),)),
    "a disruption budget": cluster(pools=(replace(POOL, budgets=(DisruptionBudget(nodes="0"),)),)),
    "a disruption budget, on a fixed worker": as_fixed(
        cluster(pools=(replace(POOL, budgets=(DisruptionBudget(nodes="0"),)),))
    ),
    "a pause": cluster(configmap=StateConfigMap(paused=True)),
    "allow-downtime": cluster(pools=(DOWNTIME_POOL,)),
    "allow-downtime, on a fixed worker": as_fixed(cluster(pools=(DOWNTIME_POOL,))),
    "handOver off": cluster(settings=replace(HAND_OVER, hand_over=False)),
    "maxNodes": cluster(home(), full_other(), settings=replace(HAND_OVER, max_nodes=2)),
    "the pool's limit": cluster(home(), full_other(), pools=(replace(POOL, limits={"cpu": 4000}),)),
    "the control plane": cluster(home(labels={names.CONTROL_PLANE: ""}), other(), own(3, replica("api-1"))),
}


@pytest.mark.parametrize("case", BLOCKED)
def test_nothing_is_tainted_released_or_launched_if_separation_is_blocked(case):
    assert steps(BLOCKED[case]) == []


@pytest.mark.parametrize("case", BLOCKED)
def test_taint_left_by_crashed_daemon_is_removed_if_separation_is_blocked(case):
    first, *others = BLOCKED[case].nodes
    assert steps(replace(BLOCKED[case], nodes=(replace(first, has_move_taint=True), *others))) == ["untaint"]


def test_percentage_budget_of_empty_pool_does_not_block_separation_on_fixed_workers():
    snapshot = cluster(pools=(replace(POOL, budgets=(DisruptionBudget(nodes="10%"),)),))
    workers = tuple(replace(node, meta=meta(node.name, labels={names.HOSTNAME: node.name})) for node in snapshot.nodes)
    assert steps(replace(snapshot, nodes=workers, claims=(), instances=())) == ["taint"]


def test_directory_that_is_read_on_a_launched_node_or_marked_as_disposable_permits_separation():
    assert steps(cluster(both(read_only_host_path="/srv/www"), other())) == ["taint"]
    disposable = both(read_only_host_path="/srv/www", annotations={names.DISPOSABLE: "true"})
    assert steps(as_fixed(cluster(disposable, other()))) == ["taint"]


def test_pdb_that_allows_a_disruption_permits_separation():
    assert steps(cluster(pdbs=(guard(1, selector=WEB),))) == ["taint"]


# The second node.

AWAY_FROM_API = (PodAffinityTerm(names.HOSTNAME, (Requirement("app", "In", ("api",)),), ("default",)),)
JOB = small("job", owner_kind="Job", restart_policy="Never")


@pytest.mark.parametrize(
    "nodes",
    [
        (home(), full_other()),
        (home(), other(unschedulable=True)),
        (home(), other(taints=(Taint("dedicated", "NoSchedule"),))),
        (both(anti_affinity=AWAY_FROM_API), other()),
        (home(), full_other(), own(3, JOB)),
    ],
    ids=["full", "cordoned", "tainted", "anti-affinity", "only Jobs"],
)
def test_node_is_launched_if_no_other_node_can_take_the_replica(nodes):
    snapshot = cluster(*nodes)
    assert steps(snapshot) == ["launch"]
    plan = decide(snapshot)
    (launch,) = plan.launches
    assert (launch.reason.code, launch.pods) == ("ReplicasGathered", ("default/web-1",))
    assert plan.price.after - plan.price.before == launch.price_nano_usd


def test_no_replica_is_planned_for_a_pool_that_allows_downtime_since_consolidation_would_undo_that():
    batch = replace(DOWNTIME_POOL, meta=replace(DOWNTIME_POOL.meta, name="batch"), weight=50)
    (launch,) = decide(cluster(home(), other(pool="batch"), pools=(POOL, batch))).launches
    assert launch.draft.pool == POOL.name


def launched_for_web(created_at):
    return meta("workers-3", annotations={names.LAUNCHED_FOR_PODS: '["default/web-1"]'}, created_at=created_at)


def test_a_starting_node_is_waited_for():
    snapshot = cluster(home(), full_other())
    (launch,) = decide(snapshot).launches
    starting = replace(snapshot, claims=(*snapshot.claims, launch.draft.to_nodeclaim(NOW)), now=NOW + 6 * MINUTE)
    assert steps(starting) == []
    assert [placement.claim for placement in decide(starting).placements] == [launch.draft.name]


def test_a_node_that_is_starting_for_other_pods_is_waited_for_too():
    snapshot = cluster(home(), full_other())
    starting = claim("workers-3", meta=meta("workers-3", created_at=NOW - MINUTE))
    assert steps(replace(snapshot, claims=(*snapshot.claims, starting))) == []


def test_an_empty_second_node_is_not_removed_and_loses_its_idle_taint_before_the_move():
    snapshot = cluster(home(), full_other(), own(3, is_idle=True))
    plan = decide(snapshot)
    assert (going(plan), steps(snapshot)) == ({}, [])
    assert [action.is_idle for action in plan.actions if isinstance(action, a.SetIdle)] == [False]
    assert steps(cluster(home(), full_other(), own(3))) == ["taint"]


def test_next_launch_backs_off_if_new_node_cannot_take_the_replica():
    useless = own(3, small("agent"), taints=(Taint("surprise", "NoSchedule"),))
    useless = useless._replace(claim=replace(useless.claim, meta=launched_for_web(NOW - 2 * MINUTE)))
    snapshot = cluster(home(), full_other(), useless)
    plan = decide(snapshot)
    assert steps(snapshot) == steps(later(snapshot, 14 * MINUTE, plan)) == []
    assert steps(later(snapshot, 15 * MINUTE, plan)) == ["launch"]


def test_blocked_launch_is_retried_after_backoff_but_free_capacity_is_used_immediately():
    plan = decide(BLOCKED["maxNodes"])
    assert steps(later(cluster(home(), full_other()), MINUTE, plan)) == []
    assert steps(later(cluster(home(), full_other()), 15 * MINUTE, plan)) == ["launch"]
    assert steps(later(cluster(), MINUTE, plan)) == ["taint"]


def many_deployments(count, **fields):
    pods = [replica(f"app{number}-{index}", cpu="1m", **fields) for number in range(count) for index in range(2)]
    return pods, {f"app{number}": 2 for number in range(count)}


def test_inseparable_workloads_do_not_delay_others_or_fill_the_config_map():
    pods, counts = many_deployments(45, node_selector={"disk": "special"})
    snapshot = with_deployments(cluster(home(*pods, replica("web-0"), replica("web-1")), other()), **counts)
    seen = set()
    for _ in range(40):
        plan = decide(snapshot)
        seen.update(placement.pod for placement in plan.placements)
        snapshot = later(snapshot, timedelta(seconds=15), plan)
    assert seen == {"default/web-1"}
    assert 0 < len(of_kind(plan.stored.backoffs, BackoffKind.SECOND_NODE)) <= replica_separation.MAX_DELAYED_LAUNCHES


# After the release.


def handing_over(*, at_home=(), elsewhere=(), pending=(), is_tainted=True, since=NOW):
    pods = replica("web-0"), released("web-1", since), *at_home
    return cluster(home(*pods, has_move_taint=is_tainted), other(*elsewhere), pods=pending)


STARTING = replace(replica("web-2"), ready=False)


def test_taint_is_kept_until_replacement_pod_is_scheduled_and_at_most_a_minute():
    unscheduled = replace(STARTING, unschedulable=False)
    assert steps(handing_over()) == steps(handing_over(pending=[unscheduled])) == []
    assert steps(handing_over(elsewhere=[STARTING])) == ["untaint"]
    assert steps(handing_over(since=NOW - MINUTE)) == ["untaint"]


def test_the_pod_is_returned_once_requests_reach_its_replacement():
    snapshot = handing_over(elsewhere=[replica("web-2", ready_since=NOW)], is_tainted=False)
    assert steps(snapshot) == []
    plan = decide(replace(snapshot, now=decide(snapshot).next_at))
    (returned,) = (action for action in plan.actions if isinstance(action, a.ReturnPod))
    assert returned.reason.code == "ReplicasGathered"
    assert f"ReplicaSet; a replica now runs on node {OTHER}" in returned.reason.message


def test_a_pause_lets_the_hand_over_finish():
    paused = {"configmap": StateConfigMap(paused=True)}
    assert steps(replace(handing_over(), **paused)) == []
    assert steps(replace(handing_over(elsewhere=[replica("web-2")]), **paused)) == ["untaint", "return"]


def over_quota(snapshot):
    replica_set = replace(snapshot.workloads["web-v1"], is_over_quota=True)
    return replace(snapshot, workloads=snapshot.workloads | {"web-v1": replica_set})


@pytest.mark.parametrize(
    "snapshot",
    [
        handing_over(at_home=[STARTING]),
        handing_over(elsewhere=[STARTING], since=NOW - 10 * MINUTE),
        over_quota(handing_over()),
        with_deployments(handing_over(), web=1),
    ],
    ids=["same node again", "never ready", "quota", "scaled down"],
)
def test_the_pod_is_returned_and_the_taint_removed_if_the_move_fails(snapshot):
    assert steps(snapshot) == ["untaint", "return"]


def test_failed_release_is_retried_briefly_and_further_attempts_back_off():
    tainted = cluster(home(has_move_taint=True), other())
    plan = decide(tainted)
    assert steps(later(tainted, timedelta(seconds=5), plan)) == ["release"]
    assert steps(later(tainted, MINUTE, plan)) == ["untaint"]

    delays = []
    for _ in range(9):
        (attempt,) = of_kind(plan.stored.backoffs, BackoffKind.SEPARATION).values()
        delays.append((attempt.until - plan.now) // MINUTE)
        assert steps(later(cluster(), attempt.until - NOW - MINUTE, plan)) == []
        plan = decide(later(tainted, attempt.until - NOW, plan))
    assert delays == [15, 30, 60, 120, 240, 480, 960, 1440, 1440]


def test_consolidation_leaves_both_nodes_alone_during_the_hand_over():
    pods = replica("web-0"), replica("web-3"), released("web-1")
    snapshot = with_deployments(cluster(home(*pods), own(2, STARTING), pools=(ANY,)), web=3)
    plan = decide(snapshot)
    assert going(plan) == {}
    assert {blocked.node for blocked in plan.blocked if "is being handed over" in blocked.message} == {HOME, OTHER}


# After a burst.


def joined(worker, at):
    return worker._replace(node=replace(worker.node, meta=replace(worker.node.meta, created_at=at)))


def after_burst(*staying, joined_at):
    """Return the cluster an hour after a move to the second node, from which all pods but the ``staying`` have gone."""
    pool = replace(ANY, consolidate_after_seconds=24 * 3600)
    plan = decide(as_fixed(cluster(home(has_move_taint=True), joined(other(), joined_at), pools=(pool,))))
    assert any(isinstance(action, a.HandOverPod) for action in plan.actions)
    nodes = home(replica("web-0")), own(2, replica("web-2"), *staying)
    return later(as_fixed(cluster(*nodes, pools=(ANY,))), 60 * MINUTE, plan)


def test_replica_separated_during_burst_does_not_block_consolidation_of_second_node():
    assert going(decide(after_burst(joined_at=NOW - 2 * MINUTE))) == {"workers-2": "Underutilized"}


def test_replicas_stay_apart_if_the_cluster_had_two_workers_anyway():
    assert not any(placement.node == HOME for placement in decide(after_burst(joined_at=OLD)).placements)


def test_replicas_stay_apart_while_the_burst_needs_a_second_worker():
    bursting = after_burst(replica("api-0", cpu="850m"), replica("api-1", cpu="850m"), joined_at=NOW - 2 * MINUTE)
    plan = decide(with_deployments(bursting, api=2))
    assert not any((placement.pod, placement.node) == ("default/web-2", HOME) for placement in plan.placements)


def test_replicas_wait_a_day_for_a_second_worker_that_is_removed_only_when_empty():
    snapshot = as_fixed(cluster(home(), joined(other(), NOW - 2 * MINUTE)))
    assert steps(snapshot) == []
    [note] = status_notes(ClusterState.of(snapshot))
    assert "(consolidationPolicy: WhenEmpty)" in note.message
    assert steps(replace(snapshot, now=NOW + timedelta(days=1))) == ["taint"]


# What users are told.


def test_plan_and_explain_give_the_reason():
    snapshot = cluster()
    plan = decide(snapshot)
    assert f"all replicas of its Deployment run on node {HOME}" in render(snapshot, plan)
    assert "all replicas of its Deployment run there" in explain_pod(snapshot, plan, "default/web-1").message

    assert f"all replicas of its Deployment run on node {HOME}" in explain_node(snapshot, plan, OTHER).message

    snapshot = handing_over()
    assert (
        "all replicas of its Deployment ran on this node"
        in explain_pod(snapshot, decide(snapshot), "default/web-1").message
    )


def test_forecast_includes_second_node_and_converges():
    predicted = run_forecast(cluster(home(), full_other()))
    assert [event.action.reason.code for event in predicted.events] == ["ReplicasGathered"]
    assert predicted.has_settled
    assert run_forecast(cluster()).has_settled
