"""An upgrade from the previous release of Joinery under traffic, and a rollback, as the manual describes them."""

import time

import pytest

from agent.model import names
from tests.real.nodes import aws, images, metrics_api
from tests.real.nodes.cluster import Cluster, start
from tests.real.nodes.holders import holder, size, wait_for_peaks
from tests.real.nodes.manifests import container, node_class, node_pool, workload
from tests.real.nodes.sites import WEBSITES, Sites

OBSERVED_SECONDS = 30
"""How long a restarted daemon gets to disturb the cluster."""


@pytest.mark.timeout(3600)
def test_a_change_of_release_replaces_no_node_and_finishes_a_drain_that_has_begun():
    with start() as cluster:
        cluster.install(images.previous_release())
        previous = installed_release(cluster)
        cluster.apply(node_class(cluster.balancer.groups.values()), node_pool(["t3.large"], consolidateAfter="Never"))
        sites = Sites(cluster, {name: WEBSITES[name] for name in ("three-prepared", "one-slow")})
        node = sites.node()

        with sites.measure("an upgrade at rest, and back") as traffic:
            cluster.install()
            assert installed_release(cluster) != previous
            assert daemons_python(cluster).startswith("/opt/joinery/python/")
            assert_at_rest(cluster, node)
            go_back(cluster, previous)
            assert daemons_python(cluster).startswith("/opt/joinery/python/")
            assert_at_rest(cluster, node)
        assert not traffic.new.failed
        assert not traffic.kept.failed

        with sites.measure("an upgrade during a drain") as traffic:
            cluster.apply(node_pool(["t3.medium"], consolidateAfter="Never"))
            cluster.wait("the first successor", lambda: cluster.nodes_of("three-prepared") - {node}, pause=0.5)
            # The installer may take longer than the rest of the drain.
            cluster.run("systemctl stop joinery")
            assert node in cluster.nodes_of("three-prepared")
            cluster.install()
            assert installed_release(cluster) != previous
            cluster.wait_until_gone(node)
        assert not traffic.new.failed["three-prepared"]
        assert_at_rest(cluster, sites.node())
        assert cluster.show("joinery history").count(" launched ") == 2
        assert "PlanFault" not in cluster.run("journalctl -u joinery")


@pytest.mark.timeout(1800)
def test_a_full_worker_keeps_its_taint_and_its_pods_through_an_upgrade_and_back():
    def taints() -> list[str]:
        return [taint["key"] for taint in cluster.get("nodes")["worker-1"]["spec"].get("taints", ())]

    with start(workers=1) as cluster:
        cluster.apply(size("prometheus", 2000), holder("prometheus"))
        cluster.install(images.previous_release())
        previous = installed_release(cluster)
        metrics_api.install(cluster)
        cluster.apply(node_class(), node_pool())
        wait_for_peaks(cluster, ["prometheus"])
        pods = cluster.get("pods").keys()
        assert cluster.wait("the taint", taints, seconds=120) == [names.MEMORY_FULL_TAINT]

        for change_release in (cluster.install, lambda: go_back(cluster, previous)):
            change_release()
            cluster.wait_until_all_is_well()
            time.sleep(OBSERVED_SECONDS)
            assert taints() == [names.MEMORY_FULL_TAINT]
        wait_for_peaks(cluster, ["prometheus"])
        assert cluster.get("pods").keys() == pods
        assert not cluster.bought()


@pytest.mark.timeout(2400)
def test_nodes_scale_with_the_previous_aws_permissions_after_upgrade_and_rollback():
    """The node has data, so each daemon keeps its disk, and releases it when the data is given up."""
    mount, files = [{"name": "db", "mountPath": "/prometheus"}], [{"name": "db", "emptyDir": {}}]
    pod = {"volumes": files, "nodeSelector": {names.NODEPOOL: "workers"}, "terminationGracePeriodSeconds": 0}
    prometheus = workload("prometheus", 1, container("sleep infinity", volumeMounts=mount), "StatefulSet", **pod)

    def replace_node() -> None:
        [old] = cluster.nodes_of("prometheus")
        cluster.run(f"kubectl annotate node {old} {names.DISPOSABLE}=true; kubectl delete node {old} --wait=false")
        cluster.wait_until_gone(old)
        cluster.wait_for_pods()
        assert cluster.bought() == cluster.nodes_of("prometheus") != {old}

    with start(workers=1) as cluster:
        aws.EC2.delays(shutting_down=5)
        cluster.enforce_iam()
        cluster.install(images.previous_release())
        previous = installed_release(cluster)
        cluster.import_workers()
        cluster.apply(prometheus)
        cluster.wait_for_pods()

        cluster.install()
        assert installed_release(cluster) != previous
        cluster.wait_until_all_is_well()
        checked = " ".join(cluster.show("joinery check -v || true").split())
        assert "not allowed to call" not in checked
        replace_node()
        cluster.wait_until_all_is_well()

        go_back(cluster, previous)
        cluster.wait_until_all_is_well()
        replace_node()
        assert "PlanFault" not in cluster.run("journalctl -u joinery")


def go_back(cluster: Cluster, release: str):
    cluster.show(f"ln -sfn {release} /opt/joinery/venv; joinery install; systemctl restart joinery")


def installed_release(cluster: Cluster) -> str:
    return cluster.show("readlink /opt/joinery/venv").strip()


def daemons_python(cluster: Cluster) -> str:
    return cluster.run("readlink /proc/$(systemctl show joinery --property MainPID --value)/exe")


def assert_at_rest(cluster: Cluster, node: str):
    """Check that the daemon is content with this one node."""
    cluster.wait_until_all_is_well()
    time.sleep(OBSERVED_SECONDS)
    assert "All is well" in cluster.show("joinery status")
    assert cluster.bought() == {node}
    for claim in cluster.get("nodeclaims").values():
        assert ("Drifted", "True") not in {(one["type"], one["status"]) for one in claim["status"]["conditions"]}
    assert "three-prepared" in cluster.show("joinery workloads -o json")
    assert not cluster.get("nodes")[node]["spec"].get("taints")
