"""What clients see when the only pool is pruned with its class, and applied again ten minutes later."""

import time

import pytest

from agent.model import names
from tests.real.nodes.cluster import start
from tests.real.nodes.manifests import node_class, node_pool
from tests.real.nodes.sites import Sites

POOL = node_pool(["t3.large"], consolidateAfter="Never")


@pytest.mark.timeout(3600)
def test_pruned_nodepool_loses_no_request_and_the_printed_command_removes_its_node():
    with start() as cluster:
        cluster.install()
        manifests = node_class(cluster.balancer.groups.values()), POOL
        cluster.apply(*manifests)
        sites = Sites(cluster)
        node, pods = sites.node(), cluster.get("pods").keys()

        with sites.measure("the only pool is gone for ten minutes") as traffic:
            back_at = time.monotonic() + 600
            # Argo CD deletes in the foreground. Nothing can be applied anew until this has returned.
            cluster.show("kubectl delete nodepool/workers ec2nodeclass/workers --cascade=foreground --timeout 1m")
            wait_for_warning(cluster)
            assert not cluster.get("nodes")[node]["spec"].get("unschedulable")
            time.sleep(max(0, back_at - time.monotonic()))
            cluster.apply(*manifests)
            cluster.wait("the node's return", lambda: "All is well" in cluster.run("joinery status || true"), pause=5)
            time.sleep(30)
        assert not traffic.new.failed
        assert (cluster.bought(), cluster.get("pods").keys()) == ({node}, pods)
        assert names.EXCLUDE_FROM_LOAD_BALANCERS not in cluster.get("nodes")[node]["metadata"]["labels"]

        # Flux deletes in the background.
        cluster.show("kubectl delete nodepool/workers ec2nodeclass/workers")
        command = f"kubectl delete node {node}"
        assert command in wait_for_warning(cluster)
        cluster.show(f"{command} --timeout 10m")
        cluster.wait_until_gone(node)


def wait_for_warning(cluster):
    cluster.wait(
        "the warning", lambda: "still run pods" in cluster.run("joinery status || true"), seconds=300, pause=10
    )
    return " ".join(cluster.show("joinery status || true").split())
