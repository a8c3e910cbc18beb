"""A kubelet freezes while EC2's checks pass, so that nothing repairs its node for half an hour."""

import pytest

from tests.real.nodes.cluster import start
from tests.real.nodes.manifests import database, node_class, node_pool

pytestmark = pytest.mark.timeout(3600)
TOLD_WITHIN_SECONDS = 600


def test_frozen_kubelet_is_reported_within_ten_minutes_and_so_is_its_recovery():
    with start() as cluster:
        cluster.install()
        cluster.apply(node_class(), node_pool(), *database("database"))
        cluster.wait_for_pods()
        cluster.wait_until_all_is_well()
        [node] = cluster.nodes_of("database")

        cluster.machines[node].run("systemctl kill --signal STOP --kill-whom main kubelet")
        stuck = f"pods are stuck on {node}"
        cluster.wait(
            "trouble", lambda: stuck in cluster.run("joinery status || true"), seconds=TOLD_WITHIN_SECONDS, pause=20
        )
        assert "database-0" in cluster.show("joinery status || true")

        cluster.machines[node].run("systemctl kill --signal CONT --kill-whom main kubelet")
        cluster.wait_until_all_is_well()
