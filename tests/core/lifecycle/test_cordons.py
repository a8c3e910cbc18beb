"""One function decides every cordon and uncordon, and records the reason in one annotation."""

import ast
from pathlib import Path

import pytest
from msgspec.structs import replace

import agent
from agent.core.decide import decide
from agent.core.lifecycle.cordoning.cordon_requests import UNCHANGED, CordonRequest, CordonState
from agent.core.lifecycle.cordoning.cordons import plan_cordon_writes
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import CordonReason, cordon_reason_of
from agent.model import names
from agent.model.actions import CordonNode
from agent.model.kubernetes import DISRUPTING, Condition
from tests.build import NOW, claim, conditions, machine, meta, node, snapshot

ID, TIME = machine().id, NOW.isoformat()
RUNNING = claim(instance=machine(), conditions=conditions("Launched", "Registered", "Initialized"), node_name=ID)
DELETED = replace(RUNNING, meta=replace(RUNNING.meta, deleted_at=NOW))
DRAINING = replace(DELETED, conditions=(*DELETED.conditions, Condition("Drained", "Unknown", "Draining", "", NOW)))
BOOKED = replace(RUNNING, meta=replace(RUNNING.meta, annotations={names.BOOKED_FOR: "default/train"}))
NOBODY = {CordonReason.DRAIN: {}, CordonReason.SWITCHOVER: {}, CordonReason.ROLLBACK: {}}
"""Every rule has run, and none wants anything."""


def cordoned(notes, labels=None, *, taints=(), finalizers=(), unschedulable=True):
    about = meta(ID, annotations=notes, labels=labels or {}, finalizers=finalizers)
    return node(machine(), meta=about, unschedulable=unschedulable, taints=taints)


def world(one, owner=RUNNING, **fields):
    return snapshot(nodes=(one,), claims=(owner,) if owner else (), instances=(machine(),), **fields)


def written(one, wishes, owner=RUNNING, **fields):
    return list(plan_cordon_writes(ClusterState.of(world(one, owner, **fields)), wishes))


def applied(one, action):
    def merged(old, new):
        return {key: text for key, text in (old | new).items() if text is not None}

    notes, labels = merged(one.meta.annotations, action.annotations), merged(one.meta.labels, action.labels)
    taints = one.taints if action.taints is None else action.taints
    about = replace(one.meta, annotations=notes, labels=labels)
    return replace(one, meta=about, unschedulable=action.is_cordoned, taints=taints)


def test_cordon_action_is_constructed_in_only_one_module():
    building = [
        path.name
        for path in Path(agent.__file__).parent.rglob("*.py")
        if "CordonNode(" in (text := path.read_text())
        for call in ast.walk(ast.parse(text))
        if isinstance(call, ast.Call) and getattr(call.func, "id", getattr(call.func, "attr", "")) == "CordonNode"
    ]
    assert building == ["cordons.py"]


@pytest.mark.parametrize("is_foreign", [False, True])
@pytest.mark.parametrize("owner", [None, RUNNING, DELETED], ids=["fixed", "running", "deleted"])
@pytest.mark.parametrize("purpose", NOBODY)
@pytest.mark.parametrize(
    "wish",
    [
        CordonRequest(CordonState.CORDONED),
        CordonRequest(CordonState.EXCLUDED, wants_taint=True),
        CordonRequest(CordonState.EXCLUDED, wants_cordon=False),
    ],
)
def test_one_write_cordons_a_node_and_one_write_restores_it(wish, purpose, owner, is_foreign):
    before, wishes = cordoned({}, unschedulable=is_foreign), NOBODY | {purpose: {ID: wish}}
    [closing] = written(before, wishes, owner)
    closed = applied(before, closing)
    assert closed.unschedulable == (wish.wants_cordon or is_foreign)
    assert written(closed, wishes, owner) == []
    [opening] = written(closed, NOBODY, owner)
    assert applied(closed, opening) == before


