import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.watch_cache import WatchCache
from tests.kube.apiserver import ApiServer
from tests.kube.observed import NODES, PODS, Owner, Wait


@pytest.fixture
def server() -> Iterator[ApiServer]:
    running = ApiServer()
    try:
        yield running
    finally:
        running.close()


@pytest.fixture
def api(server: ApiServer, tmp_path: Path) -> Iterator[KubeApi]:
    with KubeApi.from_kubeconfig(server.kubeconfig(tmp_path), timeout_seconds=3.0, throttle_retry_seconds=0) as made:
        yield made


@pytest.fixture
def eventually() -> Callable[[Callable[[], bool]], None]:
    def wait(condition: Callable[[], bool], seconds: float = 20.0) -> None:
        until = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < until, "it never came about"
            time.sleep(0.01)

    return wait


@pytest.fixture
def owner() -> Owner:
    return Owner()


@pytest.fixture
def cache(api: KubeApi, owner: Owner) -> Iterator[WatchCache]:
    made = WatchCache(api, (NODES, PODS), wake=owner.wake, on_read_failure=owner.faults.append)
    yield made
    made.stop()


@pytest.fixture
def synced(cache: WatchCache, server: ApiServer, eventually: Wait) -> WatchCache:
    """Two nodes listed and both kinds watched."""
    server.put(api_paths.nodes("a"), {})
    server.put(api_paths.nodes("b"), {})
    cache.start()
    eventually(lambda: cache.synced() and server.count("GET", "/", watch="true") >= 2)
    return cache
