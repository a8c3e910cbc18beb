"""An edit of userData stops all new nodes from joining, while no pod is pending."""

import re
import time

import pytest

from tests.real.nodes import aws
from tests.real.nodes.cluster import Cluster, start
from tests.real.nodes.commands import say
from tests.real.nodes.manifests import container, node_class, node_pool, workload

STATUS = "joinery status || true"
WATCH_SECONDS = 120


@pytest.mark.timeout(1800)
def test_a_misspelled_package_is_reported_without_a_pending_pod_and_no_node_is_drained():
    with start() as cluster:
        aws.EC2.delays(shutting_down=5)
        cluster.install(moveAgainAfterSeconds=0)
        cluster.apply(node_class(), node_pool(consolidateAfter="Never"))
        deploy_pods_that_would_fit_on_one_of_two_nodes(cluster)
        cluster.wait_until_all_is_well()
        nodes = cluster.bought()
        pods = cluster.get("pods").keys()

        edited_at = time.monotonic()
        set_user_data(cluster, "apt-get install -y nfs-comon")
        cluster.wait("a problem in the status", lambda: not is_well(cluster), seconds=300)
        say(f"the status reported a problem {time.monotonic() - edited_at:.0f} s after the edit")
        [logs_command] = re.findall(r"joinery logs i-\w+", cluster.show(STATUS))
        assert "nfs-comon" in cluster.show(f"{logs_command} || true")
        cluster.run("systemctl restart joinery")
        watch_until = time.monotonic() + WATCH_SECONDS
        while time.monotonic() < watch_until:
            assert not is_well(cluster)
            time.sleep(5)
        assert cluster.get("pods").keys() == pods
        assert not cluster.get("pods --field-selector status.phase=Pending")
        assert nodes <= cluster.bought()

        set_user_data(cluster, "echo corrected")
        for node in nodes:
            cluster.wait_until_gone(node)
        cluster.wait_until_all_is_well()
        assert "PlanFault" not in cluster.run("journalctl -u joinery")


def deploy_pods_that_would_fit_on_one_of_two_nodes(cluster: Cluster):
    """Let each of two workloads get its own node, and leave so much free capacity that drift could drain either."""
    for name, cpu in (("first", "500m"), ("filler", "1200m"), ("second", "500m")):
        cluster.apply(workload(name, 1, container("sleep infinity", cpu=cpu), terminationGracePeriodSeconds=0))
        cluster.wait_for_pods()
    cluster.run("kubectl delete deployment filler --cascade=foreground")
    assert len(cluster.nodes_of("first") | cluster.nodes_of("second")) == 2


def set_user_data(cluster: Cluster, command: str):
    cluster.patch("ec2nodeclass workers", {"spec": {"userData": f"#!/bin/bash\n{command}\n"}})


def is_well(cluster: Cluster) -> bool:
    return "All is well" in cluster.run(STATUS)
