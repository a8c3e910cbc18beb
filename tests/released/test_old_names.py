"""The Python names of earlier releases can still be imported from where they were."""

import importlib
import inspect
import pkgutil
from pathlib import Path

import pytest

import agent

ROOT = Path(agent.__file__).parents[1]
MODULES = sorted(
    ".".join(path.relative_to(ROOT).with_suffix("").parts)
    for path in (ROOT / "agent").rglob("*.py")
    if "\nkeep_old_names(" in path.read_text()
)
RELEASED = 57
"""How many old names 9b29a002 kept."""
UNUSED = (
    "agent.cli.reading:spread_by_default",
    "agent.core.lifecycle.bakes:why_rejected",
    "agent.core.scheduling.host_rules:HostState.can_merge_with",
    "agent.daemon.default_spread:spread_pods",
    "agent.daemon.kinds:counted_devices",
    "agent.daemon.kinds:with_min_counts",
    "agent.kube.paths:csi_nodes",
    "agent.kube.paths:volume_attachments",
    "agent.model.ec2:Machine.is_base",
    "agent.report.webhook:Webhook.post_new",
)
"""Public functions of 13fb79b that Joinery itself no longer calls."""


def old_names(module: str) -> list[str]:
    return list(inspect.getclosurevars(importlib.import_module(module).__getattr__).nonlocals["homes"])


@pytest.mark.parametrize("module", MODULES)
def test_each_old_name_resolves(module: str) -> None:
    for name in old_names(module):
        assert getattr(importlib.import_module(module), name) is not None, name


def test_no_old_name_is_dropped() -> None:
    assert sum(len(old_names(module)) for module in MODULES) >= RELEASED


@pytest.mark.parametrize("name", UNUSED)
def test_a_released_function_stays_although_joinery_does_not_call_it(name: str) -> None:
    assert callable(pkgutil.resolve_name(name))
