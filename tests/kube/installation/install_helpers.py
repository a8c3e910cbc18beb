"""Helpers that test_install.py shares with other tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.kube.api import KubeApi
from tests.kube.install_server import InstallServer


@pytest.fixture
def server() -> Iterator[InstallServer]:
    running = InstallServer()
    yield running
    running.close()


@pytest.fixture
def api(server: InstallServer, tmp_path: Path) -> Iterator[KubeApi]:
    with KubeApi.from_kubeconfig(str(server.kubeconfig(tmp_path / "admin.conf"))) as opened:
        yield opened
