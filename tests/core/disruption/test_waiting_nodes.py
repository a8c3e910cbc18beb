"""Blocked or waiting nodes do not delay other nodes, and drains begun by earlier releases are completed."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.aws.price_table import bundled_price_table
from agent.core.decide import decide
from agent.model import actions as a
from agent.model import names
from agent.model.kubernetes import (
    DISRUPTED,
    DISRUPTING,
    ClosedWindow,
    Condition,
    DisruptionBudget,
    Headroom,
    Service,
    Toleration,
)
from agent.report.status.document_builder import build_status_document
from agent.report.status_problems import problems_needing_attention
from tests.build import NOW, after_failed_replacement, amounts, conditions, meta, pod
from tests.core.disruption.methods.repair_helpers import unready
from tests.core.disruption.rules_disruption_helpers import ANY, OLD, going, gone, guard, own, running, small, world

ONE_AT_A_TIME = (replace(ANY, budgets=(DisruptionBudget(nodes="1"),)),)
DOOR = Service(meta("door", namespace="default"), "Service", has_node_port=True)


def tied(one):
    """Return the node with a pod that may run nowhere else."""
    files = small("files", node=one.node.name, node_selector={names.HOSTNAME: one.node.name})
    return one._replace(pods=(*one.pods, files))


def annotated(thing, **annotations):
    return replace(thing, meta=replace(thing.meta, annotations=thing.meta.annotations | annotations))


def draining(one, reason="", *, taint=DISRUPTED, excluded=None):
    why = (Condition("DisruptionReason", "True", reason, "", NOW),) if reason else ()
    claim = replace(
        one.claim,
        meta=replace(one.claim.meta, deleted_at=NOW, finalizers=(names.TERMINATION_FINALIZER,)),
        conditions=one.claim.conditions + why,
    )
    node = replace(one.node, taints=(taint,), unschedulable=True)
    if taint is DISRUPTED:
        labels = node.meta.labels | {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}
        node = replace(node, meta=replace(node.meta, labels=labels))
    if excluded is not None:
        node = annotated(node, **{names.EXCLUDED_AT: excluded.isoformat()})
    return one._replace(claim=claim, node=node)


def of_kind(snapshot, kind):
    return [action for action in decide(snapshot).actions if isinstance(action, kind)]


def evicted(snapshot):
    return [action.pod.name for action in of_kind(snapshot, a.EvictPod)]


def test_a_node_that_only_waits_for_load_balancers_uses_no_budget():
    about = {"pools": ONE_AT_A_TIME, "services": (DOOR,)}
    assert gone(draining(own(1), "Empty", excluded=NOW), own(2), **about) == {"workers-2": "Empty"}
    assert gone(draining(own(1, small("web")), "Drifted", excluded=NOW), own(2), own(3), **about) == {}


def test_drain_blocked_by_pdb_uses_no_pool_budget():
    kept = draining(own(1, small("web")))
    assert "Empty" in gone(kept, own(2), own(3), pools=ONE_AT_A_TIME, pdbs=(guard(),)).values()


def test_unready_node_blocked_by_data_uses_no_budget_and_is_reported_once():
    plan = decide(world(tied(unready(1)), own(2), pools=ONE_AT_A_TIME))
    assert going(plan) == {"workers-2": "Empty"}
    assert [notice.reason.code for notice in plan.notices if notice.warning] == ["NodeKept"]


def test_free_capacity_on_blocked_expired_node_is_used():
    assert gone(tied(own(1, expire_after_seconds=1)), own(2, small("web"))) == {"workers-2": "Underutilized"}


def test_static_pool_scales_down_by_removing_unblocked_node_even_if_unready():
    pools = (replace(ONE_AT_A_TIME[0], replicas=1),)
    assert gone(tied(own(1)), own(2, small("a"), small("b")), pools=pools) == {"workers-2": "Static"}
    assert gone(tied(own(1)), unready(2, minutes=5), pools=pools) == {"workers-2": "Static"}


def test_only_one_node_at_a_time_is_cordoned_for_an_operator():
    nodes = (own(number, small(f"primary-{number}"), expire_after_seconds=1) for number in (1, 2))
    assert len(of_kind(world(*nodes, pdbs=(guard(),)), a.CordonNode)) == 1


def test_cordon_for_operator_launches_no_replacement_except_for_lost_headroom():
    one = own(1, small("primary"), expire_after_seconds=1)
    pools = (replace(ANY, headroom=(Headroom(1, amounts("100m", "100Mi")),)),)
    assert decide(world(one, pools=pools, pdbs=(guard(),))).launches == ()

    node = annotated(replace(one.node, unschedulable=True), **{names.CORDONED_AT: NOW.isoformat()})
    cordoned = one._replace(node=node)
    assert decide(world(cordoned, pdbs=(guard(),))).launches == ()
    (launch,) = decide(world(cordoned, pools=pools, pdbs=(guard(),))).launches
    assert launch.pods == ("joinery-system/headroom-workers-0-0",)


def runner(days=0):
    return small("runner", restart_policy="Never", started_at=NOW - timedelta(days=days, minutes=1))


@pytest.mark.parametrize(("grace", "is_tainted"), [(None, False), (30 * 86_400, True)])
def test_expired_node_with_long_running_job_is_tainted_only_if_it_has_a_deadline(grace, is_tainted):
    one = own(1, runner(days=3), expire_after_seconds=1, termination_grace_seconds=grace)
    assert bool(of_kind(world(one), a.SetFinishing)) == is_tainted


def test_unmet_headroom_at_pool_limit_does_not_lift_finishing_taint():
    one = own(1, runner(), expire_after_seconds=1)
    taint = replace(DISRUPTED, key=names.FINISHING_TAINT, value="Expired")
    node = annotated(replace(one.node, taints=(taint,)), **{names.FINISHING_SINCE: OLD.isoformat()})
    pools = (replace(ANY, limits={"nodes": 1}, headroom=(Headroom(1, amounts("100m", "100Mi")),)),)
    assert of_kind(world(one._replace(node=node), pools=pools), a.SetFinishing) == []


def test_backoff_after_failed_replacement_grows():
    old, new = own(1, running("web")), own(2)
    marked = replace(old.claim, conditions=(*old.claim.conditions, Condition("DisruptionReason", "True", "Drifted")))
    old = old._replace(claim=annotated(marked, **{names.REPLACED_BY: '["workers-2"]'}))
    plan = decide(world(old, draining(new), configmap=after_failed_replacement(old.claim)))
    assert plan.stored.backoffs["replacement/workers-1"].until == NOW + timedelta(minutes=20)


@pytest.mark.parametrize(("age", "backs_off"), [(30, False), (10, True)], ids=["older", "bought for it"])
def test_deleted_target_node_causes_backoff_only_if_launched_as_the_replacement(age, backs_off):
    old, new = own(1, running("web")), draining(own(2))
    [mark] = conditions("DisruptionReason", at=NOW - timedelta(seconds=10))
    marked = replace(old.claim, conditions=(*old.claim.conditions, replace(mark, reason="Drifted")))
    old = old._replace(claim=annotated(marked, **{names.REPLACED_BY: '["workers-2"]'}))
    created = replace(new.claim.meta, created_at=NOW - timedelta(seconds=age))
    plan = decide(world(old, new._replace(claim=replace(new.claim, meta=created))))
    [undone] = (action for action in plan.actions if isinstance(action, a.UndisruptNode))
    assert undone.reason.message == (
        f"node {old.node.name} is not removed: its replacement, NodeClaim workers-2, is being deleted"
    )
    assert ("replacement/workers-1" in plan.stored.backoffs) == backs_off


def test_pending_pods_of_closed_pool_need_no_user_attention():
    found = world(pods=(pod("web"),), pools=(replace(ANY, closed=(ClosedWindow("0 12 * * *", 8 * 3600),)),))
    fleet = build_status_document(found, decide(found), bundled_price_table(found.cluster.region))
    assert "PodsRefused" not in {trouble.code for trouble in problems_needing_attention(fleet)}


@pytest.mark.parametrize(("days", "reason"), [(14, "Maintenance"), (0.02, "Interrupted"), (-1, None)])
def test_maintenance_is_like_drift_until_its_last_hour_and_forgotten_afterwards(days, reason):
    start = {names.MAINTENANCE: (NOW + timedelta(days=days)).isoformat()}
    one = own(1, running("web", cpu="1900m", memory="7Gi"), annotations=start)
    assert gone(one).get("workers-1") == reason
    assert gone(tied(one)) == {}


def working_before_maintenance(days_left, days_run):
    """Return the plan for a node with maintenance ahead, whose work shares it with a pod that could move."""
    start = {names.MAINTENANCE: (NOW + timedelta(days=days_left)).isoformat()}
    work = replace(runner(), started_at=NOW - timedelta(days=days_run))
    return decide(world(own(1, work, running("web"), annotations=start)))


@pytest.mark.parametrize(("days_left", "days_run", "told"), [(14, 1, []), (1, 1, ["NodeKept"]), (14, 3, ["NodeKept"])])
def test_job_gives_warning_if_maintenance_is_near_or_job_may_never_finish(days_left, days_run, told):
    warnings = [notice.reason for notice in working_before_maintenance(days_left, days_run).notices if notice.warning]
    assert [warning.code for warning in warnings] == told
    assert any(names.SAFE_TO_EVICT in warning.message for warning in warnings) == (days_run > 2)


@pytest.mark.parametrize("days_left", [14, 0.125])
@pytest.mark.parametrize("days_run", [1, 3])
def test_a_node_whose_work_may_last_until_its_maintenance_takes_no_new_pods(days_left, days_run):
    plan = working_before_maintenance(days_left, days_run)
    assert [one.reason.code for one in plan.actions if isinstance(one, a.SetFinishing)] == ["Maintenance"]
    [blocked] = plan.blocked
    assert "no new pods; because of EC2's scheduled maintenance, the drain can begin anyway at" in blocked.message


def test_data_blocks_drain_after_pool_deletion_but_not_after_nodeclaim_deletion():
    one = draining(tied(own(1)))
    assert (evicted(world(one)), evicted(world(one, pools=()))) == (["files"], [])
    assert [notice.reason.code for notice in decide(world(one, pools=())).notices if notice.warning] == ["NodeKept"]


def test_drain_of_test_node_does_not_wait_for_its_own_test_pod():
    name = f"{own(1).claim.name}-pull"
    test_pod = small(name, restart_policy="Never", started_at=NOW - timedelta(minutes=1))
    assert evicted(world(draining(own(1, test_pod, annotations={names.TEST_NODE: NOW.isoformat()})))) == [name]


def test_drain_of_test_node_waits_for_user_pod_to_finish():
    assert evicted(world(draining(own(1, runner(), annotations={names.TEST_NODE: NOW.isoformat()})))) == []


def test_static_pool_scaled_to_zero_does_not_wait_for_unschedulable_replicas():
    about = {"pools": (replace(ANY, replicas=0),), "pods": (pod("b", owner_uid="web"),)}
    assert gone(own(1, small("a", owner_uid="web")), **about) == {"workers-1": "Static"}


def replicas():
    return small("a", owner_uid="web"), small("b", owner_uid="web")


LEFT_BEHIND = {
    "a drift that kept its traffic": draining(own(1, *replicas()), "Drifted", taint=DISRUPTING),
    "an exclusion without its time": draining(own(1, *replicas()), "Underutilized"),
    "a saving with a deadline in the past": draining(
        own(1, *replicas(), annotations={names.TERMINATION_TIMESTAMP: OLD.isoformat()}), "Underutilized"
    ),
    "maintenance as an interruption": draining(own(1, *replicas(), interruption=NOW), "Interrupted"),
}


@pytest.mark.parametrize("one", LEFT_BEHIND.values(), ids=LEFT_BEHIND)
def test_drain_begun_by_earlier_release_continues_with_one_eviction_at_a_time(one):
    found = world(one, own(2))
    if not evicted(found):
        assert of_kind(found, a.CordonNode) or of_kind(found, a.BeginTermination)
        found = world(draining(one, excluded=NOW), own(2))
    assert (evicted(found), of_kind(found, a.DeletePod)) == (["a"], [])


def test_empty_drifted_node_that_was_a_pods_target_waits_for_its_own_replacement():
    drifted = own(2, annotations={names.NODEPOOL_HASH: "0", names.NODEPOOL_HASH_VERSION: "v"})
    pools = (replace(ANY, consolidate_after_seconds=None),)
    plan = decide(world(own(1, small("web"), expire_after_seconds=3600), drifted, pools=pools))
    [launch] = plan.launches
    [_, second] = (action for action in plan.actions if isinstance(action, a.DisruptNode))
    assert (second.reason.code, second.replacements, second.waits_for) == (
        "Drifted",
        (launch.id,),
        (launch.draft.name,),
    )


def expired_and_drifted(hours_ago, *pods, **about):
    """Return the plan for a node that drifted that long ago, expired five hours later, and has two days' grace."""
    drifted_at = NOW - timedelta(hours=hours_ago)
    one = own(1, *pods, termination_grace_seconds=48 * 3600, expire_after_seconds=5 * 3600)
    drift = Condition("Drifted", "True", "ByHand", "marked by hand", drifted_at)
    born = replace(one.claim.meta, created_at=drifted_at)
    claim = replace(one.claim, meta=born, conditions=(*one.claim.conditions, drift))
    return decide(world(one._replace(claim=claim), **about))


