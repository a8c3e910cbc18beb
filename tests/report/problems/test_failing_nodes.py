"""What is advised for a node that hangs."""

from datetime import timedelta

import pytest

from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Node
from agent.model.plan import Plan
from agent.report.problems.failing_nodes import find_node_problems
from tests.build import NOW, meta, pod, snapshot


@pytest.mark.parametrize(("others_instance", "is_named"), [("i-0other", True), ("i-0abc", False)])
def test_no_reboot_is_advised_for_an_instance_that_two_nodes_report(others_instance, is_named):
    hanging = Node(meta("clone"), "aws:///a/i-0abc", ready_since=NOW - timedelta(hours=1))
    other = Node(meta("other"), f"aws:///a/{others_instance}", ready="True")
    seen = snapshot(nodes=(hanging, other), pods=(pod("web", node="clone"),))

    [trouble] = find_node_problems(ClusterState.of(seen), Plan(NOW))

    assert "restart its instance" in trouble.message
    assert ("--instance-ids i-0abc" in trouble.message) == is_named
