"""Computes how many pods of a PodDisruptionBudget may be evicted now, as Kubernetes' disruption controller does.

Source: kubernetes.io/docs/tasks/run-application/configure-pdb. In a cluster, the controller writes this count into the
status; this module is for input that has only the budget and its pods. The replicas that controllers want are unknown
then, so the existing pods are taken as the expected ones.
"""

from collections.abc import Iterable

import msgspec

from agent.core.scheduling.requirements import matches
from agent.model.kubernetes import Pod, PodDisruptionBudget
from agent.model.scheduling_constraints import PodCount


def with_budget_status(budget: PodDisruptionBudget, pods: Iterable[Pod]) -> PodDisruptionBudget:
    """Return the budget with its status computed from ``pods``, which must include all that it selects."""
    expected, healthy, desired = _count_pods(budget, pods)
    enough = expected > 0 and desired is not None and healthy >= desired
    return msgspec.structs.replace(
        budget,
        disruptions_allowed=healthy - desired if enough and desired is not None else 0,
        is_met=enough and bool(desired),
        is_counted=True,
    )


def _count_pods(budget: PodDisruptionBudget, pods: Iterable[Pod]) -> tuple[int, int, int | None]:
    """Return three numbers: the pods that the budget selects, the healthy ones, and the minimum of healthy pods.

    The minimum is None if the budget does not specify it.
    """
    if budget.selector is None:
        return 0, 0, None
    expected = [
        pod
        for pod in pods
        if pod.meta.namespace == budget.meta.namespace
        and not pod.is_finished
        and matches(budget.selector, pod.meta.labels)
    ]
    healthy = sum(pod.ready and pod.meta.deleted_at is None for pod in expected)
    return len(expected), healthy, _desired_healthy(budget, len(expected))


def _desired_healthy(budget: PodDisruptionBudget, expected: int) -> int | None:
    """Return how many pods must stay healthy, or None if the budget does not say.

    If both fields are set, maxUnavailable wins over minAvailable, as in Kubernetes' disruption controller.
    """
    if budget.max_unavailable is not None:
        return max(0, expected - _number_of_pods(budget.max_unavailable, expected))
    return None if budget.min_available is None else _number_of_pods(budget.min_available, expected)


def _number_of_pods(count: PodCount, expected: int) -> int:
    """Convert a count or percentage to a number of pods. Percentages round up, also for maxUnavailable."""
    return -(-expected * count.amount // 100) if count.is_percent else count.amount
