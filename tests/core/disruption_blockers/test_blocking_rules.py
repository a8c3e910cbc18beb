"""What blocks the disruption of a node: annotations, pods without a controller, PDBs and disruption budgets."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.kubernetes import DisruptionBudget, Pod, PodDisruptionBudget
from agent.model.plan import Plan
from agent.model.scheduling_constraints import PodCount
from tests.build import NOW, meta
from tests.core.disruption.rules_disruption_helpers import (
    ANY,
    HASHED,
    Own,
    going,
    gone,
    guard,
    kept,
    own,
    running,
    small,
    world,
)
from tests.core.draining.termination_helpers import ID, steps
from tests.core.draining.termination_helpers import world as draining

FULL = own(9, running("full", cpu="1900m", memory="6Gi"))
DRIFTED = HASHED | {names.NODEPOOL_HASH: "0"}


def pair(pod: Pod) -> tuple[Own, Own]:
    """Two nodes that become one, but for what holds the first."""
    return own(1, pod), own(2, small("b"))


@pytest.mark.parametrize(
    ("key", "value", "holds"),
    [
        (names.DO_NOT_DISRUPT, "True", True),
        (names.DO_NOT_EVICT, "true", True),
        (names.SAFE_TO_EVICT, "false", True),
        (names.SAFE_TO_EVICT, "False", True),
        (names.SAFE_TO_EVICT, "true", False),
        (names.DO_NOT_EVICT, "false", False),
    ],
)
def test_pod_annotations_of_every_autoscaler_block_disruption(key: str, value: str, *, holds: bool) -> None:
    pod = small("a", meta=meta("a", namespace="default", annotations={key: value}))
    plan = decide(world(*pair(pod)))
    assert ("workers-1" not in going(plan)) is holds
    assert (f'pod default/a is annotated {key}: "{value}"' in kept(plan)) is holds
    # A drain that somebody begins waits for it too.
    leaving = msgspec.structs.replace(pod, node_name=ID, phase="Running", unschedulable=False)
    assert bool([a for a in steps(draining(leaving)) if type(a).__name__ == "EvictPod"]) is not holds


@pytest.mark.parametrize("key", [names.DO_NOT_CONSOLIDATE, names.SCALE_DOWN_DISABLED, names.DO_NOT_DISRUPT])
@pytest.mark.parametrize("where", ["node", "claim"])
def test_node_annotations_of_every_autoscaler_block_disruption(key: str, where: str) -> None:
    there = own(1)
    said = msgspec.structs.replace(getattr(there, where).meta, annotations={key: "True"})
    there = there._replace(**{where: msgspec.structs.replace(getattr(there, where), meta=said)})
    plan = decide(world(there))
    assert going(plan) == {}
    assert f'is annotated {key}: "True"' in kept(plan)


def test_pod_without_a_controller_blocks_all_voluntary_disruption() -> None:
    alone = small("by-hand", owner_kind="")
    for about in ({}, {"annotations": DRIFTED}, {"annotations": DRIFTED, "termination_grace_seconds": 60}):
        plan = decide(world(own(1, alone, **about), FULL))
        assert going(plan) == {}
        assert "Pod default/by-hand: pod default/by-hand has no controller, so it would not be recreated" in kept(plan)
    done = own(1, alone)
    done = done._replace(pods=tuple(msgspec.structs.replace(p, phase="Succeeded") for p in done.pods))
    assert gone(done, FULL) == {"workers-1": "Empty"}
    fine = meta("by-hand", namespace="default", annotations={names.SAFE_TO_EVICT: "true"})
    assert "workers-1" in gone(own(1, small("by-hand", owner_kind="", meta=fine)), own(2, small("b")))


def test_no_capacity_is_launched_for_a_pod_without_a_controller() -> None:
    heavy = running("by-hand", cpu="1900m", memory="6Gi", owner_kind="")
    plan = decide(world(own(1, heavy, interruption=NOW)))
    assert (going(plan), plan.launches, plan.placements) == ({"workers-1": "Interrupted"}, (), ())
    assert "its pod default/by-hand would be lost: it has no controller" in told(plan)
    leaving = own(1, heavy, meta=meta("workers-1", deleted_at=NOW, labels=own(1).claim.meta.labels))
    assert decide(world(leaving)).launches == ()


def told(plan: Plan) -> str:
    return "; ".join(a.reason.message for a in plan.actions if isinstance(a, DisruptNode))


def unready(name: str, phase: str) -> Own:
    """A node whose pod has had an hour to become ready."""
    there, replace = own(1, small(name)), msgspec.structs.replace
    old = (replace(p, meta=replace(p.meta, created_at=NOW - timedelta(hours=1))) for p in there.pods)
    return there._replace(pods=tuple(replace(p, ready=False, phase=phase) for p in old))


@pytest.mark.parametrize(
    ("phase", "budgets", "goes"),
    [
        ("Pending", (guard(),), True),
        ("Pending", (guard(blocks=True, max_unavailable=PodCount(0)),), True),
        ("Pending", (guard(), guard(name="more")), True),
        ("Running", (guard(),), False),
        ("Running", (guard(is_met=True),), True),
        ("Running", (guard(is_met=True), guard(name="more", is_met=True)), False),
    ],
)
def test_unready_pod_blocks_disruption_only_if_the_eviction_api_would_reject_it(
    phase: str, budgets: tuple[PodDisruptionBudget, ...], *, goes: bool
) -> None:
    there = running("b", cpu="1500m", meta=meta("b", namespace="other"))
    plan = decide(world(unready("a", phase), own(2, there), pdbs=budgets))
    assert ("workers-1" in going(plan)) is goes


def test_exactly_met_pdb_blocks_the_eviction_of_a_healthy_pod() -> None:
    assert gone(*pair(small("a")), pdbs=(guard(is_met=True),)) == {}


def daemon(**fields: Any) -> Pod:
    return running("log", cpu="100m", owner_kind="DaemonSet", **fields)


def test_daemonset_pod_with_a_blocking_pdb_is_terminated_with_its_node() -> None:
    """Kubernetes cannot count such pods against maxUnavailable, so their budgets allow nothing, for ever."""
    assert gone(own(1, daemon()), pdbs=(guard(),)) == {"workers-1": "Empty"}
    on_it = msgspec.structs.replace(daemon(), node_name=ID, phase="Running")
    assert [type(a).__name__ for a in steps(draining(on_it))][:1] == ["EvictPod"]
    closed = msgspec.structs.replace(draining(on_it), pdbs=(guard(),))
    assert "EvictPod" not in [type(a).__name__ for a in steps(closed)]
    assert "TerminateMachine" in [type(a).__name__ for a in steps(closed)]


@pytest.mark.parametrize("key", [names.DO_NOT_DISRUPT, names.SAFE_TO_EVICT])
def test_do_not_disrupt_set_as_a_label_is_reported_before_any_eviction(key: str) -> None:
    value = "false" if key == names.SAFE_TO_EVICT else "true"
    labelled = [small(n, owner_uid="rs", meta=meta(n, namespace="default", labels={key: value})) for n in ("a", "b")]
    fresh = (msgspec.structs.replace(ANY, consolidate_after_seconds=12 * 3600),)
    found = [n for n in decide(world(own(1, *labelled), pools=fresh)).notices if n.reason.code == "MarkIgnored"]
    assert [(n.kind, n.namespace, n.name) for n in found] == [("Pod", "default", "a")]
    assert f"the label {key} does not protect it" in found[0].reason.message
    assert 'use the annotation karpenter.sh/do-not-disrupt: "true" (this also applies to 1 other pod' in str(
        found[0].reason
    )
    both = meta("a", namespace="default", labels={key: value}, annotations={key: value})
    assert not decide(world(own(1, small("a", meta=both)))).notices


def test_node_annotation_on_a_pod_and_pod_annotation_on_a_node_are_reported() -> None:
    wrong = small("a", meta=meta("a", namespace="default", annotations={names.SCALE_DOWN_DISABLED: "true"}))
    there = own(1, wrong)
    about = msgspec.structs.replace(there.node.meta, annotations={names.SAFE_TO_EVICT: "false"})
    there = there._replace(node=msgspec.structs.replace(there.node, meta=about))
    told_of = {(n.kind, n.reason.message.partition(" does not")[0]) for n in decide(world(there)).notices}
    assert told_of == {
        ("Pod", f"the annotation {names.SCALE_DOWN_DISABLED}"),
        ("Node", f"the annotation {names.SAFE_TO_EVICT}"),
    }


def test_node_that_uses_up_a_disruption_budget_for_15_minutes_is_named() -> None:
    one = (msgspec.structs.replace(ANY, budgets=(DisruptionBudget("1"),)),)
    for minutes, named in ((14, False), (15, True)):
        since = NOW - timedelta(minutes=minutes)
        about = meta("workers-1", deleted_at=since, labels=own(1).claim.meta.labels)
        for stuck in (own(1, meta=about), own(1, ready="False", ready_since=since)):
            drifted = own(2, running("web"), annotations={names.NODEPOOL_HASH: "0", names.NODEPOOL_HASH_VERSION: "v"})
            said = kept(decide(world(stuck, drifted, pools=one)))
            assert "and 1 is already being removed or not ready" in said
            assert (f"why: `joinery explain node/{stuck.node.name}`" in said) is named


def test_stuck_drain_stops_blocking_the_removal_of_an_empty_node_after_15_minutes() -> None:
    one = (msgspec.structs.replace(ANY, budgets=(DisruptionBudget("1"),)),)
    for minutes, goes in ((14, {}), (15, {"workers-2": "Empty"})):
        about = meta("workers-1", deleted_at=NOW - timedelta(minutes=minutes), labels=own(1).claim.meta.labels)
        assert going(decide(world(own(1, meta=about), own(2), pools=one))) == goes
