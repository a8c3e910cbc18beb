"""Three scenarios in which Joinery could cause or prolong an outage. They share a cluster with Flannel."""

import time
from collections.abc import Iterator

import pytest

from agent.model import names
from agent.sim.controllers.input_and_output import is_condition_true
from tests.real.nodes import aws, flannel
from tests.real.nodes.cluster import Cluster, start
from tests.real.nodes.manifests import Json, container, database, nginx, node_class, node_pool, service, workload

pytestmark = pytest.mark.timeout(3600)
WHOLE_NODE = {"resources": {"requests": {"cpu": "1200m", "memory": "32Mi"}}}
"""A node has room for one such container."""


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    with start(with_flannel=True) as cluster:
        aws.EC2.delays(shutting_down=5)
        cluster.install(loadBalancerSeconds=0)
        cluster.apply(node_class(), node_pool(consolidateAfter="Never", budgets=[{"nodes": "1"}]))
        yield cluster


@pytest.fixture
def cluster(shared: Cluster) -> Iterator[Cluster]:
    yield shared
    print(shared.diagnosis())
    shared.run("kubectl delete deployments,statefulsets --all --cascade=foreground; kubectl delete nodeclaims --all")


def drift(cluster: Cluster, generation: str) -> None:
    cluster.patch("nodepool workers", {"spec": {"template": {"metadata": {"labels": {"generation": generation}}}}})


def restarts(pod: Json) -> int:
    return sum(status["restartCount"] for status in pod["status"].get("containerStatuses", ()))


def set_backend(cluster: Cluster, old: str, new: str) -> None:
    """Edit Flannel's configuration, which only starting pods read."""
    settings = f"kubectl -n {flannel.NAMESPACE} get configmap kube-flannel-cfg -o json"
    cluster.run(f"{settings} | sed s/{old}/{new}/ | kubectl replace -f -")


def test_a_drift_takes_nothing_down_while_flannel_cannot_start(cluster: Cluster) -> None:
    cluster.apply(workload("site", 1, nginx(probe=True)), service("site"))
    cluster.wait_for_pods()
    [old], pods = cluster.nodes_of("site"), cluster.get("pods").keys()
    request = f"curl -fsS -m 10 {cluster.get('services')['site']['spec']['clusterIP']}"
    set_backend(cluster, "vxlan", "mistyped")
    drift(cluster, "without-network")
    [new] = cluster.wait("a replacement", lambda: cluster.bought() - {old})
    its_flannel = f"pods -n {flannel.NAMESPACE} --field-selector spec.nodeName={new}"

    def has_crashed_often() -> bool:
        cluster.run(request)  # from the control plane, through the tunnel
        return sum(map(restarts, cluster.get(its_flannel).values())) >= 3

    cluster.wait("Flannel's third crash", has_crashed_often)
    node = cluster.get("nodes")[new]
    assert is_condition_true(node, "Ready")
    assert node["spec"]["unschedulable"]
    assert names.INITIALIZED not in node["metadata"]["labels"]
    assert cluster.get("pods").keys() == pods

    set_backend(cluster, "mistyped", "vxlan")
    cluster.run(f"kubectl delete {its_flannel}")
    cluster.wait_until_gone(old)
    assert cluster.nodes_of("site") == cluster.bought() == {new}
    cluster.run(request)


def test_rollout_that_fixes_a_crashing_service_gets_a_node(cluster: Cluster) -> None:
    never_ready = {"tcpSocket": {"port": 80}}
    cluster.apply(workload("api", 2, container("exit 1", readinessProbe=never_ready) | WHOLE_NODE))
    cluster.wait("two crashes", lambda: sum(restarts(pod) > 0 for pod in cluster.get("pods").values()) == 2)
    time.sleep(125)  # a pod counts as failing after two minutes
    crashing_on = cluster.nodes_of("api")

    cluster.apply(workload("api", 2, nginx(probe=True) | WHOLE_NODE))
    [new] = cluster.wait("a node for the fix", lambda: cluster.bought() - crashing_on, seconds=60)
    cluster.wait_for_pods()
    assert new in cluster.nodes_of("api")


def test_three_single_databases_drift_in_turn(cluster: Cluster) -> None:
    databases = ("orders", "sessions", "queue")
    for name in databases:
        *volume, stateful_set = database(name)
        stateful_set["spec"]["template"]["spec"]["containers"][0] |= WHOLE_NODE
        cluster.apply(*volume, stateful_set)
    cluster.wait_for_pods()
    for name in databases:
        cluster.run(f"kubectl exec {name}-0 -- redis-cli set owner {name}")
    old = cluster.bought()
    cluster.run("kubectl delete events --field-selector reason=FailedScheduling")

    def have_moved() -> bool:
        pods = cluster.get("pods").values()
        serving = [
            pod for pod in pods if is_condition_true(pod, "Ready") and "deletionTimestamp" not in pod["metadata"]
        ]
        assert len(serving) >= 2
        return len({pod["spec"]["nodeName"] for pod in serving} - old) == 3

    drift(cluster, "for-databases")
    cluster.wait("three moves", have_moved, pause=1)
    assert not cluster.get("events --field-selector reason=FailedScheduling"), "each found its room free"
    for name in databases:
        assert cluster.run(f"kubectl exec {name}-0 -- redis-cli get owner").strip() == name
