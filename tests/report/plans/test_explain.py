"""`joinery explain` for NodePool settings that validation rejects but that a cluster may still contain."""

from agent.core.decide import decide
from agent.core.explanations.nodepools import explain_pool
from agent.model import names
from agent.model.kubernetes import DisruptionBudget, NodePool
from agent.report.plans.explain import pool_json, pool_text
from tests.build import meta, pool, snapshot
from tests.report.fleets import joined


def told(own: NodePool) -> str:
    wanted, node, instance = joined(1)
    world = snapshot(pools=(own,), claims=(wanted,), nodes=(node,), instances=(instance,))
    found = explain_pool(world, decide(world), own.name)
    assert found is not None
    assert pool_json(found)
    return pool_text(found)


def test_invalid_time_zone_blocks_disruption_and_is_reported() -> None:
    lost = meta("workers", annotations={names.TIME_ZONE: "Nowhere/City"})
    said = told(pool(meta=lost, budgets=(DisruptionBudget("0", "0 9 * * *", 3600),)))
    assert (
        "  0: nodes: 0: the schedule 0 9 * * * or the time zone Nowhere/City is not valid, "
        "so this budget allows no disruptions" in said
    )
    assert "Empty, Drifted, Underutilized: 0 (budget 0 of NodePool workers has an invalid schedule" in said


def test_budget_whose_schedule_is_always_active_gets_a_warning() -> None:
    said = told(pool(budgets=(DisruptionBudget("0", "*/5 * * * *", 3600 + 1800, ("Empty", "Drifted")),)))
    assert "  0: nodes: 0 for Empty, Drifted, */5 * * * * for 1h30m: active now" in said
    assert "     long ago to no end" in said
    assert "warning: the schedule starts again before the 1h30m have passed, so this budget is always active" in said


def test_nodepool_without_budgets_allows_unlimited_disruptions() -> None:
    assert "Unhealthy: any number (NodePool workers has no budget that limits this)" in told(pool(budgets=()))


def test_errors_and_notes_of_a_nodepool_are_reported() -> None:
    said = told(pool(faults=("spec.weight: must be 1..100",), notes=("spec.x: means nothing here",)))
    assert "  error: spec.weight: must be 1..100" in said
    assert "  note: spec.x: means nothing here" in said
    assert "  x workers: NodePool workers has errors: spec.weight: must be 1..100" in said
