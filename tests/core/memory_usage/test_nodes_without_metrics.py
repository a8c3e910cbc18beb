"""Nodes for which metrics-server has no metrics are detected and reported with the likely cause."""

from datetime import timedelta

import pytest

from agent.core.memory_usage.nodes_without_metrics import (
    describe_missing_metrics,
    explain_missing_metrics,
    has_just_become_ready,
    unmeasured_nodes,
)
from agent.model.kubernetes import CertificateRequest, Node
from agent.model.user_messages import UserMessage
from tests.build import NOW, meta, pod

ID = "worker-1"
MEASURED = {"default/web": 1}


def serving(name="csr-new", age=timedelta(minutes=2), **changes):
    user = f"system:node:{ID}"
    about = {"signer": "kubernetes.io/kubelet-serving", "username": user, "common_name": user}
    return CertificateRequest(meta(name, created_at=NOW - age), groups=("system:nodes",), **(about | changes))


def unmeasured(*pods, measured=MEASURED, ready="True"):
    nodes = (Node(meta("read"), ready="True"), Node(meta("other"), ready=ready))
    return [node.name for node in unmeasured_nodes(nodes, (pod("web", node="read"), *pods), measured)]


def commands(nodes, *requests):
    return [step.command for step in UserMessage.of(explain_missing_metrics(nodes, requests)).steps]


def test_ready_node_is_unmeasured_if_none_of_its_running_pods_has_metrics():
    assert unmeasured(pod("db", node="other")) == ["other"]
    assert unmeasured(pod("db", node="other"), ready="Unknown") == []


def test_one_pod_without_metrics_does_not_make_its_node_unmeasured():
    assert unmeasured(pod("new", node="other"), pod("db", node="other"), measured=MEASURED | {"default/db": 1}) == []


@pytest.mark.parametrize("state", [{"phase": "Pending"}, {"phase": "Succeeded"}, {"is_crashing": True}])
def test_node_without_running_containers_is_not_unmeasured(state):
    assert unmeasured(pod("db", node="other", **state)) == []


def test_no_node_is_reported_if_there_are_no_metrics_at_all():
    assert unmeasured(pod("db", node="other"), measured={}) == []


def test_new_node_gets_a_few_minutes_for_its_first_metrics():
    node = Node(meta("new"), ready="True", ready_since=NOW)
    assert has_just_become_ready(node, NOW + timedelta(minutes=2))
    assert not has_just_become_ready(node, NOW + timedelta(minutes=5))


def test_advice_is_to_check_and_approve_the_newest_pending_csr():
    requests = serving("csr-new"), serving("csr-old", timedelta(minutes=17))
    assert commands([ID], *requests) == ["kubectl describe csr csr-new", "kubectl certificate approve csr-new"]


@pytest.mark.parametrize(
    "requests",
    [
        (),
        (serving("csr-old", timedelta(minutes=17)), serving(decided=True)),
        (serving(username="system:node:another"),),
        (serving(signer="kubernetes.io/kube-apiserver-client-kubelet"),),
    ],
)
def test_without_a_pending_csr_the_advice_names_the_port_and_a_self_signed_certificate(requests):
    cause = explain_missing_metrics([ID], requests)
    assert "port 10250" in cause
    assert "self-signed" in cause
    assert "approve" not in cause


def test_each_node_is_named_with_its_own_cause():
    cause = explain_missing_metrics(["closed", ID], [serving()])
    assert f"serving certificate of node {ID};" in cause
    assert "on node closed, metrics-server probably cannot reach the kubelet's port 10250" in cause


def test_message_names_three_nodes_and_counts_the_rest():
    assert describe_missing_metrics(list("abcde")) == "metrics-server has no metrics for nodes a, b, c and 2 more"
