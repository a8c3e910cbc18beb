"""The DaemonSet that tests new nodes is installed and uninstalled with Joinery, and never fails an install."""

import pytest

from agent.kube.api import KubeApi
from agent.kube.installation import rbac
from agent.kube.installation.install import WITHOUT_NETWORK_TEST, install
from agent.kube.installation.object_kinds import path_of
from agent.kube.installation.uninstall import uninstall
from agent.model import names
from agent.try_node.probe_pods import network_test_manifest
from tests.kube.install_server import InstallServer
from tests.kube.installation.install_helpers import api, server

__all__ = ["api", "server"]

DAEMON_SET = network_test_manifest(names.NAMESPACE)


@pytest.mark.parametrize("status", [400, 403, 422, 500], ids=["Kyverno", "Gatekeeper", "policy", "dead webhook"])
def test_rejected_daemonset_is_reported_and_does_not_fail_the_install(
    status: int, server: InstallServer, api: KubeApi
) -> None:
    server.fail("POST", "daemonsets", status)

    *others, last = install(api, [DAEMON_SET, *rbac.objects()])

    assert all(line.endswith(" created") for line in others)
    assert last.startswith(f"daemonset.apps/{names.NETWORK_TEST} was not applied: ")
    assert WITHOUT_NETWORK_TEST in last
    assert install(api, [DAEMON_SET]) == [f"daemonset.apps/{names.NETWORK_TEST} created"]


def test_uninstall_removes_the_daemonset_and_the_label_of_a_running_test(server: InstallServer, api: KubeApi) -> None:
    install(api, [DAEMON_SET, *rbac.objects()])
    labels = {names.NETWORK_TEST_SINCE: "20261125T030000Z", "role": "worker"}
    server.store("/api/v1/nodes/worker", {"metadata": {"name": "worker", "labels": labels}})

    uninstall(api)

    assert path_of(DAEMON_SET) not in server.objects
    assert server.objects["/api/v1/nodes/worker"]["metadata"]["labels"] == {"role": "worker"}
