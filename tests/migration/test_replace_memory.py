"""`joinery replace` on a cluster without a metrics API, where only the command can see what pods use."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from agent.cli import root
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import list_items
from agent.model import names
from agent.sim.apiserver import ApiServer
from agent.sim.apiserver.http_messages import ApiRequest, ApiResponse

pytestmark = pytest.mark.slow

SIZE = {"cpu": "2", "memory": "3800Mi", "pods": "110"}
PODS = {"a": "prometheus", "b": "loki"}


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ApiServer]:
    """Two workers, each with a pod that requests nothing."""
    with ApiServer(tmp_path) as server:
        with KubeApi.from_kubeconfig(str(server.write_kubeconfig(tmp_path / "admin.conf"))) as api:
            for node, name in PODS.items():
                api.create(api_paths.nodes(), {"metadata": {"name": node}})
                status = {"capacity": SIZE, "allocatable": SIZE, "conditions": [{"type": "Ready", "status": "True"}]}
                api.merge_patch(api_paths.status(api_paths.nodes(node)), {"status": status})
                owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": name, "uid": name, "controller": True}
                spec = {"nodeName": node, "containers": [{"name": "main", "image": "app"}]}
                api.create(
                    api_paths.pods("default"), {"metadata": {"name": name, "ownerReferences": [owner]}, "spec": spec}
                )
        yield server


def serve_kubelets(server: ApiServer, used_bytes: str) -> None:
    """Let the API server pass on that each pod uses so much, in the words of its kubelet."""
    handle = server.api.handle

    def with_kubelets(request: ApiRequest) -> object:
        if not request.path.endswith("/proxy/metrics/resource"):
            return handle(request)
        pod = PODS[request.path.split("/")[4]]
        line = f'pod_memory_working_set_bytes{{namespace="default",pod="{pod}"}} {used_bytes} 1767225600000\n'
        return ApiResponse(200, line.encode(), "text/plain")

    vars(server.api)["handle"] = with_kubelets


def replace(folder: Path, *words: str) -> Result:
    where = ("--kubeconfig", str(folder / "admin.conf"), "--settings", str(folder / "none"))
    return CliRunner().invoke(root, ["replace", *words, *where], catch_exceptions=False)


def test_replace_is_rejected_if_the_pods_would_run_out_of_memory_elsewhere(server: ApiServer, tmp_path: Path) -> None:
    serve_kubelets(server, "2.147483648e+09")

    done = replace(tmp_path, "a")

    said = " ".join(done.stderr.split())
    assert done.exit_code == 1
    assert "node a cannot be replaced" in said
    assert (
        "default/prometheus: Joinery counts it as 2560Mi of memory based on its measured usage, "
        "but it requests none" in said
    )
    with KubeApi.from_kubeconfig(str(tmp_path / "admin.conf")) as api:
        assert not list_items(api, api_paths.nodes(), {"labelSelector": names.REPLACE_LABEL})


def test_memory_usage_that_fits_or_is_unreadable_only_causes_a_warning(server: ApiServer, tmp_path: Path) -> None:
    unread = replace(tmp_path, "--dry-run", "a")
    assert "the pods' memory usage is not known" in unread.stderr
    assert "warn: 1 pod requests no memory (default/prometheus)" in unread.stderr

    serve_kubelets(server, "5.24288e+08")
    fitting = replace(tmp_path, "--dry-run", "a")
    assert "uses more memory than it requests, but the Joinery daemon cannot see that usage" in " ".join(
        fitting.stderr.split()
    )
    assert (unread.exit_code, fitting.exit_code) == (0, 0)