def disrupted(plan):
    return [action.reason.code for action in plan.actions if isinstance(action, a.DisruptNode)]


def test_expiration_does_not_postpone_deadline_of_earlier_drift():
    waiting = expired_and_drifted(46, runner(days=3))
    assert disrupted(waiting) == []
    [blocked] = waiting.blocked
    assert blocked.until == NOW + timedelta(hours=1)
    due = expired_and_drifted(47.5, runner(days=3))
    assert (disrupted(due), due.blocked) == (["Drifted"], ())


def test_the_earliest_deadline_of_a_protected_pod_is_reported_first():
    protected = annotated(small("web"), **{names.DO_NOT_DISRUPT: "true"})
    ends = [(one.reason, one.until - NOW) for one in expired_and_drifted(46, protected).blocked]
    assert ends == [("Drifted", timedelta(hours=1)), ("Expired", timedelta(hours=6))]


def test_a_drift_that_the_budgets_forbid_does_not_shorten_the_grace_of_an_expired_node():
    pools = (replace(ANY, budgets=(DisruptionBudget(nodes="0"),)),)
    assert disrupted(expired_and_drifted(49, runner(days=3), pools=pools)) == []
    assert disrupted(expired_and_drifted(53, runner(days=3), pools=pools)) == ["Expired"]


