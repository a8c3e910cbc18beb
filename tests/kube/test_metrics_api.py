"""Commands read what pods use from the metrics API, or else from the kubelets."""

import json
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler

import pytest

from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.metrics_api import MAX_PARALLEL_KUBELETS, NODE_METRICS, PodUsageReading, measure_pods, read_node_memory
from agent.model.kubernetes import Meta, Node
from tests.loopback import Loopback

METRICS = "/apis/metrics.k8s.io/v1beta1/pods"
KUBELET = """# TYPE pod_memory_working_set_bytes gauge
container_memory_working_set_bytes{container="main",namespace="shop",pod="web"} 1.2e+07 1750705770631
pod_memory_working_set_bytes{namespace="shop",pod="web"} 2.5088e+07 1750705770631
pod_memory_working_set_bytes{namespace="shop",pod="idle"} 274432 1750705770631
"""
OF_KUBELET = {"shop/web": 25_088_000, "shop/idle": 274_432}


def kubelet(node):
    return f"/api/v1/nodes/{node}/proxy/metrics/resource"


def ready(*names):
    return [Node(Meta(name), ready="True") for name in names]


@contextmanager
def serving(answers, tmp_path, otherwise=404):
    """Yield a client, and the paths that it has asked for. Each answer is a text or a status."""
    asked = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(path := self.path.partition("?")[0])
            answer = answers.get(path, otherwise)
            body = (answer if isinstance(answer, str) else "refused").encode()
            self.send_response(200 if isinstance(answer, str) else answer)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    server = Loopback(Handler)
    config = {
        "current-context": "x",
        "contexts": [{"name": "x", "context": {"cluster": "x", "user": "x"}}],
        "clusters": [{"name": "x", "cluster": {"server": server.url}}],
        "users": [{"name": "x", "user": {"token": "x"}}],
    }
    (tmp_path / "config").write_text(json.dumps(config))
    try:
        with KubeApi.from_kubeconfig(str(tmp_path / "config")) as api:
            yield api, asked
    finally:
        server.close()


def page(memory):
    containers = [{"usage": {"cpu": "249000500n", "memory": memory}}, {"usage": {"memory": "1Mi"}}]
    return json.dumps({"items": [{"metadata": {"namespace": "shop", "name": "web"}, "containers": containers}]})


def test_no_kubelet_is_queried_if_the_metrics_api_responds(tmp_path):
    with serving({METRICS: page("2048Ki")}, tmp_path) as (api, asked):
        assert measure_pods(api, ready("one")) == PodUsageReading(
            {"shop/web": 3 << 20}, has_metrics_api=True, cpu={"shop/web": 250}
        )
    assert asked == [METRICS]


@pytest.mark.parametrize("metrics", [404, 403, 503, "<html>", page("much")])
def test_ready_kubelets_are_queried_if_the_metrics_api_is_unavailable(metrics, tmp_path):
    with serving({METRICS: metrics, kubelet("one"): KUBELET}, tmp_path) as (api, _):
        assert measure_pods(api, [*ready("one"), Node(Meta("dead"))]) == PodUsageReading(OF_KUBELET)


def test_failing_kubelet_is_reported(tmp_path):
    with serving({kubelet("one"): KUBELET, kubelet("two"): 502}, tmp_path) as (api, _):
        use = measure_pods(api, ready("one", "two"))
    assert use.pods == OF_KUBELET
    assert use.note.startswith("the pods of 1 node are not measured: the cluster has no metrics API")


def test_without_permission_few_kubelets_are_queried_and_usage_is_reported_as_unknown(tmp_path):
    with serving({METRICS: 404}, tmp_path, otherwise=403) as (api, asked):
        use = measure_pods(api, ready(*map(str, range(500))))
    assert use.note.startswith("the pods' memory usage is not known: the cluster has no metrics API, and the kubelets")
    assert len(asked) <= 1 + MAX_PARALLEL_KUBELETS


def test_cpu_usage_is_read_only_for_pods_for_which_the_kubelet_has_a_rate(tmp_path):
    pods = [
        {"podRef": {"namespace": "shop", "name": "web", "uid": "1"}, "cpu": {"usageNanoCores": 1_500_000_000}},
        {"podRef": {"namespace": "shop", "name": "new", "uid": "2"}, "cpu": {"usageCoreNanoSeconds": 5}},
        {"podRef": {"namespace": "shop", "name": "newer", "uid": "3"}},
    ]
    answers = {kubelet("one"): KUBELET, "/api/v1/nodes/one/proxy/stats/summary": json.dumps({"pods": pods})}
    with serving(answers, tmp_path) as (api, _):
        assert measure_pods(api, ready("one")).cpu == {"shop/web": 1500}


@pytest.mark.parametrize(
    "answer", ['{"items": [{"metadata": 1}]}', '{"items": [{"metadata": {"name": "a"}, "usage": {"memory": "much"}}]}']
)
def test_malformed_node_metrics_raise_an_api_error(answer, tmp_path):
    with (
        serving({NODE_METRICS: answer}, tmp_path) as (api, _),
        pytest.raises(KubeError, match="the metrics API returned an invalid response"),
    ):
        read_node_memory(api)
