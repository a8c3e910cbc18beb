"""Keeping replicas apart never relies on a target node that has the memory-full taint."""

import pytest

from agent.core.decide import decide
from agent.core.forecast.fixed_workers.measured_usage import MeasuredUsage
from agent.core.forecast.fixed_workers.placement_simulation import FreeCapacity
from agent.core.forecast.fixed_workers.removal_safety import why_unsafe
from agent.core.forecast.fixed_workers.replacement_forecast import forecast_replacement
from agent.model import names
from agent.model.kubernetes import Toleration
from agent.model.scheduling_constraints import TopologySpread
from tests.build import conditions
from tests.core.disruption.rules_disruption_helpers import OLD, READY, going
from tests.core.memory_usage.full_workers_helpers import WEB, Workers, web

FULL = 5000
RULES = pytest.mark.parametrize(
    ("rules", "is_apart"),
    [
        ({}, False),
        ({"spread": (TopologySpread(names.HOSTNAME, 1, WEB, hard=False),)}, False),
        ({"spread": (TopologySpread(names.HOSTNAME, 1, WEB),)}, True),
        ({"tolerations": (Toleration(names.MEMORY_FULL_TAINT, "Exists"),)}, True),
    ],
    ids=["no rule", "a preferred spread", "a required spread", "a toleration"],
)


def tainted_worker(*pods):
    return Workers().fixed("attic", *pods, mib=FULL, has_memory_full_taint=True)


@RULES
def test_consolidation_targets_tainted_worker_only_if_scheduler_would_choose_it(rules, is_apart):
    workers = tainted_worker().bought(web(0, **rules), kind="t3.medium").bought(web(1, **rules), kind="t3.medium")
    assert len(going(decide(workers.snapshot()))) == is_apart


def test_consolidation_targets_untainted_worker_instead_of_tainted_one():
    workers = tainted_worker().fixed("barn", web(0)).fixed("cellar").bought(web(1))
    plan = decide(workers.snapshot())
    assert (len(going(plan)), [one.node for one in plan.placements]) == (1, ["cellar"])


def test_last_provisioned_node_is_removed_and_memory_full_taint_is_lifted():
    workers = tainted_worker().fixed("barn", web(0)).bought(web(1))
    assert (len(going(decide(workers.snapshot()))), workers.tainted()) == (1, set())


def test_drift_launches_node_for_replica_that_scheduler_would_not_put_on_tainted_worker():
    drifted = conditions(*READY, "Drifted", at=OLD)
    workers = tainted_worker().bought(web(0)).bought(web(1), conditions=drifted)
    plan = decide(workers.snapshot(consolidate=False))
    assert (list(going(plan).values()), len(plan.launches)) == (["Drifted"], 1)


def risk(workers, name):
    snapshot = workers.snapshot()
    room = FreeCapacity(snapshot, MeasuredUsage())
    return why_unsafe(room, {name}, forecast_replacement(snapshot, {name}))


@RULES
def test_cost_relies_on_tainted_worker_only_if_scheduler_would_choose_it(rules, is_apart):
    workers = tainted_worker().fixed("barn", web(0, **rules)).bought(web(1, **rules))
    assert ("could end up on one node" not in risk(workers, "barn")) == is_apart


@RULES
def test_replace_warns_if_replicas_only_other_target_node_is_tainted(rules, is_apart):
    workers = tainted_worker().fixed("barn", web(0, **rules)).bought(web(1, **rules))
    ahead = forecast_replacement(workers.snapshot(), {"barn"})
    assert (ahead.ready_targets, bool(ahead.pods_losing_spread)) == ({"default/web-v1-0": "attic"}, not is_apart)


def test_cost_relies_on_full_worker_that_is_exempt_from_taint():
    assert not risk(tainted_worker().fixed("barn", web(0)).fixed("cellar", web(1)), "cellar")
