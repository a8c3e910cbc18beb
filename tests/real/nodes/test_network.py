"""Rescheduling to nodes that look healthy but cannot serve pods. The tests share a cluster with Flannel."""

import time
from collections.abc import Iterator
from datetime import datetime

import pytest

from agent.model import names
from agent.sim.controllers.input_and_output import is_condition_true
from tests.real.nodes import aws, images
from tests.real.nodes.clients import DATABASE
from tests.real.nodes.cluster import Cluster, start
from tests.real.nodes.commands import say
from tests.real.nodes.manifests import database, nginx, node_class, node_pool
from tests.real.nodes.sites import Sites

pytestmark = pytest.mark.timeout(3600)
WRONG_GROUP = "iptables -I INPUT -p udp --dport 8472 -j DROP"
"""What a security group does that does not admit Flannel's tunnel."""
GONE = "registry.test/gone:1"
NO_DAEMON_SETS = """
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: images}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [apps], apiVersions: [v1], operations: [CREATE], resources: [daemonsets]}]
  validations: [{expression: "false", message: only images of our own registry}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: images}
spec: {policyName: images, validationActions: [Deny]}
"""
STATUS = "joinery status || true"


@pytest.fixture(scope="module")
def sites() -> Iterator[Sites]:
    with start(with_flannel=True) as cluster:
        aws.EC2.delays(shutting_down=5)
        cluster.install(loadBalancerSeconds=0, moveAgainAfterSeconds=0, handOver=True)
        cluster.apply(node_class(cluster.balancer.groups.values()), node_pool(consolidateAfter="Never"))
        prepared = nginx(probe=True, pause_seconds=15)
        yield Sites(cluster, {"three": (3, prepared), "one": (1, prepared)})


def set_user_data(cluster: Cluster, command: str) -> float:
    """Edit the class, which makes its nodes drift, and return when."""
    cluster.patch("ec2nodeclass workers", {"spec": {"userData": f"#!/bin/bash\n{command}\n"}})
    return time.monotonic()


def next_ready_node(cluster: Cluster, *known: str) -> str:
    def new() -> list[str]:
        nodes = cluster.get(f"nodes -l {names.NODEPOOL}")
        return [name for name, node in nodes.items() if name not in known and is_condition_true(node, "Ready")]

    return cluster.wait("a new node", new)[0]


def seconds_of_test(cluster: Cluster, name: str) -> float:
    """Return the time from when the node was registered and ready, with Flannel running, until it was initialized."""
    [claim] = (claim for claim in cluster.get("nodeclaims").values() if claim["status"].get("nodeName") == name)
    conditions = (*claim["status"]["conditions"], *cluster.get("nodes")[name]["status"]["conditions"])
    at = {one["type"]: datetime.fromisoformat(one["lastTransitionTime"]) for one in conditions}
    return (at["Initialized"] - max(at["Registered"], at["Ready"], at["NetworkUnavailable"])).total_seconds()


def test_admission_policy_that_denies_the_network_test_does_not_stop_installation(sites: Sites) -> None:
    cluster = sites.cluster
    cluster.run("kubectl apply -f -", NO_DAEMON_SETS)
    time.sleep(5)  # until the API server has read the policy
    cluster.run(f"kubectl delete daemonset -n {names.NAMESPACE} {names.NETWORK_TEST}")
    assert "only images of our own registry" in " ".join(cluster.show("joinery install").split())
    cluster.run("kubectl delete -f -", NO_DAEMON_SETS)
    cluster.wait("the DaemonSet", lambda: "was not applied" not in " ".join(cluster.run("joinery install").split()))
    assert names.NETWORK_TEST in cluster.get(f"daemonsets -n {names.NAMESPACE}")


def test_a_drift_moves_nothing_to_a_node_that_pods_cannot_reach(sites: Sites) -> None:
    cluster, old, before = sites.cluster, sites.node(), set(sites.cluster.machines)
    with sites.measure("a wrong security group, and its correction") as traffic:
        broken_at = set_user_data(cluster, WRONG_GROUP)
        broken = next_ready_node(cluster, old)
        ready_at = time.monotonic()

        def is_reported() -> bool:
            assert not cluster.get(f"pods --field-selector spec.nodeName={broken}")
            return "pod network does not work" in cluster.run(STATUS).partition("\n")[0]

        cluster.wait("a headline about the node", is_reported, seconds=420, pause=5)
        now = time.monotonic()
        say(f"the warning came {now - broken_at:.0f} s after the edit, and {now - ready_at:.0f} s after Ready")
        status = " ".join(cluster.show(STATUS).split())
        assert all(words in status for words in (f"{broken} gets no pods", f"on node {old} can", "security group"))
        assert not traffic.new.failed

        corrected_at = set_user_data(cluster, "echo corrected")
        cluster.wait("the next launch", lambda: cluster.bought() - {old, broken}, seconds=120, pause=1)
        say(f"the next node was launched {time.monotonic() - corrected_at:.0f} s after the correction")
        cluster.wait_until_gone(old)
        say(f"the move ended {time.monotonic() - corrected_at:.0f} s after the correction")
    assert cluster.machines.keys() - before == {broken, sites.node()}
    assert traffic.new.failed.keys() <= {DATABASE}
    assert not cluster.get(f"pods -n {names.NAMESPACE}")
    cluster.wait_until_all_is_well()
    say(f"the test added at most {seconds_of_test(cluster, sites.node()):.0f} s to the sound node")


def test_database_returns_to_the_only_node_that_has_its_image(sites: Sites) -> None:
    cluster, old = sites.cluster, sites.node()
    cluster.apply(*database("legacy"))
    cluster.wait_for_pods()
    cluster.machines[old].run(f"ctr -n k8s.io images tag {images.APP} {GONE}")
    cluster.run(f"kubectl set image statefulset legacy main={GONE}")
    cluster.wait_for_pods()
    cluster.run("kubectl exec legacy-0 -- redis-cli set owner me")
    before = set(cluster.machines)

    with sites.measure("a drift with a database whose image is gone") as traffic:
        set_user_data(cluster, "echo drifted")
        cluster.wait("the move", lambda: cluster.nodes_of("legacy") - {old}, pause=1)
        left_at = time.monotonic()
        cluster.wait("the way back", lambda: cluster.nodes_of("legacy") == {old}, seconds=300)
        cluster.wait_for_pods()
        say(f"the database served again {time.monotonic() - left_at:.0f} s after it had left")
        uid = cluster.get("pods")["legacy-0"]["metadata"]["uid"]
        time.sleep(120)
    assert cluster.get("pods")["legacy-0"]["metadata"]["uid"] == uid
    assert cluster.run("kubectl exec legacy-0 -- redis-cli get owner").strip() == "me"
    assert len(cluster.machines.keys() - before) == 1
    assert traffic.new.failed.keys() <= {DATABASE}
    assert GONE in cluster.show(STATUS)
