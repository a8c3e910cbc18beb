"""Helpers that test_metrics.py shares with other tests."""

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from agent.model.inputs.snapshot import Snapshot
from agent.model.plan import Plan
from agent.report.serving.metrics import Metrics
from agent.report.status_document import DaemonStatus, StatusDocument
from tests.report.fleets import drawn


def samples(metrics: Metrics) -> dict[tuple[str, tuple[str, ...]], float]:
    """Value by name and the values of the labels."""
    return {
        (sample.name, tuple(value for _, value in sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(metrics.text().decode())
        for sample in family.samples
    }


def of(seen: Snapshot, *, prefix: str = "joinery", leading: bool = True) -> Metrics:
    _, plan, fleet = drawn(seen)
    return Metrics(prefix, lambda: published(seen, plan, fleet, leading=leading))


def published(
    seen: Snapshot, plan: Plan, fleet: StatusDocument, *, leading: bool
) -> tuple[Snapshot, Plan, StatusDocument]:
    return seen, plan, msgspec.structs.replace(fleet, daemon=DaemonStatus("1", leading=leading))
