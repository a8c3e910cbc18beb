"""Replicas that share a node are separated under traffic, and their Services then survive the crash of that node."""

import time
from collections import Counter

import pytest

from agent.model import names
from tests.real.nodes import aws, clients
from tests.real.nodes.clients import NEW_PER_SECOND
from tests.real.nodes.cluster import Cluster, start
from tests.real.nodes.haproxy import CLUSTER
from tests.real.nodes.manifests import container, nginx, node_class, node_pool, service, workload

WORKER = "worker-1"
ON_WORKER = "on-worker"
ON_NODE = "on-node"
NOT_SEPARATED = "not-separated"
PORTS = dict(zip((ON_WORKER, ON_NODE, NOT_SEPARATED), CLUSTER.ports, strict=False))
STATUS_CHECK_SECONDS = 60
"""How long EC2's status check takes to notice a crash."""
LONGEST_DETECTION_SECONDS = 90
"""Requests still go to a crashed node's pods until Kubernetes marks the node NotReady, after about 50 s."""


@pytest.mark.timeout(3600)
def test_replicas_are_separated_without_a_failed_request_and_then_survive_the_crash_of_their_first_node():
    with start(workers=1) as cluster:
        aws.EC2.delays(shutting_down=5)
        assert names.ZONE not in cluster.get("nodes")[WORKER]["metadata"]["labels"]
        cluster.install(handOver=True)
        cluster.apply(node_class(cluster.balancer.groups.values()), node_pool(consolidateAfter="30s"))
        first_node = deploy_each_site_on_one_node(cluster)
        separate_under_traffic(cluster)
        assert len(cluster.bought()) == 2, "a replica of the larger site needs a new node"
        crash(cluster, first_node, separated_site=ON_NODE)
        crash(cluster, WORKER, separated_site=ON_WORKER)
        assert "PlanFault" not in cluster.run("journalctl -u joinery")


def deploy_site(cluster: Cluster, name: str, cpu: str):
    server = nginx(probe=True, pause_seconds=15) | {"resources": {"requests": {"cpu": cpu, "memory": "32Mi"}}}
    cluster.apply(workload(name, 2, server), service(name, node_port=PORTS[name]))


def deploy_each_site_on_one_node(cluster: Cluster) -> str:
    """Fill the fixed worker with one site, so that the other site gets a new node. Return the name of that node."""
    deploy_site(cluster, ON_WORKER, cpu="200m")
    filler = container("sleep infinity", cpu="1200m")
    cluster.apply(workload("filler", 1, filler, nodeSelector={names.HOSTNAME: WORKER}))
    cluster.wait_for_pods()
    deploy_site(cluster, ON_NODE, cpu="700m")
    cluster.wait_for_pods()
    [node] = cluster.bought()
    assert cluster.nodes_of(ON_WORKER) == {WORKER}
    assert cluster.nodes_of(ON_NODE) == {node}
    cluster.wait("both nodes as targets", lambda: len(cluster.balancer.healthy(CLUSTER)) == 2)
    return node


def is_separated(cluster: Cluster, site: str) -> bool:
    return len(cluster.get(f"pods -l app={site}")) == 2 and len(cluster.nodes_of(site)) == 2


def separate_under_traffic(cluster: Cluster):
    sites = (ON_WORKER, ON_NODE)
    with clients.sending({site: PORTS[site] for site in sites}) as traffic:
        cluster.wait("separated replicas", lambda: all(is_separated(cluster, site) for site in sites), seconds=900)
        cluster.wait_for_pods()
    print(f"failed while the replicas were separated: {traffic.new.failed.total()} of {traffic.new.sent.total()}")
    assert not traffic.new.failed
    assert "ReplicasGathered" in cluster.show("kubectl get events -A") + cluster.show("joinery history")
    for name, node in cluster.get("nodes -l '!node-role.kubernetes.io/control-plane'").items():
        assert not node["spec"].get("taints"), name


def crash(cluster: Cluster, node: str, separated_site: str):
    """Crash the node, and compare the separated site with one that is deployed there too late to be separated."""
    cluster.wait("separated replicas", lambda: is_separated(cluster, separated_site), seconds=900)
    assert node in cluster.nodes_of(separated_site)
    other_nodes = " ".join(cluster.get("nodes").keys() - {node})
    cluster.run(f"kubectl delete deployment {NOT_SEPARATED} --ignore-not-found --cascade=foreground")
    cluster.run(f"kubectl cordon {other_nodes}")
    deploy_site(cluster, NOT_SEPARATED, cpu="10m")
    cluster.run(f"kubectl rollout status deployment {NOT_SEPARATED}; kubectl uncordon {other_nodes}")
    assert cluster.nodes_of(NOT_SEPARATED) == {node}

    ports = {site: PORTS[site] for site in (separated_site, NOT_SEPARATED)}
    cluster.wait("responses from both sites", lambda: not failed_requests(ports))
    with clients.sending(ports) as traffic:
        cluster.machines[node].crash()
        time.sleep(STATUS_CHECK_SECONDS)
        aws.EC2.apply_action("impair", cluster.machines[node].id)
        cluster.wait("responses from both sites", lambda: not failed_requests(ports), seconds=900)
    failed = traffic.new.failed
    print(f"after the crash of {node}:", *traffic.new.outages(), sep="\n  ")
    assert failed[separated_site] < LONGEST_DETECTION_SECONDS * NEW_PER_SECOND
    assert failed[separated_site] < failed[NOT_SEPARATED] / 2


def failed_requests(ports: dict[str, int]) -> Counter[str]:
    with clients.sending(ports) as traffic:
        time.sleep(5)
    return traffic.new.failed
