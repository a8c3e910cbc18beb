"""`joinery check` asks for metrics-server where pods request no memory."""

import pytest

from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.preflight import CheckContext
from agent.preflight.metrics_api import check_metrics_api
from agent.preflight.pod_inspection import RunningPod
from agent.settings import defaults
from tests.kube.install_server import InstallServer

PATH = "/apis/metrics.k8s.io/v1beta1"
OWNER = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "u", "controller": True}


@pytest.mark.parametrize(
    ("requests", "status", "expected"),
    [
        ({}, 404, [("warn", "the cluster has no metrics API")]),
        ({"cpu": "1"}, 503, [("warn", "metrics-server does not respond")]),
        ({}, 200, [("ok", "the metrics API responds, so Joinery can measure pods without requests")]),
        ({"memory": "1Gi"}, 404, []),
    ],
)
def test_metrics_server_is_suggested_only_if_needed_and_unavailable(tmp_path, requests, status, expected):
    server = InstallServer()
    metadata = {"name": "web-1", "namespace": "shop", "ownerReferences": [OWNER]}
    pod = RunningPod.of({"metadata": metadata, "spec": {"containers": [{"resources": {"requests": requests}}]}})
    try:
        server.store(PATH, {"metadata": {"name": "v1beta1"}})
        if status != 200:
            server.fail("GET", PATH, status, "Failure")
        with KubeApi.from_kubeconfig(str(server.kubeconfig(tmp_path / "admin.conf")), throttle_retry_seconds=0) as api:
            site = CheckContext(defaults(), api, "", None, utc_now)
            vars(site).update(all_pods=(pod,), classes=(), pools=())
            findings = list(check_metrics_api(site))
    finally:
        server.close()

    assert [(one.level, one.message.rpartition("; ")[2]) for one in findings] == expected
    assert all("docs/workloads/memory.md" in one.fix for one in findings if one.level == "warn")
