"""The JSON samples of the reference have the fields and types that Joinery prints."""

import json
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.report.records.period_costs import PeriodCosts
from agent.report.status_document import StatusDocument
from tests.docs.pages import ROOT, Page


def samples(name: str) -> list[dict[str, Any]]:
    return Page(ROOT / f"docs/reference/json-{name}.md").json_samples()


def paths(value: object, prefix: str = "") -> set[str]:
    """Return the path of every field, such as ``.nodes.name``."""
    if isinstance(value, dict):
        return {path for key, item in value.items() for path in (f"{prefix}.{key}", *paths(item, f"{prefix}.{key}"))}
    if isinstance(value, list | tuple):
        return {path for item in value for path in paths(item, prefix)}
    return set()


@pytest.mark.parametrize("name", ["status", "cost", "explain", "history", "workloads"])
def test_samples_are_valid_json(name: str) -> None:
    assert samples(name)


def test_status_samples_fit_the_status_document() -> None:
    for sample in samples("status"):
        decoded = msgspec.convert({"at": "2026-03-02T06:00:00Z"} | sample, StatusDocument)
        assert paths(sample) <= paths(msgspec.to_builtins(decoded))


def test_cost_report_sample_fits_the_period_costs() -> None:
    [sample] = [one for one in samples("history") if one.pop("kind") == "CostReport"]
    assert paths(sample) <= paths(msgspec.to_builtins(msgspec.convert(sample, PeriodCosts)))


@pytest.mark.parametrize(("target", "key"), [("pod/scan-worker-0", "pod"), ("nodepool/worker-scalable", "budgets")])
def test_explanation_sample_has_the_printed_fields(target: str, key: str) -> None:
    files = [f"--filename={ROOT}/examples/{name}.yaml" for name in ("worker-scalable", "five-scan-workers")]
    printed = json.loads(CliRunner().invoke(root, ["explain", target, *files, "-o", "json"]).stdout)
    [sample] = [one for one in samples("explain") if key in one]
    assert set(sample) == set(printed) - {"workload"}
