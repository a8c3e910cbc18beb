"""Computes how many evictions a PodDisruptionBudget (PDB) allows, as Kubernetes' disruption controller does.

In a cluster, that controller writes the number into the PDB's status. This module is for forecasts, and for input
without a cluster. It sees only the PDB and its pods, not the controllers' desired replica counts. So the existing pods
are taken as the expected ones.

See https://kubernetes.io/docs/tasks/run-application/configure-pdb
"""

from collections.abc import Iterable

import msgspec

from agent.core.scheduling.requirements import selector_matches
from agent.model.kubernetes import Pod, PodDisruptionBudget
from agent.model.scheduling_constraints import PodCount


def with_pdb_status(pdb: PodDisruptionBudget, pods: Iterable[Pod]) -> PodDisruptionBudget:
    """Return a copy of the PDB with its status computed from ``pods``, which must include all that it selects."""
    expected_pods = _selected_pods(pdb, pods)
    healthy_count = sum(pod.ready and pod.meta.deleted_at is None for pod in expected_pods)
    desired_healthy = _desired_healthy(pdb, len(expected_pods))

    if not expected_pods or desired_healthy is None:
        allowed_count = 0
        may_evict_unhealthy_pods = False
    else:
        allowed_count = max(0, healthy_count - desired_healthy)
        may_evict_unhealthy_pods = desired_healthy != 0 and healthy_count >= desired_healthy  # the Eviction API's test
    # ``is_counted`` says that the PDB has a status.
    return msgspec.structs.replace(
        pdb, disruptions_allowed=allowed_count, is_met=may_evict_unhealthy_pods, is_counted=True
    )


def _selected_pods(pdb: PodDisruptionBudget, pods: Iterable[Pod]) -> list[Pod]:
    """Return the unfinished pods that the PDB selects. A missing selector selects none, and an empty one all."""
    if pdb.selector is None:
        return []
    return [
        pod
        for pod in pods
        if pod.meta.namespace == pdb.meta.namespace
        and not pod.is_finished
        and selector_matches(pdb.selector, pod.meta.labels)
    ]


def _desired_healthy(pdb: PodDisruptionBudget, expected_count: int) -> int | None:
    """Return how many pods must stay healthy, or None if the PDB does not say.

    If both fields are set, maxUnavailable wins over minAvailable, as in Kubernetes' disruption controller.
    """
    if pdb.max_unavailable is not None:
        return max(0, expected_count - _number_of_pods(pdb.max_unavailable, expected_count))
    if pdb.min_available is not None:
        return _number_of_pods(pdb.min_available, expected_count)
    return None


def _number_of_pods(count: PodCount, expected_count: int) -> int:
    """Convert a count or percentage to a number of pods. Percentages round up, also for maxUnavailable."""
    if count.is_percent:
        return (expected_count * count.amount + 99) // 100
    return count.amount