@pytest.mark.parametrize("purpose", NOBODY)
def test_rule_that_has_not_run_or_is_undecided_does_not_uncordon(purpose):
    closed = cordoned({names.CORDON_REASON: purpose})
    assert written(closed, {other: {} for other in NOBODY if other is not purpose}) == []
    assert written(closed, NOBODY | {purpose: {ID: UNCHANGED}}) == []
    assert written(closed, NOBODY, busy=(RUNNING.name,)) == []


def test_node_whose_nodeclaim_is_not_visible_is_not_uncordoned():
    assert (
        written(cordoned({names.CORDON_REASON: "drain"}, finalizers=(names.TERMINATION_FINALIZER,)), NOBODY, None) == []
    )


def test_switchover_cordon_is_not_removed_in_a_cycle_without_disruption():
    overdue = cordoned({names.CORDON_REASON: "switchover", names.CORDONED_AT: "2000-01-01T00:00:00Z"})
    for may_disrupt in (False, True):
        actions = decide(world(overdue, disrupt=may_disrupt)).actions
        assert [one.is_cordoned for one in actions if isinstance(one, CordonNode)] == [False] * may_disrupt


def test_internal_error_in_a_drain_does_not_uncordon_the_node():
    broken = replace(DRAINING, meta=replace(DRAINING.meta, finalizers=None))
    plan = decide(world(cordoned({names.CORDON_REASON: "drain"}, taints=(DISRUPTING,)), broken), tolerant=True)
    assert f"the next step of NodeClaim {broken.name}" in [bug.part for bug in plan.internal_errors]
    assert not any(isinstance(action, CordonNode) for action in plan.actions)


def test_new_cordon_on_a_worker_that_joinery_uncordoned_is_the_users_despite_the_label():
    closed = cordoned({names.CORDON_REASON: "drain"}, {names.REPLACE_LABEL: ""})
    [opening] = written(closed, NOBODY, None)
    assert written(replace(applied(closed, opening), unschedulable=True), NOBODY, None) == []


@pytest.mark.parametrize(
    ("one", "owner", "purpose"),
    [
        (cordoned({}), RUNNING, None),
        (cordoned({}, taints=(DISRUPTING,)), DELETED, None),
        (
            cordoned({names.EXCLUDED_AT: TIME}, {names.EXCLUDE_FROM_LOAD_BALANCERS: names.EXCLUDED_AS_IDLE}),
            RUNNING,
            None,
        ),
        (cordoned({}, taints=(DISRUPTING,)), DRAINING, CordonReason.DRAIN),
        (
            cordoned({names.EXCLUDED_AT: TIME}, {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}),
            DELETED,
            CordonReason.DRAIN,
        ),
        (cordoned({names.CORDONED_AT: TIME}), DELETED, CordonReason.DRAIN),
        (cordoned({names.CORDONED_AT: TIME}, {names.REPLACE_LABEL: names.REPLACE_DRAINED}), None, CordonReason.DRAIN),
        (cordoned({}, {names.REPLACE_LABEL: ""}), None, CordonReason.REPLACE),
        (cordoned({names.CORDONED_AT: TIME}), RUNNING, CordonReason.SWITCHOVER),
        (cordoned({names.LEGACY_CORDONED_FOR_RETURN: TIME}), None, CordonReason.ROLLBACK),
        (cordoned({names.STARTUP_CORDON: "true"}), RUNNING, CordonReason.START),
        (cordoned({}), BOOKED, CordonReason.BOOKING),
    ],
)
def test_cordons_of_release_0_12_are_distinguished_from_user_cordons(one, owner, purpose):
    assert cordon_reason_of(one, owner) is purpose


@pytest.mark.parametrize(("notes", "owner"), [({names.STARTUP_CORDON: "true"}, RUNNING), ({}, BOOKED)])
def test_node_that_is_starting_or_booked_during_an_upgrade_is_not_uncordoned(notes, owner):
    assert written(cordoned(notes), NOBODY, owner) == []
