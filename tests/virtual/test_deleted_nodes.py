"""A deleted Node with data is drained except for the pods that own the data, which can still restart there."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from agent.model import names
from agent.report.status_problems import problems_needing_attention
from tests.virtual.models import failures
from tests.virtual.models.api_server import NODES, PODS, path_of
from tests.virtual.models.controllers import label
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site

LOCAL = {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 80, "nodePort": 30080}]}
NEIGHBOURS = (App("ingress", 1, 100, 128, service=LOCAL), App("web", 2, 100, 128))


def install_database(cluster, storage):
    cluster.install(App("db", 1, 250, 512, "StatefulSet", storage=storage if storage == "local-path" else ""))
    if storage == "hostPath":
        template, _ = cluster.controllers.stateful["db"]
        main = template.pod()["spec"]["containers"][0] | {"volumeMounts": [{"name": "data", "mountPath": "/data"}]}
        volumes = [{"name": "data", "hostPath": {"path": "/srv/db"}}]
        cluster.controllers.stateful["db"] = replace(template, extra={"containers": [main], "volumes": volumes}), ""


@contextmanager
def deleted(storage="local-path", neighbours=NEIGHBOURS, before=lambda _cluster: None, **template):
    """Yield a cluster and its only node, which has just been deleted."""
    with site(sizes=["large"], handOver=True) as cluster:
        failures.Kubelets(cluster.world)
        cluster.world.template(**template)
        install_database(cluster, storage)
        cluster.install(*neighbours)
        cluster.run(10 * MINUTE)
        [node] = cluster.nodes()
        before(cluster)
        cluster.cluster.answer("DELETE", f"/{NODES}/{node}", b"{}")
        yield cluster, node
        assert not cluster.failures()


def apps_on(cluster, node):
    return sorted(label(pod, "app") for pod in cluster.controllers.pods_on(node))


def troubles(cluster):
    return problems_needing_attention(cluster.world.processes[-1].status())


def restart_database(cluster):
    [pod] = cluster.controllers.pods_of("db")
    cluster.cluster.answer("DELETE", path_of(PODS, pod), b"{}")


@pytest.mark.parametrize("storage", ["local-path", "hostPath"])
def test_only_the_database_remains_on_deleted_node_until_node_is_marked_disposable(storage):
    with deleted(storage, terminationGracePeriod="1m") as (cluster, node):
        began = cluster.now
        cluster.run(15 * MINUTE)
        assert apps_on(cluster, node) == ["db"]
        assert not cluster.outages(began)

        cluster.install(App("later", 2, 100, 128))
        cluster.run(HOUR)
        assert (apps_on(cluster, node), len(cluster.nodes_of("later")), len(cluster.nodes())) == (["db"], 2, 2)
        [trouble] = troubles(cluster)
        assert f"kubectl annotate node {node} {names.DISPOSABLE}=true" in trouble.message

        cluster.cluster.change(f"/{NODES}/{node}", {"metadata": {"annotations": {names.DISPOSABLE: "true"}}})
        cluster.run(15 * MINUTE)
        assert node not in cluster.nodes()


@pytest.mark.parametrize("storage", ["local-path", "hostPath"])
def test_database_restarts_on_deleted_node_and_pod_scheduled_there_meanwhile_is_evicted(storage):
    with deleted(storage) as (cluster, node):
        cluster.run(15 * MINUTE)
        restart_database(cluster)
        cluster.world.until(lambda: not cluster.cluster.get(f"/{NODES}/{node}")["spec"].get("unschedulable"), 30, 0.1)
        cluster.world.components.prefers = lambda one, _pod: 9.0 * (one["metadata"]["name"] == node)
        cluster.install(App("late", 1, 100, 128))
        cluster.world.until(lambda: "late" in apps_on(cluster, node), 10, 0.1)
        cluster.run(MINUTE)
        assert cluster.nodes_of("db") == [node]

        cluster.run(15 * MINUTE)
        assert apps_on(cluster, node) == ["db"]
        assert cluster.cluster.get(f"/{NODES}/{node}")["spec"]["unschedulable"]


def test_pods_that_fit_nowhere_else_keep_running_on_the_deleted_node():
    with deleted(before=lambda cluster: cluster.world.pool(limits={"cpu": 1})) as (cluster, node):
        cluster.run(HOUR)
        assert apps_on(cluster, node) == ["db", "ingress", "web", "web"]
        assert not cluster.evictions(0)
        assert [one.code for one in troubles(cluster) if one.name == node] == ["NodeKept"]


def test_unevictable_pod_on_deleted_node_does_not_block_upgrade_of_other_nodes():
    guarded = App("guarded", 1, 100, 128, budget={"maxUnavailable": 0})
    with deleted(neighbours=(*NEIGHBOURS, guarded)) as (cluster, node):
        cluster.run(20 * MINUTE)
        assert cluster.upgrade(30 * MINUTE) == {node}
        assert apps_on(cluster, node) == ["db", "guarded"]


def test_users_cordon_is_not_lifted_for_a_pending_database():
    def cordon(cluster):
        [node] = cluster.nodes()
        cluster.cluster.change(f"/{NODES}/{node}", {"spec": {"unschedulable": True}})

    with deleted(before=cordon) as (cluster, node):
        restart_database(cluster)
        cluster.run(15 * MINUTE)
        assert apps_on(cluster, node) == []
        assert node in cluster.nodes()
