"""Helpers that test_terminate_first.py shares with other tests."""

from typing import Any

from agent.core.decide import decide
from agent.model.actions import DisruptNode
from agent.model.kubernetes import Condition, DisruptionBudget
from agent.model.plan import Plan
from tests.build import conditions, pool
from tests.core.disruption.methods.repair_helpers import reporting
from tests.core.disruption.rules_disruption_helpers import OLD, OPEN, READY, Own, world

DRIFTED = (*conditions(*READY, at=OLD), Condition("Drifted", "True"))
REASONS: dict[str, dict[str, Any]] = {
    "Drifted": {"conditions": DRIFTED},
    "Expired": {"expire_after_seconds": 60},
    "Unhealthy": reporting("KernelReady", "False"),
}


def static(*nodes: Own, limit: int = 2, budgets: tuple[DisruptionBudget, ...] = OPEN, **fields: Any) -> Plan:
    return decide(world(*nodes, pools=(pool(replicas=2, limits={"nodes": limit}, budgets=budgets),), **fields))


def first(plan: Plan) -> list[str]:
    """Why nodes go before anything is launched for them."""
    return [a.reason.code for a in plan.actions if isinstance(a, DisruptNode) and not a.waits_for]
