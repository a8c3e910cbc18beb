"""An exception in one part of a decision does not affect the other parts."""

from datetime import timedelta
from typing import Any

import msgspec
import pytest

from agent.core.decide import decide
from agent.core.verification import PlanInvalid
from agent.model import actions as a
from agent.model.kubernetes import Condition
from tests.build import NOW, claim, machine, meta, node, pod, snapshot
from tests.core.exception_barrier_helpers import contradictory


def test_internal_error_drops_only_the_affected_launches_and_is_reported() -> None:
    own = machine()
    joining = {"claims": (claim(instance=own),), "instances": (own,), "nodes": (node(own),)}
    world = contradictory(**joining)
    plan = decide(world, tolerant=True)
    assert any(isinstance(x, a.RegisterNode) for x in plan.actions)
    assert [p.pod for p in plan.placements] == ["default/web"]
    (fault,) = plan.internal_errors
    assert fault.pods == ("default/wrong",)
    assert [r.pod for r in plan.scheduling_failures if r.reasons[0][1].code == "PlanFault"] == ["default/wrong"]
    with pytest.raises(PlanInvalid, match="do not fit"):
        decide(world)


def test_nodeclaim_whose_reconciliation_raises_does_not_block_other_nodeclaims() -> None:
    """A time without a time zone, which nothing can be compared with."""
    odd = Condition("Launched", "True", "Launched", "", NOW.replace(tzinfo=None))
    first, second = machine(1), machine(2, claim="workers-2")
    broken = msgspec.structs.replace(claim(instance=first), conditions=(odd,))
    well = claim("workers-2", instance=second)
    world = snapshot(claims=(broken, well), instances=(first, second), nodes=(node(second),))
    with pytest.raises(TypeError):
        decide(world)
    plan = decide(world, tolerant=True)
    assert [x.claim.name for x in plan.actions if isinstance(x, a.RegisterNode)] == ["workers-2"]
    assert [fault.part for fault in plan.internal_errors] == ["the next step of NodeClaim workers-1"]


def test_no_node_is_removed_as_empty_while_scheduling_raises() -> None:
    own = machine()
    idle = claim(instance=own)
    done = tuple(
        Condition(k, "True", k, "", NOW - timedelta(hours=1)) for k in ("Launched", "Registered", "Initialized")
    )
    idle = msgspec.structs.replace(idle, conditions=done)
    about: dict[str, Any] = {"claims": (idle,), "instances": (own,), "nodes": (node(own, taints=()),)}
    assert any(isinstance(x, a.DisruptNode) for x in decide(snapshot(**about)).actions)
    broken = pod("odd", meta=meta("odd", namespace="default", created_at=NOW.replace(tzinfo=None)))
    world = snapshot(**about, pods=(broken,), daemonsets=(None,))
    plan = decide(world, tolerant=True)
    assert plan.internal_errors
    assert not any(isinstance(x, a.DisruptNode | a.Launch) for x in plan.actions)
