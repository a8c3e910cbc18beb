"""An evicted pod keeps its capacity and its share of the pool's budget until its replacement pod exists."""

from datetime import timedelta

import msgspec
import pytest
from msgspec.structs import replace

from agent import wire
from agent.core.decide import decide
from agent.core.disruption_blockers.budget_tracker import BudgetTracker
from agent.core.draining.database_standbys import databases_at_risk
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import DISRUPTED, DisruptionBudget
from agent.model.scheduling_constraints import Requirement
from agent.model.times import rfc3339
from tests.build import NOW
from tests.core.disruption.operators_helpers import after_move, instance
from tests.core.disruption.rules_disruption_helpers import ANY, going, guard, kept, own, small, world


def test_one_empty_node_is_kept_for_evicted_pod_that_outlived_its_node():
    ending = replace(instance("pg-1", deleted_at=NOW), node_name="gone", phase="Running", unschedulable=False)

    plan = decide(world(own(1), own(2), pods=(ending,), configmap=after_move(1)))

    assert list(going(plan).values()) == ["Empty"]


@pytest.mark.parametrize(("minutes_ago", "empty_nodes_gone"), [(5, 1), (7, 2)])
def test_capacity_for_pod_stuck_terminating_is_reserved_only_until_timeout(minutes_ago, empty_nodes_gone):
    evicted = instance("pg-1", deleted_at=NOW - timedelta(minutes=minutes_ago))
    ending = replace(evicted, node_name="gone", phase="Running", unschedulable=False)

    plan = decide(world(own(1), own(2), pods=(ending,), configmap=after_move(1, seconds_ago=60 * minutes_ago)))

    assert len(going(plan)) == empty_nodes_gone


@pytest.mark.parametrize(("interruption", "frozen"), [(NOW, {"pg"}), (None, set())], ids=["spot notice", "grace"])
def test_standby_evictions_are_blocked_only_if_ec2_reclaims_the_primarys_instance(interruption, frozen):
    members = (replace(one, claims=("data",)) for one in (instance("pg-1", "primary"), instance("pg-2")))
    deadline = {names.TERMINATION_TIMESTAMP: rfc3339(NOW + timedelta(seconds=100))}
    old = own(1, *members, taints=(DISRUPTED,), annotations=deadline, interruption=interruption)
    old = old._replace(claim=replace(old.claim, meta=replace(old.claim.meta, deleted_at=NOW)))
    budget = guard(selector=(Requirement("role", "In", ("primary",)),))

    assert databases_at_risk(ClusterState.of(world(old, pdbs=(budget,)))) == frozen


@pytest.mark.parametrize("node", [own(1), own(1, small("web"), kind="t3.xlarge")], ids=["empty", "underutilized"])
def test_consolidation_waits_three_minutes_for_replacement_of_evicted_single_replica(node):
    waiting = decide(world(node, configmap=after_move(1, seconds_ago=170)))

    assert not going(waiting)
    assert "an evicted pod's replacement" in kept(waiting)
    assert going(decide(world(node, configmap=after_move(1, seconds_ago=180))))


def may_drift(status, *others, **fields):
    """Return how many more nodes may go while one drains, whose pod has a closed budget with this status."""
    old = own(1, instance("web-1", owner="web"), taints=(DISRUPTED,), unschedulable=True)
    old = old._replace(claim=replace(old.claim, meta=replace(old.claim.meta, deleted_at=NOW)))
    written = {"metadata": {"name": "all", "namespace": "default"}, "spec": {"selector": {}}}
    written["status"] = {"disruptionsAllowed": 0, "observedGeneration": 1} | status
    budget = wire.pod_disruption_budget(msgspec.json.encode(written))
    pool = replace(ANY, budgets=(DisruptionBudget("1"),))
    snapshot = world(old, own(2, instance("web-2", owner="web"), *others), pdbs=(budget,), pools=(pool,), **fields)
    return BudgetTracker(ClusterState.of(snapshot)).allowed(pool, "Drifted")[0]


def test_drain_blocked_by_pdb_does_not_block_other_nodes():
    assert may_drift({"currentHealthy": 2}) == 1


def test_eviction_visible_only_in_pdb_status_still_uses_pool_budget():
    assert may_drift({"currentHealthy": 2, "disruptedPods": {"web-1": "2026-03-02T06:00:00Z"}}) == 0
    assert may_drift({"currentHealthy": 1}) == 0


def test_eviction_of_other_workloads_pod_under_same_pdb_still_uses_pool_budget():
    assert may_drift({"currentHealthy": 3}, instance("pg-1"), configmap=after_move(2)) == 0
