"""An upgrade of Kubernetes and reboots, while clients use the cluster. The tests share a cluster."""

import pytest

from tests.real.nodes import images, kubeadm, mirror
from tests.real.nodes.cluster import start
from tests.real.nodes.manifests import node_class, node_pool
from tests.real.nodes.sites import LOCAL_SITE, WEBSITES, Sites

pytestmark = pytest.mark.timeout(3600)
REBOOT_SECONDS = 75
"""Long enough for Kubernetes to find the node unreachable."""


@pytest.fixture(scope="module")
def sites():
    with start(kubernetes=images.OLDER_KUBERNETES) as cluster:
        cluster.install(packageMirror=mirror.URL, handOver=True)
        cluster.apply(node_class(cluster.balancer.groups.values()), node_pool())
        yield Sites(cluster, {name: site for name, site in WEBSITES.items() if name != LOCAL_SITE})


def kubelets(cluster):
    return {node["status"]["nodeInfo"]["kubeletVersion"] for node in cluster.get("nodes").values()}


def reboot(cluster, node):
    machine = cluster.machines[node]
    machine.boot_seconds, boots = REBOOT_SECONDS, machine.boots
    machine.shut_down("reboot")
    cluster.wait(f"the reboot of {node}", lambda: machine.boots > boots, seconds=300)


def test_nodes_are_upgraded_after_a_kubeadm_upgrade_only_by_upgrade_nodes(sites):
    cluster, old = sites.cluster, sites.node()
    assert kubelets(cluster) == {f"v{images.OLDER_KUBERNETES}"}
    with sites.measure("`kubeadm upgrade`") as traffic:
        cluster.run(kubeadm.upgrade())
        cluster.wait_until_all_is_well()
    assert not traffic.new.failed + traffic.kept.failed
    assert cluster.bought() == {old}

    before = len(cluster.machines)
    with sites.measure("`joinery upgrade-nodes` with `handOver`") as traffic:
        assert "1 of 1 nodes is older" in cluster.show("joinery upgrade-nodes")
        cluster.wait_until_gone(old)
    assert not traffic.new.failed.keys() & {"three-prepared", "one-prepared", "one-slow"}
    assert kubelets(cluster) == {f"v{images.KUBERNETES}"}
    assert len(cluster.machines) == before + 1


def test_rebooted_node_returns_with_its_pods_and_nothing_is_launched(sites):
    cluster, node = sites.cluster, sites.node()
    machines, pods = set(cluster.machines), set(cluster.get("pods"))
    with sites.measure("a reboot of the node"):
        reboot(cluster, node)
    cluster.wait_until_all_is_well()
    assert (set(cluster.machines), set(cluster.get("pods"))) == (machines, pods)


def test_control_plane_reboot_fails_no_request_and_the_daemon_recovers(sites):
    cluster = sites.cluster
    bought = cluster.bought()
    with sites.measure("a reboot of the control plane") as traffic:
        reboot(cluster, kubeadm.CONTROL_PLANE)
        cluster.wait_until_all_is_well()
    assert not traffic.new.failed + traffic.kept.failed
    assert cluster.bought() == bought
    assert "NodePool workers works" in cluster.show("joinery try workers --yes")
    assert not cluster.run("systemctl list-units --failed --no-legend 'joinery*'")
