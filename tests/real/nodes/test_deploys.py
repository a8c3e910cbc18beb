"""Rollouts of single replicas on a full node, whose surge pod gets a new node that consolidation could remove."""

import time

import pytest

from tests.real.nodes.cluster import start
from tests.real.nodes.manifests import nginx, node_class, node_pool
from tests.real.nodes.sites import Sites

pytestmark = pytest.mark.timeout(3600)
CONSOLIDATE_AFTER_SECONDS = 20
SERVER = nginx(probe=True, pause_seconds=15) | {"resources": {"requests": {"cpu": "300m", "memory": "32Mi"}}}
WEBSITES = dict.fromkeys(("api", "web", "model", "mail", "search", "timer"), (1, SERVER))


def test_no_request_fails_during_five_deploys_or_after_them():
    with start() as cluster:
        cluster.install(moveAgainAfterSeconds=0)
        pool = node_pool(consolidateAfter=f"{CONSOLIDATE_AFTER_SECONDS}s")
        cluster.apply(node_class(cluster.balancer.groups.values()), pool)
        sites = Sites(cluster, WEBSITES)
        first = sites.node()
        with sites.measure("five deploys") as traffic:
            for name in list(WEBSITES)[:5]:
                cluster.run(f"kubectl rollout restart deployment {name}")
                cluster.wait_for_pods()
                time.sleep(3 * CONSOLIDATE_AFTER_SECONDS)
        assert cluster.bought() > {first}, "a surge pod has needed a new node"
        assert "is the only ready pod" in cluster.show(f"joinery explain node/{first}")
        assert not traffic.new.failed
