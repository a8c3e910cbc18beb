"""A drain at a pool's closing time does not wait for the pool to reopen, and is canceled if it cannot finish."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import EvictPod, StampClaim
from agent.model.inputs.stored_state import MovePeriod, ReplicasBeforeDrain, StateConfigMap, StoredState
from agent.model.kubernetes import DISRUPTED, ClosedWindow, Condition, Workload
from tests.build import NOW, meta, pod
from tests.core.disruption.rules_disruption_helpers import ANY, OLD, guard, own, world

MINUTE = timedelta(minutes=1)
EXCLUDED = {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}
CLOSING = replace(ANY, closed=(ClosedWindow("0 12 * * *", 8 * 3600),))
"""It closes at ``NOW``, when the drains begin."""


def web(name, *, ready=False, created=OLD, **fields):
    about = {"meta": meta(name, namespace="default", created_at=created), "owner_uid": "uid-web-abc"} | fields
    return pod(name, cpu="100m", memory="100Mi", ready=ready, started_at=created, ready_since=NOW, **about)


def plan_of(reason, old_pods, new_pods=(), *, minutes=2, served=None, annotations=None, **fields):
    """Return the plan for a drained node beside a fixed worker. ``served`` ready pods were there before a move."""
    old = own(1, *old_pods, taints=(DISRUPTED,), labels=EXCLUDED, annotations=annotations or {})
    why = Condition("DisruptionReason", "True", reason, "", NOW)
    claim = replace(
        old.claim,
        meta=replace(old.claim.meta, deleted_at=NOW, finalizers=(names.TERMINATION_FINALIZER,)),
        conditions=(*old.claim.conditions, why),
    )
    fixed = own(2, *new_pods)
    fixed = fixed._replace(node=replace(fixed.node, meta=meta(fixed.node.name)))
    deployment = Workload(meta("web", namespace="default"), "Deployment", (), served or 1)
    replica_set = Workload(meta("web-abc", namespace="default"), "ReplicaSet", (), served or 1, deployment.meta.uid)
    stored = StoredState()
    if served:
        record = ReplicasBeforeDrain(served, old.node.name if served == 1 else "")
        stored = StoredState(
            recent_moves={"uid-web-abc": MovePeriod(NOW, NOW + 6 * MINUTE)},
            replicas_before_drain={"uid-web-abc": record},
        )
    about = {
        "claims": (claim,),
        "instances": (old.machine,),
        "pools": (CLOSING,),
        "configmap": StateConfigMap(stored=stored),
    }
    workloads = {one.meta.uid: one for one in (deployment, replica_set)}
    plan = decide(world(old, fixed, now=NOW + minutes * MINUTE, workloads=workloads, **about, **fields))
    assert not plan.internal_errors
    return plan


def does(plan, kind):
    return any(isinstance(action, kind) for action in plan.actions)


def is_called_off(plan):
    return any(
        isinstance(action, StampClaim) and "is no longer being removed" in action.reason.message
        for action in plan.actions
    )


@pytest.mark.parametrize("reason", ["Closed", "Drifted"])
def test_unready_replica_with_an_unready_replacement_is_evicted_only_at_closing_time(reason):
    plan = plan_of(reason, [web("a")], [web("b", created=NOW)], served=2)
    assert does(plan, EvictPod) is (reason == "Closed")


@pytest.mark.parametrize(("reason", "ready"), [("Closed", False), ("Closed", True), ("Drifted", False)])
def test_hand_over_at_closing_time_evicts_the_old_pod_once_it_is_unready(reason, ready):
    released = web("a", ready=ready, owner_kind="", owner_uid="", released_from="web-abc")
    plan = plan_of(reason, [released], [web("b", created=NOW)])
    assert does(plan, EvictPod) is (reason == "Closed" and not ready)


@pytest.mark.parametrize("reason", ["Closed", "Drifted"])
def test_instance_drained_at_closing_time_is_not_retained_for_rollback(reason):
    plan = plan_of(reason, [], [web("b", created=NOW)], served=1)
    is_way_back = any("may need this node again" in notice.reason.message for notice in plan.notices)
    assert is_way_back is (reason != "Closed")


@pytest.mark.parametrize(("budget", "is_stuck"), [(guard(), True), (guard(always_allow_unhealthy=True), False)])
def test_drain_at_closing_time_is_canceled_if_a_pdb_blocks_its_unready_pod(budget, is_stuck):
    assert not is_called_off(plan_of("Closed", [web("a")], pdbs=(budget,), minutes=4))
    assert is_called_off(plan_of("Closed", [web("a")], pdbs=(budget,), minutes=5)) is is_stuck


def test_slow_replacement_pod_gets_more_time_and_the_drain_is_canceled_without_warning():
    def plan_at(minutes):
        pods = [web("a", ready=True)], [web("b", created=NOW)]
        return plan_of("Closed", *pods, served=2, pdbs=(guard(),), minutes=minutes)

    assert (is_called_off(plan_at(8)), is_called_off(plan_at(9))) == (False, True)
    assert not [notice for notice in plan_at(9).notices if notice.warning]


def test_drain_for_maintenance_is_not_canceled_during_closed_hours():
    tomorrow = {names.MAINTENANCE: (NOW + timedelta(days=1)).isoformat()}

    def plan_for(reason):
        return plan_of(reason, [web("a", ready=True)], pdbs=(guard(),), minutes=30, annotations=tomorrow)

    assert (is_called_off(plan_for("Closed")), is_called_off(plan_for("Maintenance"))) == (True, False)
