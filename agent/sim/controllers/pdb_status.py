"""Computes the status of PodDisruptionBudgets, which limits how many pods the Eviction API may evict.

Rules: kubernetes.io/docs/tasks/run-application/configure-pdb.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from agent import wire
from agent.core.scheduling.requirements import Requirements
from agent.kube import api_paths
from agent.model.times import rfc3339
from agent.sim.controllers.input_and_output import (
    BUDGETS,
    REPLICA_SETS,
    STATEFUL_SETS,
    ApiWrite,
    ClusterView,
    Manifest,
    changed,
    controller_of,
    is_active,
    is_true,
    path_of,
)
from agent.sim.machines.environment import PODS

_PERCENT: Final = 100


def budgets(view: ClusterView) -> Iterator[ApiWrite]:
    """Yield a status patch for each PodDisruptionBudget whose status is out of date."""
    for budget in view.items(BUDGETS):
        status = _budget_status(view, budget)
        if changed(budget, status):
            yield ApiWrite("patch", BUDGETS, api_paths.status(path_of(BUDGETS, budget)), {"status": status})


def _budget_status(view: ClusterView, budget: Manifest) -> Manifest:
    """Compute a budget's status: its pod counts and how many disruptions it allows."""
    pods = list(_selected_pods(view, budget))
    expected = _count_expected_pods(view, pods)
    healthy = sum(is_true(p, "Ready") for p in pods)
    desired = _count_desired_healthy(budget["spec"], expected)
    allowed = max(0, healthy - desired) if expected else 0
    return {
        "currentHealthy": healthy,
        "desiredHealthy": desired,
        "disruptedPods": None,  # the sandbox marks an evicted pod in the same step as its budget
        "expectedPods": expected,
        "disruptionsAllowed": allowed,
        "observedGeneration": budget["metadata"].get("generation", 1),
        "conditions": [_disruption_allowed_condition(view, budget, allowed)],
    }


def _selected_pods(view: ClusterView, budget: Manifest) -> Iterator[Manifest]:
    """Yield the active pods that the budget selects."""
    selector = wire.pod_disruption_budget(msgspec.json.encode(budget)).selector
    if selector is None:
        return
    wanted, namespace = Requirements.of(selector), budget["metadata"]["namespace"]
    for pod in view.items(PODS):
        metadata = pod["metadata"]
        if metadata["namespace"] == namespace and is_active(pod) and wanted.admits(metadata.get("labels") or {}):
            yield pod


def _count_expected_pods(view: ClusterView, pods: list[Manifest]) -> int:
    """Return how many pods a budget expects: the desired replicas of these pods' ReplicaSets and StatefulSets.

    A missing replica thus counts as unhealthy. Each pod without such an owner adds one.
    """
    sets = (*view.items(REPLICA_SETS), *view.items(STATEFUL_SETS))
    wanted = {s["metadata"]["uid"]: int(s["spec"].get("replicas") or 0) for s in sets}
    owners = [(controller_of(p) or {}).get("uid") for p in pods]
    known = {uid for uid in owners if uid in wanted}
    return sum(wanted[uid] for uid in known) + sum(uid not in wanted for uid in owners)


def _count_desired_healthy(spec: Manifest, expected: int) -> int:
    """Return how many of the expected pods the budget requires to be healthy."""
    if spec.get("maxUnavailable") is not None:
        return max(0, expected - _to_pod_count(spec["maxUnavailable"], expected))
    return _to_pod_count(spec.get("minAvailable", 1), expected)


def _to_pod_count(written: object, expected: int) -> int:
    """Convert a number or a percentage of ``expected`` to a pod count, rounding up as the real controller does."""
    text = str(written)
    return -(-expected * int(text[:-1]) // _PERCENT) if text.endswith("%") else int(text)


def _disruption_allowed_condition(view: ClusterView, budget: Manifest, allowed: int) -> Manifest:
    """Return the budget's DisruptionAllowed condition, reusing the existing one if its status is unchanged."""
    status, reason = ("True", "SufficientPods") if allowed else ("False", "InsufficientPods")
    current = next(
        (c for c in budget.get("status", {}).get("conditions") or () if c["type"] == "DisruptionAllowed"), None
    )
    if current is not None and current["status"] == status:
        return dict(current)
    stamp = rfc3339(view.now)
    return {"type": "DisruptionAllowed", "status": status, "reason": reason, "message": "", "lastTransitionTime": stamp}
