"""What `joinery cost` says about the time that pods wait for a new node, and when it suggests baked images."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.pod_wait_times import ESTIMATED_WAIT_SECONDS, PodWaitStats
from agent.report.costs.node_wait_advice import baking_proposal, describe_node_wait
from agent.report.status_document import FleetNode, NodeStartup, SavingsSinceBaseline, StatusDocument
from tests.build import NOW, node_class, snapshot

WAITED = StatusDocument(NOW, waits=PodWaitStats.of([0, 70, 80]))


@pytest.mark.parametrize("page", ["README.md", "docs/about/limits.md", "docs/nodes/waits.md", "benchmarks/README.md"])
def test_before_the_first_node_cost_and_the_manual_give_the_same_estimate(page):
    estimate = f"an estimated {ESTIMATED_WAIT_SECONDS} seconds"
    assert estimate in describe_node_wait(StatusDocument(NOW))
    assert estimate in (Path(__file__).parents[3] / page).read_text()


def test_after_the_first_node_cost_shows_the_measured_startup_time_or_none():
    nodes = tuple(FleetNode("a", "Ready", startup=NodeStartup(ready_seconds=took)) for took in (41, 43, 600, None))
    assert describe_node_wait(replace(WAITED, nodes=nodes)).endswith("has taken 43s.")
    assert describe_node_wait(WAITED).endswith("have averaged 1m15s.")
    assert not describe_node_wait(StatusDocument(NOW, saved=SavingsSinceBaseline(1, 3600, NOW, 2, 0)))


def test_baking_is_proposed_where_pods_have_waited():
    [line] = baking_proposal(snapshot(), WAITED)
    assert "2 pods waited 2m30s" in line
    assert "bakeImages: true" in line


@pytest.mark.parametrize(
    ("cluster", "fleet"),
    [
        (snapshot(settings=DecisionSettings(bake_images=True)), WAITED),
        (snapshot(classes=(node_class(ami_family="Bottlerocket"),)), WAITED),
        (snapshot(), StatusDocument(NOW, waits=PodWaitStats.of([0, 1]))),
        (snapshot(), StatusDocument(NOW)),
    ],
)
def test_baking_is_not_proposed_if_it_is_on_or_would_not_help(cluster, fleet):
    assert not baking_proposal(cluster, fleet)
