"""Helpers that test_machines.py shares with other tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.kube.api import KubeApi
from agent.kube.installation.rbac import bootstrap_objects
from agent.sim.apiserver import ApiServer
from agent.sim.machines.environment import MachineTimings
from tests.real.cluster.processes import wait_until
from tests.sim.aws.server import World
from tests.sim.rig import QUICK, Rig


@pytest.fixture
def api(tmp_path: Path) -> Iterator[KubeApi]:
    with ApiServer(tmp_path) as server:
        kubeconfig = server.write_kubeconfig(tmp_path / "admin.conf")
        with KubeApi.from_kubeconfig(str(kubeconfig)) as admin:
            for binding in bindings():
                admin.create("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding)
            yield admin


def bindings() -> Iterator[dict[str, object]]:
    """What `joinery install` gives the bearers of its tokens."""

    yield from (o for o in bootstrap_objects() if o["kind"] == "ClusterRoleBinding")


@pytest.fixture
def rig(world: World, api: KubeApi, tmp_path: Path) -> Iterator[Rig]:
    yield from rigged(world, api, tmp_path, QUICK)


def rigged(world: World, api: KubeApi, folder: Path, pace: MachineTimings) -> Iterator[Rig]:
    made = Rig(world, api, folder / "machines", pace)
    made.cache.start()
    wait_until("a view", made.cache.synced)
    yield made
    for machine in made.room.machines.values():
        machine.stop()
    made.cache.stop()
