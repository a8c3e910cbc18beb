"""Hung nodes and a scheduler that disagrees cause no needless cost, and the messages about them are accurate."""

import pytest

from tests.virtual.models.api_server import CLAIMS
from tests.virtual.models.controllers import name_of
from tests.virtual.models.failures import Kubelets, hang
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site


@pytest.fixture
def team():
    with site("m5", sizes=["large"]) as running:
        Kubelets(running.world)
        yield running


def hang_after_a_peak(team, nodes, hung):
    team.install(App("build", nodes, 1500, 512, service=None))
    team.run(5 * MINUTE)
    silent = set(sorted(team.nodes())[:hung])
    for node in sorted(silent):
        hang(team.world, node)
    team.scale("build", 0)
    team.run(HOUR)
    return silent


@pytest.mark.parametrize(("nodes", "hung"), [(5, 2), (4, 3)])
def test_healthy_empty_nodes_are_removed_while_circuit_breaker_blocks_repair_of_hung_ones(team, nodes, hung):
    assert hang_after_a_peak(team, nodes, hung) == set(team.nodes())
    [message] = team.chat.lines
    assert "kubectl delete nodeclaim" in message


def test_no_capacity_is_reserved_for_a_deployment_scaled_to_zero_after_rescheduling(team):
    team.install(App("worker", 2, 500, 512, service=None))
    team.run(5 * MINUTE)
    assert not team.upgrade(20 * MINUTE)
    team.world.pool(disruption={"consolidateAfter": "0s"})
    team.scale("worker", 0)
    team.run(20)

    assert all("deletionTimestamp" in claim["metadata"] for claim in team.cluster.objects[CLAIMS].values())


def test_removal_of_empty_nodes_does_not_trip_the_repair_circuit_breaker(team):
    hang_after_a_peak(team, 6, 2)

    assert team.nodes() == {}


@pytest.mark.parametrize(
    ("budget", "is_repaired"),
    [
        ({"nodes": "0", "reasons": ["Unhealthy"]}, False),
        ({"nodes": "0%", "schedule": "20 6 * * *", "duration": "4h", "reasons": ["Unhealthy"]}, False),
        ({"nodes": "0", "reasons": ["Drifted"]}, True),
        ({"nodes": "0"}, True),
    ],
    ids=["always", "from before the repair", "other reasons", "no reasons"],
)
def test_repair_is_announced_only_if_disruption_budgets_allow_it(team, budget, is_repaired):
    team.world.pool(disruption={"consolidateAfter": "10m", "budgets": [budget]})
    team.install(App("db", 1, 500, 512, "StatefulSet", storage="ebs"))
    team.run(4 * MINUTE)
    [node] = team.nodes()

    hang(team.world, node)
    team.run(45 * MINUTE)

    first = team.chat.lines[0]
    assert (
        (node not in team.nodes())
        == ("is due to replace it" in first)
        == ("allows no disruption" not in first)
        == is_repaired
    )


def test_repair_is_not_announced_if_the_circuit_breaker_will_block_it(team):
    team.install(App("db", 2, 1500, 512, "StatefulSet", storage="ebs"))
    team.run(5 * MINUTE)

    for node in sorted(team.nodes()):
        hang(team.world, node)
    team.run(15 * MINUTE)

    [message] = team.chat.lines
    assert "none is replaced" in message.lower()
    assert "is due to replace it" not in message


@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet"])
def test_consolidation_is_not_repeated_after_scheduler_rejects_the_target_node(team, kind):
    refused = team.add_fixed_worker("m5.xlarge")
    team.run(10 * MINUTE)
    team.world.components.suits = lambda node, _pod: name_of(node) != refused
    team.install(App("web", 2, 300, 512, kind))

    team.run(3 * HOUR)

    [node] = team.nodes()
    assert len(team.evictions(0)) == len(team.nodes_of("web")) == 2
    assert "unschedulable despite free capacity" in team.what_keeps(node)
