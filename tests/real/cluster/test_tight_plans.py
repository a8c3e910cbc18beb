"""The real kube-scheduler puts pods where they were planned, although their nodes are not ready at first."""

from pathlib import Path

import pytest

from agent.model import names
from tests.real.cluster.tight_plans import EIGHTEEN, one_each, run_pods, slow_cluster


@pytest.mark.release
def test_eighteen_pods_that_fill_six_nodes_are_bound_as_planned(tmp_path: Path) -> None:
    """By chance, three would be.

    The scheduler runs while the nodes are not ready, and would drop a nomination that came too early. It is stopped
    while they are opened, because a retry at that moment drops one by chance. `benchmarks nominate` measures that.
    """
    with slow_cluster(tmp_path / "cluster", ["t3.medium"]) as stack:

        def are_open() -> bool:
            nodes = stack.our_nodes()
            return not any(
                node["spec"].get("taints") or names.STARTUP_CORDON in node["metadata"]["annotations"] for node in nodes
            )

        def open_nodes_without_scheduler() -> None:
            stack.wait("six cordoned nodes", lambda: sum("unschedulable" in n["spec"] for n in stack.our_nodes()) == 6)
            stack.control_plane.stop_scheduler()
            stack.wait("all nodes are open", are_open, 180.0)
            stack.control_plane.start_scheduler()

        outcome = run_pods(stack, one_each(EIGHTEEN), open_nodes_without_scheduler)
    assert outcome.planned == outcome.bought == ["t3.medium"] * 6
    assert outcome.as_planned == 18, outcome
