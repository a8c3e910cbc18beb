"""Joinery's instances without a NodeClaim are adopted, terminated after a delay, or wait for a user's approval."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.model import actions as a
from agent.model import names
from agent.model.ec2 import Instance
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.plan import Plan
from tests.build import NOW, claim, machine, meta, node, pod, pool, snapshot

LIVING = claim("workers-9", instance=machine(9, claim="workers-9"))
"""Some claim, so that the claim list is not empty."""


def world(*homeless: Instance, **fields: Any) -> Snapshot:
    about: dict[str, Any] = {"claims": (LIVING,), "instances": (machine(9, claim="workers-9"), *homeless)}
    return snapshot(**(about | fields))


def after(found: Snapshot, seconds: int) -> Snapshot:
    """The same world later, with what was remembered, and a fresh look at EC2."""
    now = NOW + timedelta(seconds=seconds)
    return msgspec.structs.replace(
        found, now=now, instances_listed_at=now, in_process_state=decide(found).in_process_state
    )


def terminated(plan: Plan) -> list[str]:
    return [x.instance for x in plan.actions if isinstance(x, a.TerminateMachine)]


def test_an_instance_with_a_node_is_adopted() -> None:
    lost = machine(1)
    plan = decide(world(lost, nodes=(node(lost),)))
    adopted = [x.draft for x in plan.actions if isinstance(x, a.AdoptMachine)]
    assert [draft.annotations[names.ADOPTED_INSTANCE] for draft in adopted] == [lost.id]
    assert adopted[0].labels[names.NODEPOOL] == "workers"
    assert terminated(plan) == []


@pytest.mark.parametrize(("noted", "wanted"), [({}, "1"), ({names.NODEPOOL_HASH: "0"}, "0")])
def test_rebuilt_nodeclaim_gets_the_hash_of_its_node_or_else_its_pool_so_it_can_drift(noted, wanted) -> None:
    lost = machine(1)
    joined = msgspec.structs.replace(node(lost), meta=msgspec.structs.replace(node(lost).meta, annotations=noted))
    [adopted] = (x.draft for x in decide(world(lost, nodes=(joined,))).actions if isinstance(x, a.AdoptMachine))
    assert adopted.annotations.get(names.NODEPOOL_HASH) == wanted


def test_adopted_nodeclaim_records_its_instance_and_launches_none() -> None:
    lost = machine(1)
    adopted = claim(
        "adopted", meta=msgspec.structs.replace(claim("adopted").meta, annotations={names.ADOPTED_INSTANCE: lost.id})
    )
    plan = decide(world(lost, claims=(LIVING, adopted)))
    assert [x.instance for x in plan.actions if isinstance(x, a.RecordLaunch)] == [lost.id]
    assert not any(isinstance(x, a.ContinueLaunch | a.AdoptMachine) for x in plan.actions)


def test_orphan_without_a_node_is_terminated_after_ten_minutes_and_two_polls() -> None:
    first = world(machine(1))
    assert terminated(decide(first)) == []
    assert terminated(decide(after(first, 599))) == []
    assert terminated(decide(after(first, 601))) == [machine(1).id]


def test_orphan_that_may_have_been_a_node_is_terminated_only_after_approval() -> None:
    later = after(world(machine(1, launched_at=NOW - timedelta(hours=3))), 601)
    plan = decide(later)
    assert terminated(plan) == []
    assert ["may hold data" in n.reason.message for n in plan.notices if n.reason.code == "SweepBrake"] == [True]
    approved = msgspec.structs.replace(later, configmap=StateConfigMap(sweep_until=later.now + timedelta(minutes=10)))
    assert terminated(decide(approved)) == [machine(1).id]


def test_orphan_is_never_terminated_after_a_single_poll() -> None:
    first = world(machine(1))
    later = msgspec.structs.replace(after(first, 3600), instances_listed_at=NOW)
    assert terminated(decide(later)) == []


def test_terminating_many_orphans_requires_approval() -> None:
    first = world(machine(1), machine(2, claim="b"), machine(3, claim="c"))
    later = after(first, 601)
    plan = decide(later)
    assert terminated(plan) == []
    assert "SweepBrake" in [n.reason.code for n in plan.notices]
    approved = msgspec.structs.replace(later, configmap=StateConfigMap(sweep_until=later.now + timedelta(minutes=10)))
    assert len(terminated(decide(approved))) == 3


def test_orphans_in_a_cluster_without_nodeclaims_are_not_touched_without_approval() -> None:
    lost = machine(1)
    empty = world(lost, claims=(), instances=(lost,), nodes=(node(lost),))
    plan = decide(after(empty, 3600))
    assert terminated(plan) == []
    assert not any(isinstance(x, a.AdoptMachine) for x in plan.actions)
    assert "SweepBrake" in [n.reason.code for n in plan.notices]
    asked = msgspec.structs.replace(empty, configmap=StateConfigMap(adopt_until=NOW + timedelta(minutes=10)))
    assert any(isinstance(x, a.AdoptMachine) for x in decide(asked).actions)


def test_base_instances_and_those_of_another_cluster_with_this_name_are_never_touched() -> None:
    base = machine(1, tags={names.TAG_CLUSTER: "team", names.TAG_ROLE: "base"})
    other = machine(2, tags=machine(2).tags | {names.TAG_CLUSTER_UID: "another"})
    found = after(world(base, other), 3600)
    assert terminated(decide(found)) == []


def test_second_instance_of_one_nodeclaim_is_an_orphan() -> None:
    first, second = machine(1), machine(2)
    launched = claim(instance=first)
    found = world(first, second, claims=(launched,), instances=(first, second))
    assert terminated(decide(after(found, 601))) == [second.id]


def test_orphan_counts_against_the_limits_of_its_pool() -> None:
    """It costs, and is adopted or terminated later; a node bought in its place would be one too many."""
    lost = machine(1)
    about: dict[str, Any] = {
        "pools": (pool(limits={"cpu": 4000}),),
        "pods": tuple(pod(f"p{n}", cpu="1500m") for n in range(3)),
    }
    full = decide(world(lost, nodes=(node(lost),), **about))
    assert not full.launches
    assert {reason.code for r in full.scheduling_failures for _, reason in r.reasons} == {"LimitExceeded"}
    assert decide(world(**about)).launches


def held(found: Snapshot, **fields: Any) -> Snapshot:
    """What another process sees later, which remembers nothing: only what was written down is left."""
    now = found.now + timedelta(hours=1)
    configmap = StateConfigMap(stored=decide(found).stored)
    changed: dict[str, Any] = {
        "now": now,
        "instances_listed_at": now,
        "configmap": configmap,
        "in_process_state": InProcessState(),
    }
    first = msgspec.structs.replace(found, **(changed | fields))
    much_later = now + timedelta(hours=1)
    return msgspec.structs.replace(
        first, now=much_later, instances_listed_at=much_later, in_process_state=decide(first).in_process_state
    )


@pytest.mark.parametrize("lost", [1, 3])
def test_orphans_awaiting_approval_are_not_touched_even_after_new_launches(lost: int) -> None:
    machines = tuple(machine(n, claim=f"lost-{n}") for n in range(1, lost + 1))
    asked = world(*machines, claims=(), instances=machines)
    bought = held(asked, claims=(LIVING,), instances=(machine(9, claim="workers-9"), *machines))
    plan = decide(bought)
    assert terminated(plan) == []
    assert not any(isinstance(x, a.AdoptMachine) for x in plan.actions)
    assert "SweepBrake" in [n.reason.code for n in plan.notices]
    assert plan.stored.orphans_awaiting_user == tuple(m.id for m in machines)
    until = bought.now + timedelta(minutes=10)
    for allowed in (StateConfigMap(sweep_until=until), StateConfigMap(adopt_until=until)):
        let_go = msgspec.structs.replace(allowed, stored=bought.configmap.stored)
        done = decide(msgspec.structs.replace(bought, configmap=let_go))
        went = [x.instance for x in done.actions if isinstance(x, a.TerminateMachine | a.AdoptMachine)]
        assert sorted(went) == sorted(m.id for m in machines), "each once"


def test_no_other_orphan_is_terminated_while_the_circuit_breaker_is_tripped() -> None:
    first, second = machine(1, claim="a"), machine(2, claim="b")
    asked = world(first, claims=(), instances=(first,))
    later = held(asked, claims=(LIVING,), instances=(machine(9, claim="workers-9"), first, second))
    assert terminated(decide(later)) == []
    assert decide(later).stored.orphans_awaiting_user == (first.id, second.id)


def test_nothing_is_launched_until_the_tripped_circuit_breaker_is_stored() -> None:
    asked = world(machine(1), claims=(), instances=(machine(1),), pods=(pod("web"),))
    plan = decide(asked)
    assert plan.launches == ()
    again = msgspec.structs.replace(asked, in_process_state=plan.in_process_state)
    assert len(decide(again).launches) == 1
    writing = msgspec.structs.replace(again, busy=("holds",))
    assert decide(writing).launches == ()


@pytest.mark.parametrize(("ready", "launches"), [("True", 0), ("Unknown", 1)])
def test_node_without_nodeclaim_and_tags_counts_against_max_nodes_while_ready(ready, launches) -> None:
    instance = machine(1)
    own = meta(instance.id, labels={names.NODEPOOL: "workers"}, finalizers=(names.TERMINATION_FINALIZER,))
    lost = node(instance, meta=own, ready=ready)
    plan = decide(snapshot(nodes=(lost,), pods=(pod("web"),), settings=DecisionSettings(max_nodes=1)))
    assert len(plan.launches) == launches


@pytest.mark.parametrize("ready", ["True", "Unknown"])
def test_node_that_lost_its_nodeclaim_and_instance_tags_is_reported(ready) -> None:
    instance = machine(1)
    own = meta(instance.id, labels={names.NODEPOOL: "workers"}, finalizers=(names.TERMINATION_FINALIZER,))

    def warnings(*machines: Instance) -> list[str]:
        plan = decide(snapshot(nodes=(node(instance, meta=own, taints=(), ready=ready),), instances=machines))
        return [notice.reason.code for notice in plan.notices if notice.kind == "Node"]

    assert (warnings(), warnings(instance)) == (["TagsLost"], [])


def test_deleted_nodeclaim_with_an_overwritten_provider_id_still_terminates_its_instance() -> None:
    instance = machine(1)
    held = claim("workers-1", instance=instance)
    deleted = msgspec.structs.replace(held.meta, deleted_at=NOW, finalizers=(names.TERMINATION_FINALIZER,))
    held = msgspec.structs.replace(held, meta=deleted, provider_id="aws:///zone/i-0123456789abcdef0")

    plan = decide(snapshot(claims=(held,), instances=(instance,)))

    assert [one.instance for one in plan.actions if isinstance(one, a.TerminateMachine)] == [instance.id]
