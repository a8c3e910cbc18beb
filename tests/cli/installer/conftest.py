"""A cluster with two control-plane nodes, and a laptop that reaches them."""

from contextlib import suppress
from functools import partial

import pytest
from click.testing import CliRunner

from agent.cli import root
from agent.kube import api_paths
from agent.kube.errors import NotFound
from agent.sim.aws.iam import CONTROL_PLANE_IAM_ROLE
from agent.sim.aws.subprocess_client import REGION
from agent.sim.sandbox import ZONES, FixedInstanceSpec, Sandbox, default_fixed_instances
from tests.cli.installer.folder_helpers import folder
from tests.cli.installer.hosts_helpers import Hosts
from tests.real.cluster.processes import wait_until


@pytest.fixture(scope="module")
def sandbox(tmp_path_factory):
    control_plane = (
        FixedInstanceSpec(name, "t3.medium", ZONES[0], "control-plane", CONTROL_PLANE_IAM_ROLE) for name in ("a", "b")
    )
    fixed = (*control_plane, *(one for one in default_fixed_instances() if one.name == "worker-ai"))
    with Sandbox(tmp_path_factory.mktemp("sandbox"), fixed=fixed, bare=True) as made:
        wait_until("the fixed nodes", lambda: made.ready_fixed_count() == len(fixed))
        yield made


@pytest.fixture
def hosts(sandbox, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield Hosts(tmp_path / "hosts", sandbox.api, cp1="a", cp2="b", worker="worker-ai")
    for path in (api_paths.node_pools("workers"), api_paths.node_classes("workers")):
        with suppress(NotFound):
            sandbox.api.delete(path)


@pytest.fixture
def joinery(sandbox, hosts):
    def run(*words, status=0, **more):
        environment = sandbox.environment | {"KUBECONFIG": str(sandbox.kubeconfig), "PATH": hosts.path}
        environment |= {"AWS_DEFAULT_REGION": REGION} | more
        done = CliRunner().invoke(root, words, env=environment, catch_exceptions=False)
        assert done.exit_code == status, done.output
        return done.output

    return run


@pytest.fixture
def install(joinery):
    return partial(joinery, "install")


@pytest.fixture
def refused(install, hosts):
    def run(*words, **more):
        before = hosts.installed, folder()
        said = install(*words, status=1, **more)
        assert (hosts.installed, folder()) == before
        assert said.endswith("\nNothing was changed.\n")
        return said

    return run
