"""Websites are deployed beside a fixed worker that is full by what its pods use. metrics-server is the real one."""

import json
import re

import pytest

from agent.model import names
from tests.real.nodes import aws, metrics_api
from tests.real.nodes.cluster import Cluster, start
from tests.real.nodes.holders import holder, size, wait_for_peaks
from tests.real.nodes.manifests import nginx, service, workload

FULL_WORKER, OTHER_WORKER, THIRD_WORKER = WORKERS = ("worker-1", "worker-2", "worker-3")
HELD_MIB = {"prometheus": 1290, "keycloak": 900}
SITES = {"shop": 3, "blog": 4}


@pytest.mark.timeout(2400)
def test_a_deploy_beside_a_full_worker_keeps_the_replicas_apart():
    with start() as cluster:
        cluster.add_workers(dict.fromkeys(WORKERS, "t3.medium"))
        aws.EC2.delays(shutting_down=5)
        for name, mib in HELD_MIB.items():
            cluster.apply(size(name, mib), holder(name, nodeSelector={names.HOSTNAME: FULL_WORKER}))
        cluster.install(handOver=False)  # or Joinery would separate the replicas itself
        metrics_api.install(cluster)
        cluster.import_workers()
        wait_for_peaks(cluster, HELD_MIB)
        for step in (deploy_on_three_workers, deploy_on_two_workers, deploy_beside_bought_node, follow_note):
            step(cluster)
        assert "PlanFault" not in cluster.run("journalctl -u joinery")


def tainted(cluster: Cluster) -> set[str]:
    taints = {name: node["spec"].get("taints", ()) for name, node in cluster.get("nodes").items()}
    return {name for name in taints if any(taint["key"] == names.MEMORY_FULL_TAINT for taint in taints[name])}


def places(cluster: Cluster) -> list[set[str]]:
    """Return the nodes of each site, once its rollout has ended."""
    cluster.wait_for_pods()
    cluster.show("kubectl get pods -o wide")
    return [cluster.nodes_of(name) for name in SITES]


def deploy(cluster: Cluster) -> list[set[str]]:
    cluster.run(f"kubectl rollout restart deployments {' '.join(SITES)}")
    return places(cluster)


def notes(cluster: Cluster) -> list[str]:
    trouble = json.loads(cluster.run("joinery status -o json || true"))["trouble"]
    return [one["message"] for one in trouble if one["code"] == "ReplicasGathered"]


def deploy_on_three_workers(cluster: Cluster):
    cluster.wait("the taint", lambda: tainted(cluster) == {FULL_WORKER})
    for name, replicas in SITES.items():
        cluster.apply(workload(name, replicas, nginx(probe=True)), service(name))
    assert places(cluster) == len(SITES) * [{OTHER_WORKER, THIRD_WORKER}]


def deploy_on_two_workers(cluster: Cluster):
    cluster.run(f"kubectl cordon {THIRD_WORKER}")
    cluster.wait("the end of the taint", lambda: not tainted(cluster))
    for _ in range(2):
        assert deploy(cluster) == len(SITES) * [{FULL_WORKER, OTHER_WORKER}]


def deploy_beside_bought_node(cluster: Cluster):
    """Here the taint stays, and gathers the replicas."""
    cluster.run(f"kubectl cordon {OTHER_WORKER}")
    cluster.apply(workload("api", 1, nginx(), nodeSelector={names.NODEPOOL: "workers"}))
    cluster.wait("a launched node", lambda: cluster.nodes_of("api"))
    cluster.wait_for_pods()
    assert tainted(cluster) == {FULL_WORKER}
    assert deploy(cluster) == len(SITES) * [cluster.bought()]


def follow_note(cluster: Cluster):
    cluster.wait("the notes", lambda: len(notes(cluster)) >= len(SITES), seconds=420)
    said = cluster.show("joinery status || true")
    assert re.search(rf"^{FULL_WORKER} .*tainted {names.MEMORY_FULL_TAINT}", said, re.MULTILINE)
    assert "note: all " in said
    noted = notes(cluster)
    assert len(noted) == len(SITES), noted
    for note in noted:
        cluster.show(re.findall("`(kubectl .*?)`", note)[0])
    assert places(cluster) == deploy(cluster) == len(SITES) * [{FULL_WORKER, *cluster.bought()}]
    assert not notes(cluster)
