"""Every output says that a builder or a test node is one, so that nobody takes it for capacity or for a problem."""

import pytest

from agent.cli.commands.history import history_table
from agent.core.explanations.nodes import explain_node
from agent.report.plans.explain import node_text
from agent.report.records.history_record import HistoryRecorder
from agent.report.records.object_history import RecordedHistory
from agent.report.records.period_costs import sum_period_costs
from agent.report.status import status_text
from agent.report.status_document import BUILDERS, TEST_NODES
from tests.report.serving.page_helpers import draw
from tests.virtual.baking_helpers import baking


def test_a_bake_is_labeled_in_the_status_on_the_page_in_the_history_and_in_explain(tmp_path):
    history = HistoryRecorder(tmp_path / "history.jsonl")
    pages = {}
    explanations = set()
    with baking() as world:
        daemon = world.processes[-1]
        # A step is long while the builder works, and short while test nodes come and go.
        for seconds in [60] * 6 + [5] * 40:
            world.run(seconds)
            snapshot, plan = daemon.cycle_logger.last()
            fleet = daemon.status()
            if history.is_update_due(snapshot):
                history.update(snapshot, fleet, daemon.cycle_logger)
            assert [pool.nodes for pool in fleet.pools] == [0]
            assert "do-not-disrupt" not in status_text.format_status(fleet, status_text.Screen()) + str(fleet.plan)
            for node in (node for node in fleet.nodes if node.node_pool):
                assert node.reason.startswith("a builder" if node.node_pool == BUILDERS else "a test node")
                assert "was deleted" not in node.reason
                explanations.add(node_text(explain_node(snapshot, plan, node.name)).splitlines()[0])
                if node.node_pool not in pages:
                    pages[node.node_pool] = draw(fleet).words

    assert "2 nodes and 1 builder" in pages[BUILDERS]
    assert "amd64 nodes start from the base image" in pages[TEST_NODES]
    assert all(" is a builder" in line or " is a test node" in line for line in explanations)

    launches = [change for change in reversed(history.changes()) if change.action == "bought"]
    assert [change.node_pool for change in launches] == [BUILDERS, TEST_NODES, TEST_NODES]
    assert "which starts from the base image ami-" in launches[1].reason
    assert "which tests the baked image ami-" in launches[2].reason
    table = history_table(history.entries, launches[0].at)
    assert (table.count(BUILDERS), table.count(TEST_NODES)) == (2, 4)
    assert "2 nodes launched, 2 removed" in table

    recorded, _ = RecordedHistory.read(tmp_path / "history.jsonl")
    for launch, noun in zip(launches, ("builder", "test node", "test node"), strict=True):
        bought, removed = recorded.of_node(launch.instance).events
        assert bought.message.startswith(f"{noun} {launch.instance} launched")
        assert removed.message.startswith(f"{noun} {launch.instance} removed")

    period = sum_period_costs(history.entries, None, snapshot.now)
    assert period.causes == pytest.approx({"Baking": period.total - sum(period.pools[""].values())})
