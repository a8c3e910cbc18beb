"""Decodes PodDisruptionBudgets (PDBs), which limit how many of a workload's pods may be evicted at once.

The counts in a PDB's status can be out of date: the disruption controller may not have seen the latest spec, or may
have failed. ``pdb_model`` then reports the number of healthy pods as unknown.

The structs' fields are Kubernetes' JSON keys.
"""

import re
from typing import Final

import msgspec

from agent.model.kubernetes import (
    PodDisruptionBudget,
)
from agent.model.scheduling_constraints import PodCount
from agent.wire.common_fields import (
    LabelSelector,
    WireMeta,
)

_PERCENTAGE: Final = re.compile("0*([0-9]{1,3})%")
"""A percentage in a PodDisruptionBudget. The group is the number."""


class _PdbSpec(msgspec.Struct, gc=False, rename="camel"):
    selector: LabelSelector | None = None
    min_available: int | str | None = None
    max_unavailable: int | str | None = None
    unhealthy_pod_eviction_policy: str | None = None


class _PdbCondition(msgspec.Struct, gc=False):
    reason: str | None = None
    message: str | None = None


class _PdbStatus(msgspec.Struct, gc=False, rename="camel"):
    conditions: tuple[_PdbCondition, ...] | None = None
    disruptions_allowed: int | None = None
    current_healthy: int | None = None
    desired_healthy: int | None = None
    disrupted_pods: dict[str, str | None] | None = None
    observed_generation: int | None = None


class WirePdb(msgspec.Struct, gc=False):
    """A PodDisruptionBudget."""

    metadata: WireMeta
    spec: _PdbSpec | None = None
    status: _PdbStatus | None = None


def pdb_model(wire: WirePdb) -> PodDisruptionBudget:
    """Convert a PodDisruptionBudget to its model."""
    spec = wire.spec or _PdbSpec()
    status = wire.status or _PdbStatus()
    meta = wire.metadata.model(keep=frozenset())

    # While the status is older than the spec, the Eviction API allows no disruption. The model follows the same rule.
    is_status_current = (status.observed_generation or 0) >= meta.generation
    disruptions_allowed = (status.disruptions_allowed or 0) if is_status_current else 0

    # When the disruption controller fails, it leaves the old ``currentHealthy`` in the status. See failSafe in
    # Kubernetes' pkg/controller/disruption/disruption.go.
    sync_failure = _sync_failure(status)
    healthy_pods = None
    if is_status_current and not sync_failure and status.current_healthy is not None:
        # ``disruptedPods`` are the evictions that were granted, but that the controller has not seen yet.
        healthy_pods = status.current_healthy - len(status.disrupted_pods or ())

    desired_healthy = status.desired_healthy or 0
    return PodDisruptionBudget(
        meta=meta,
        selector=spec.selector.model() if spec.selector is not None else None,
        min_available=_parse_pod_count(spec.min_available),
        max_unavailable=_parse_pod_count(spec.max_unavailable),
        disruptions_allowed=disruptions_allowed,
        # False for a PDB without a status, whose counts ``snapshot.server_defaults`` can then compute.
        is_counted=status.disruptions_allowed is not None,
        # Unlike ``healthy``, this takes the counts as they are, even if they are out of date.
        is_met=desired_healthy > 0 and (status.current_healthy or 0) >= desired_healthy,
        always_allow_unhealthy=spec.unhealthy_pod_eviction_policy == "AlwaysAllow",
        blocks=spec.max_unavailable in {0, "0", "0%"} or spec.min_available == "100%",
        is_owned=bool(wire.metadata.owner_references),
        healthy=healthy_pods,
        failure=sync_failure,
    )


def _sync_failure(status: _PdbStatus) -> str:
    """Return why the disruption controller cannot count a budget's pods, or "" if it can."""
    for condition in status.conditions or ():
        if condition.reason == "SyncFailed":
            return condition.message or "SyncFailed"
    return ""


def _parse_pod_count(value: int | str | None) -> PodCount | None:
    """Parse a number or percentage of pods. Return None if it is unset, or if the API server would reject it."""
    if value is None:
        return None
    if isinstance(value, int):
        return PodCount(value)
    match = _PERCENTAGE.fullmatch(value)
    return PodCount(int(match[1]), is_percent=True) if match is not None else None
