"""Decodes PodDisruptionBudgets."""

import re
from typing import Final

import msgspec

from agent.model.constraints import PodCount
from agent.model.kubernetes import PodDisruptionBudget
from agent.wire.objects import LabelSelector, WireMeta

_PERCENTAGE: Final = re.compile("0*([0-9]{1,3})%")


class _BudgetSpec(msgspec.Struct, gc=False, rename="camel"):
    selector: LabelSelector | None = None
    min_available: int | str | None = None
    max_unavailable: int | str | None = None
    unhealthy_pod_eviction_policy: str | None = None


class _BudgetStatus(msgspec.Struct, gc=False, rename="camel"):
    disruptions_allowed: int | None = None
    current_healthy: int | None = None
    desired_healthy: int | None = None
    observed_generation: int | None = None


class WireBudget(msgspec.Struct, gc=False):
    """A PodDisruptionBudget."""

    metadata: WireMeta
    spec: _BudgetSpec | None = None
    status: _BudgetStatus | None = None


def budget_model(wire: WireBudget) -> PodDisruptionBudget:
    """Convert a PodDisruptionBudget to its model.

    If the budget's status is older than its spec, the model allows no disruptions. The Eviction API follows the same
    rule.
    """
    spec, status = wire.spec or _BudgetSpec(), wire.status or _BudgetStatus()
    meta = wire.metadata.model(frozenset())
    desired = status.desired_healthy or 0
    counted = (status.observed_generation or 0) >= meta.generation
    return PodDisruptionBudget(
        meta=meta,
        selector=spec.selector.model() if spec.selector is not None else None,
        min_available=_parse_pod_count(spec.min_available),
        max_unavailable=_parse_pod_count(spec.max_unavailable),
        disruptions_allowed=(status.disruptions_allowed or 0) if counted else 0,
        is_counted=status.disruptions_allowed is not None,
        is_met=(status.current_healthy or 0) >= desired > 0,
        always_allow_unhealthy=spec.unhealthy_pod_eviction_policy == "AlwaysAllow",
        blocks=spec.max_unavailable in {0, "0", "0%"} or spec.min_available == "100%",
    )


def _parse_pod_count(written: int | str | None) -> PodCount | None:
    """Parse a number or percentage of pods; return None if it is unset or the API server would reject it."""
    if written is None or isinstance(written, int):
        return None if written is None else PodCount(written)
    found = _PERCENTAGE.fullmatch(written)
    return PodCount(int(found[1]), is_percent=True) if found is not None else None
