"""How the daemon watches ProvisioningRequests, also without their CRD or the permission to read them."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from agent.daemon.watches import REQUESTS, daemon_watches, read_provisioning_requests
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.watch_cache import WatchCache
from agent.snapshot.watched_kinds import REQUEST_POD_KINDS
from tests.kube.apiserver import ApiServer
from tests.manifests.cases import REQUEST
from tests.real.cluster.processes import wait_until


@pytest.fixture
def server() -> Iterator[ApiServer]:
    running = ApiServer()
    running.put(api_paths.provisioning_requests("default", "request"), REQUEST)
    running.put(api_paths.pod_templates("default", "worker"), {"template": {"spec": {"containers": []}}})
    yield running
    running.close()


@contextmanager
def watching(server: ApiServer, folder: Path) -> Iterator[WatchCache]:
    """Yield a cache once it knows the requests, or knows that it cannot."""
    with KubeApi.from_kubeconfig(server.kubeconfig(folder), throttle_retry_seconds=0) as api:
        needed = {REQUESTS, *(kind.key for kind in REQUEST_POD_KINDS)}
        watched = tuple(kind for kind in daemon_watches("joinery-system") if kind.name in needed)
        cache = WatchCache(api, watched, wake=lambda: None, on_read_failure=lambda _: None)
        assert read_provisioning_requests(cache, dry_run=False) is None, "booked nodes would look abandoned"
        cache.start()
        try:
            wait_until("list", lambda: read_provisioning_requests(cache, dry_run=False) is not None)
            yield cache
        finally:
            cache.stop()


def test_new_request_counts_as_accepted_only_in_dry_run(server: ApiServer, tmp_path: Path) -> None:
    with watching(server, tmp_path) as cache:
        for observing in (False, True):
            [request] = read_provisioning_requests(cache, dry_run=observing) or ()
            assert (request.fault, request.is_accepted) == (None, observing)


@pytest.mark.parametrize("code", [403, 404])
def test_missing_crd_or_permission_does_not_block_decisions(server: ApiServer, tmp_path: Path, code: int) -> None:
    for _ in range(100):
        server.fail("GET", "/provisioningrequests", code)
    with watching(server, tmp_path) as cache:
        assert read_provisioning_requests(cache, dry_run=False) == ()
        assert server.count("GET", "/podtemplates") == 0


def test_a_server_that_is_busy_for_a_moment_is_waited_for(server: ApiServer, tmp_path: Path) -> None:
    server.fail("GET", "/provisioningrequests", 500)
    with watching(server, tmp_path) as cache:
        assert len(read_provisioning_requests(cache, dry_run=False) or ()) == 1


def test_forbidden_pod_template_is_reported_as_unreadable_not_as_missing(server: ApiServer, tmp_path: Path) -> None:
    for _ in range(100):
        server.fail("GET", "/podtemplates", 403)
    with watching(server, tmp_path) as cache:
        [request] = read_provisioning_requests(cache, dry_run=False) or ()
        assert str(request.fault).startswith("PodTemplate default/worker cannot be read: ")
