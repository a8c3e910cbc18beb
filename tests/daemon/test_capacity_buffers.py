"""CapacityBuffers as the daemon reads them from an API server."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from agent.daemon.capacity_buffers import CapacityBufferCache
from agent.kube.api import KubeApi
from tests.kube.install_server import InstallServer

BUFFERS = "/apis/autoscaling.x-k8s.io/v1beta1/namespaces/shop/capacitybuffers"


@pytest.fixture
def server() -> Iterator[InstallServer]:
    running = InstallServer()
    yield running
    running.close()


def test_failed_read_retains_the_cached_buffers_and_is_logged_once(server: InstallServer, tmp_path: Path) -> None:
    spec = {"podTemplateRef": {"name": "small"}, "replicas": 2}
    with KubeApi.from_kubeconfig(str(server.kubeconfig(tmp_path / "admin.conf"))) as api:
        buffers = CapacityBufferCache(api)
        assert not buffers.refresh(), "a cluster of an older release has no such kind"
        server.store(f"{BUFFERS}/spare", {"metadata": {"name": "spare", "namespace": "shop", "uid": "b"}, "spec": spec})
        assert buffers.refresh()
        held = buffers.models()
        assert [buffer.fault.code for buffer in held if buffer.fault] == ["PodTemplateNotFound"]
        for _ in range(2):
            server.fail("GET", "/capacitybuffers", 403, "Forbidden")
        with capture_logs() as said:
            assert not buffers.refresh()
            assert not buffers.refresh()
        assert buffers.models() == held
        assert [entry["event"] for entry in said] == ["buffers.unread"]


def test_buffers_are_unknown_after_a_server_error_but_known_after_forbidden(
    server: InstallServer, tmp_path: Path
) -> None:
    with KubeApi.from_kubeconfig(str(server.kubeconfig(tmp_path / "admin.conf"))) as api:
        buffers = CapacityBufferCache(api)
        server.fail("GET", "/capacitybuffers", 500, "InternalError")
        buffers.refresh()
        assert not buffers.is_known
        server.fail("GET", "/capacitybuffers", 403, "Forbidden")
        buffers.refresh()
        assert buffers.is_known, "with the roles of an older release there are none"


def test_forbidden_workload_affects_only_its_own_buffer(server: InstallServer, tmp_path: Path) -> None:
    spec = {"scalableRef": {"kind": "Job", "name": "batch"}, "replicas": 2}
    server.store(f"{BUFFERS}/spare", {"metadata": {"name": "spare", "namespace": "shop", "uid": "b"}, "spec": spec})
    server.fail("GET", "/jobs/batch", 403, "Forbidden")
    with KubeApi.from_kubeconfig(str(server.kubeconfig(tmp_path / "admin.conf"))) as api:
        buffers = CapacityBufferCache(api)
        assert buffers.refresh()
    (found,) = buffers.models()
    assert found.fault is not None
    assert found.fault.message.startswith("Job shop/batch cannot be read")
    assert "joinery install" in found.fault.message


def test_problem_names_the_api_server_if_it_is_unreachable(tmp_path: Path) -> None:
    server = InstallServer()
    kubeconfig = server.kubeconfig(tmp_path / "admin.conf")
    with KubeApi.from_kubeconfig(str(kubeconfig)) as api:
        buffers = CapacityBufferCache(api)
        server.fail("GET", "/capacitybuffers", 500, "InternalError")
        buffers.refresh()
        assert [trouble.title for trouble in buffers.problems()] == ["the CapacityBuffers cannot be read"]
    server.close()
    with KubeApi.from_kubeconfig(str(kubeconfig)) as api:
        buffers = CapacityBufferCache(api)
        buffers.refresh()
    assert [trouble.title for trouble in buffers.problems()] == ["the API server cannot be read"]
