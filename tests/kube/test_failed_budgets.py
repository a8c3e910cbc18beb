"""A PodDisruptionBudget whose controller has failed keeps old counts, which say nothing about evictions."""

import json

import pytest

from agent import wire


@pytest.mark.parametrize(("reason", "healthy"), [("InsufficientPods", 1), ("SyncFailed", None)])
def test_healthy_count_of_a_pdb_is_unknown_if_its_controller_has_failed(reason: str, healthy: int | None) -> None:
    condition = {"type": "DisruptionAllowed", "status": "False", "reason": reason, "message": ""}
    status = {"disruptionsAllowed": 0, "currentHealthy": 1, "conditions": [condition]}
    budget = wire.pod_disruption_budget(json.dumps({"metadata": {"name": "web"}, "status": status}).encode())
    assert (budget.healthy, budget.disruptions_allowed) == (healthy, 0)
