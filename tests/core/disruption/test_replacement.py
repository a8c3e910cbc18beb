"""Nodes that wait for their replacement, including after a daemon restart, a failed launch or an interruption."""

from datetime import timedelta
from typing import Any

import msgspec

from agent.core.decide import decide
from agent.model import names
from agent.model.actions import BeginTermination, DeletePod, DisruptNode, UndisruptNode
from agent.model.kubernetes import Condition, Taint
from tests.build import NOW, meta, pod
from tests.core.disruption.replacement_helpers import coming
from tests.core.disruption.rules_disruption_helpers import Own, guard, own, running, small, world


def waiting(*awaited: str, number: int = 1, **fields: Any) -> Own:
    """A node that goes once others are there."""
    found = own(number, running("a", cpu="1500m", memory="2Gi"), **fields)
    text = msgspec.json.encode(awaited).decode()
    about = msgspec.structs.replace(
        found.claim.meta, annotations=found.claim.meta.annotations | {names.REPLACED_BY: text}
    )
    why = Condition("DisruptionReason", "True", "Underutilized", "", NOW)
    claim = msgspec.structs.replace(found.claim, meta=about, conditions=(*found.claim.conditions, why))
    tainted = msgspec.structs.replace(found.node, taints=(Taint(names.DISRUPTED_TAINT, "NoSchedule"),))
    return found._replace(claim=claim, node=tainted)


def test_nothing_more_is_launched_for_disrupted_node_while_its_replacement_starts() -> None:
    plan = decide(world(waiting("workers-2"), coming()))
    assert plan.launches == ()
    assert not any(isinstance(x, DisruptNode | UndisruptNode) for x in plan.actions)


def test_disruption_is_canceled_without_launch_if_replacement_was_never_created() -> None:
    """A process died between marking the node and buying."""
    plan = decide(world(waiting("workers-2")))
    assert [x.claim.name for x in plan.actions if isinstance(x, UndisruptNode)] == ["workers-1"]
    assert plan.launches == ()
    assert plan.stored.backoffs == {}, "it may be decided again at once"


def test_disruption_is_canceled_with_backoff_if_one_of_two_replacements_fails() -> None:
    left, failed = coming(2), coming(3)
    gone = msgspec.structs.replace(failed.claim.meta, deleted_at=NOW)
    failed = failed._replace(claim=msgspec.structs.replace(failed.claim, meta=gone))
    there = waiting("workers-2", "workers-3")
    plan = decide(world(there, left, failed))
    assert [x.claim.name for x in plan.actions if isinstance(x, UndisruptNode)] == ["workers-1"]
    assert plan.stored.backoffs["replacement/workers-1"].until == NOW + timedelta(minutes=10)


def test_node_waiting_for_replacement_is_disrupted_immediately_on_interruption() -> None:
    there = waiting("workers-2")
    noticed = there._replace(claim=msgspec.structs.replace(there.claim, interruption=NOW))
    plan = decide(world(noticed, coming()))
    assert [x.claim.name for x in plan.actions if isinstance(x, DisruptNode)] == ["workers-1"]
    assert plan.launches == ()


def test_pods_of_unhealthy_node_are_deleted_at_drain_deadline() -> None:
    ill = own(1, small("a"), ready="Unknown", ready_since=NOW - timedelta(hours=1))
    why = Condition("DisruptionReason", "True", "Unhealthy", "", NOW)
    gone = msgspec.structs.replace(ill.claim.meta, deleted_at=NOW, finalizers=(names.TERMINATION_FINALIZER,))
    ill = ill._replace(claim=msgspec.structs.replace(ill.claim, meta=gone, conditions=(*ill.claim.conditions, why)))
    (mark,) = (x for x in decide(world(ill)).actions if isinstance(x, BeginTermination))
    assert mark.deadline == NOW + timedelta(minutes=10)
    about = gone.annotations | {names.TERMINATION_TIMESTAMP: NOW.isoformat()}
    dated = msgspec.structs.replace(ill.claim, meta=msgspec.structs.replace(gone, annotations=about))
    labelled = msgspec.structs.replace(
        ill.node.meta, labels=ill.node.meta.labels | {names.EXCLUDE_FROM_LOAD_BALANCERS: "karpenter"}
    )
    node = msgspec.structs.replace(ill.node, meta=labelled, taints=(Taint(names.DISRUPTED_TAINT, "NoSchedule"),))
    (last,) = (x for x in decide(world(ill._replace(claim=dated, node=node))).actions if isinstance(x, DeletePod))
    assert last.grace_seconds == 1


def test_consolidation_waits_for_terminating_pod_to_free_its_capacity() -> None:
    ending = running("big", cpu="1500m", memory="1Gi", meta=meta("big", namespace="default", deleted_at=NOW))
    pair = own(1, small("a"), ending, kind="t3.medium"), own(2, small("b"), ending, kind="t3.medium")
    plan = decide(world(*pair))
    assert plan.launches == ()
    assert not any(isinstance(x, DisruptNode) for x in plan.actions)
    assert "pod default/big is still terminating" in plan.blocked[0].message
    free = decide(world(own(1, small("a"), kind="t3.medium"), own(2, small("b"), kind="t3.medium")))
    assert len([x for x in free.actions if isinstance(x, DisruptNode)]) == 1


def test_replacement_node_is_not_empty_while_its_pods_are_being_rescheduled() -> None:
    """The old pod ends, and its successor may not be there yet."""
    old = waiting("workers-2")
    ending = msgspec.structs.replace(old.pods[0], meta=msgspec.structs.replace(old.pods[0].meta, deleted_at=NOW))
    gone = msgspec.structs.replace(old.claim, meta=msgspec.structs.replace(old.claim.meta, deleted_at=NOW))
    bought = own(2, kind="t3.medium", annotations={names.LAUNCHED_FOR_PODS: '["default/a"]'})
    assert claims_that_go(old._replace(claim=gone, pods=(ending,)), bought) == []
    assert claims_that_go(bought) == ["workers-2"]


def test_no_empty_node_is_removed_while_new_pod_waits_for_scheduler() -> None:
    new = pod("new", unschedulable=False)
    assert claims_that_go(own(1), pods=(new,)) == []
    assert claims_that_go(own(1), pods=(new,), now=NOW + timedelta(seconds=10)) == ["workers-1"], "as with a gate"


def claims_that_go(*nodes: Own, **fields: Any) -> list[str]:
    return [x.claim.name for x in decide(world(*nodes, **fields)).actions if isinstance(x, DisruptNode)]


def test_disruption_blocked_by_a_pdb_does_not_wait_for_the_pdb_of_an_unrelated_node() -> None:
    blocked, recovering = waiting("workers-2"), waiting("workers-4", number=3)
    in_shop = msgspec.structs.replace(recovering.pods[0], meta=meta("b", namespace="shop"))
    unready = pod("c", meta=meta("c", namespace="shop"), node=own(4).node.name, ready=False)
    pdbs = (guard(), msgspec.structs.replace(guard(), meta=meta("web", namespace="shop")))
    plan = decide(world(blocked, own(2), recovering._replace(pods=(in_shop,)), own(4), pods=(unready,), pdbs=pdbs))
    assert [x.claim.name for x in plan.actions if isinstance(x, UndisruptNode)] == ["workers-1"]
