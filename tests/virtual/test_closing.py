"""A night of a pool that closes."""

from __future__ import annotations

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.decide import decide
from agent.model import names
from agent.report.fleet import needs_attention
from tests.virtual import workloads
from tests.virtual.kubernetes import POOLS
from tests.virtual.websites import Website
from tests.virtual.world import POOL, World

HOUR = 3600.0


def test_a_pool_is_empty_at_night_and_full_again_when_people_come() -> None:
    """The world begins at six in the morning, UTC."""
    with World(seed=1, idle_seconds=30.0) as world:
        text = '- {schedule: "0 8 * * *", duration: 2h}'
        world.cluster.change(f"/{POOLS}/{POOL}", {"metadata": {"annotations": {names.CLOSED: text}}})
        world.pool(
            disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "30s", "budgets": [{"nodes": "1"}]}
        )
        begun = world.cluster.now()
        assert (begun.hour, begun.minute) == (6, 0)
        world.start("one")
        world.run(20)
        world.land.deploy("web", 5, cpu="1500m")
        world.run(2 * HOUR - 21)
        assert world.pending() == ()
        assert world.fleet()
        world.run(HOUR)
        assert not world.fleet()
        assert len(world.pending()) == 5
        # Five minutes before ten it buys again.
        world.run(HOUR)
        assert world.pending() == ()
        world.settle()
        assert [str(v) for v in world.violations()] == []


def close_with_a_budget(world, cpu, duration="2h"):
    """Run two replicas with a PodDisruptionBudget in a pool that closes at seven."""
    text = f'- {{schedule: "0 7 * * mon", duration: {duration}}}'
    world.cluster.change(f"/{POOLS}/{POOL}", {"metadata": {"annotations": {names.CLOSED: text}}})
    world.pool(disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "30s", "budgets": [{"nodes": "2"}]})
    world.template(requirements=[{"key": names.INSTANCE_TYPE, "operator": "In", "values": ["t3.medium"]}])
    daemon = world.start("one")
    world.run(20)
    web = Website(world, "web", 2, {}, template=workloads.Deployment("web", cpu=cpu, memory="256Mi"))
    spec = {"selector": {"matchLabels": {"app": "web"}}, "maxUnavailable": 1}
    world.cluster.put("/apis/policy/v1/namespaces/default/poddisruptionbudgets/web", {"metadata": {}, "spec": spec})
    return daemon, web


def troubles_within(world, daemon, seconds):
    found = set()
    for _ in range(int(seconds / 60)):
        world.run(60)
        found |= {(one.code, one.message) for one in needs_attention(daemon.status())}
    return found


@pytest.mark.parametrize("cpu", ["500m", "1500m"], ids=["on one node", "on two nodes"])
def test_replicas_that_their_budget_keeps_through_the_night_need_nobody(cpu):
    with World(seed=1, idle_seconds=60.0) as world:
        daemon, web = close_with_a_budget(world, cpu)
        assert troubles_within(world, daemon, 2 * HOUR) == set()
        reasons = [node.reason for node in daemon.status().nodes if node.phase == "Draining"]
        assert reasons
        assert all("is closed until" in one and "PodDisruptionBudget default/web" in one for one in reasons)
        assert troubles_within(world, daemon, 1.5 * HOUR) == set()
        assert web.fewest_since(HOUR / 2) >= 1
        assert not [claim for claim in world.claims() if "deletionTimestamp" in claim["metadata"]]


def test_a_budget_that_stays_closed_after_the_pool_has_opened_needs_somebody():
    with World(seed=1, idle_seconds=60.0) as world:
        daemon, _ = close_with_a_budget(world, "500m")
        world.run(2 * HOUR)
        world.pool(limits={"cpu": 0})
        assert "FailedDraining" in dict(troubles_within(world, daemon, 1.25 * HOUR))


def test_a_drain_in_a_pool_that_stays_closed_needs_somebody_after_a_long_weekend():
    with World(seed=1, idle_seconds=3600.0) as world:
        daemon, _ = close_with_a_budget(world, "500m", "144h")
        world.run(2 * HOUR)
        snapshot, _ = daemon.journal.last()
    for days, codes in ((3, ["Draining"]), (5, ["FailedDraining"])):
        later = snapshot.now + timedelta(days=days)
        plan = decide(replace(snapshot, now=later, machines_at=later))
        assert [notice.reason.code for notice in plan.notices if "Draining" in notice.reason.code] == codes