def test_expiration_does_not_hide_warning_that_maintenance_will_kill_a_job():
    start = {names.MAINTENANCE: (NOW + timedelta(days=1)).isoformat()}
    age = int((NOW - OLD).total_seconds())
    plan = decide(world(own(1, runner(), annotations=start, expire_after_seconds=age - 60)))
    assert [notice.reason.code for notice in plan.notices if notice.warning] == ["NodeKept"]
    [blocked] = plan.blocked
    assert "because of EC2's scheduled maintenance, the drain can begin anyway at" in blocked.message


@pytest.mark.parametrize("lost", [None, names.TAG_CLUSTER, names.TAG_CLUSTER_UID, names.TAG_MANAGED])
def test_data_blocks_removal_of_stopped_instance_even_if_it_lost_a_tag(lost):
    one = own(1)
    tags = {key: value for key, value in one.machine.tags.items() if key != lost}
    one = one._replace(machine=replace(one.machine, state="stopped", tags=tags))
    assert len(of_kind(world(one), a.DeleteClaim)) == 1
    assert of_kind(world(tied(one)), a.DeleteClaim) == []
    assert "NodeKept" in [notice.reason.code for notice in decide(world(tied(one))).notices]


def tolerant(name):
    return running(name, cpu="1200m", owner_uid="typha", tolerations=(Toleration(operator="Exists"),))


@pytest.mark.parametrize(("allowed", "together"), [(1, 1), (2, 2)])
def test_nodes_are_consolidated_together_only_if_pdb_allows_evicting_their_tolerating_pods_at_once(allowed, together):
    kept = own(3, annotations={names.DO_NOT_DISRUPT: "true"}, kind="t3.xlarge")
    about = {"pdbs": (guard(allowed),), "pools": (replace(ANY, budgets=(DisruptionBudget(nodes="100%"),)),)}
    first, second = own(1, tolerant("a")), own(2, tolerant("b"))
    assert len(gone(first, second, kept, **about)) == together
    assert len(gone(draining(first, "Drifted"), second, kept, **about)) == together - 1
