"""With `externalTrafficPolicy: Local`, nodes are drained one at a time, and no request is lost."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from agent.model import names
from tests.virtual.models import failures
from tests.virtual.models.api_server import NODES, PODS, path_of
from tests.virtual.models.controllers import label, name_of
from tests.virtual.ordinary.site import MINUTE, App, site

FOUND_SECONDS, MISSED_SECONDS, DROPPED_SECONDS = 30, 20, 60
"""How long the load balancer needs to find a node's pod, to notice its loss, and to drop an excluded node."""


def edge(name="edge", replicas=2, cpu_milli=1200, port=30080):
    service = {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 80, "nodePort": port}]}
    return App(name, replicas, cpu_milli, 512, service=service)


@contextmanager
def serving(*apps, workers=0, **template):
    with site(sizes=["large"], handOver=True) as cluster:
        failures.Kubelets(cluster.world)
        cluster.world.template(**template)
        cluster.workers = [cluster.add_fixed_worker("m5.large") for _ in range(workers)]
        cluster.install(*apps)
        cluster.run(20 * MINUTE)
        yield cluster
        assert not cluster.failures()


def empty_workers(cluster):
    for worker in cluster.workers:
        marks = {"spec": {"unschedulable": True}, "metadata": {"labels": {names.REPLACE_LABEL: ""}}}
        cluster.cluster.change(f"/{NODES}/{worker}", marks)


def lost_seconds(cluster, limit):
    """Run until no pod serves on an old node, and return how many seconds' worth of requests have failed."""
    old = {node for app in cluster.apps for node in cluster.nodes_of(app)}
    first = {(app, node): 0.0 for app in cluster.apps for node in cluster.nodes_of(app)}
    last, excluded, lost, end = {}, {}, 0.0, cluster.now + limit
    while old & {node for app in cluster.apps for node in cluster.nodes_of(app)}:
        assert cluster.now < end
        cluster.run(2)
        now = cluster.now
        for node in cluster.cluster.items(NODES):
            if label(node, names.EXCLUDE_FROM_LOAD_BALANCERS) is not None:
                excluded.setdefault(name_of(node), now)
        for app in cluster.apps:
            answering = {(app, node) for node in cluster.nodes_of(app)}
            first, last = dict.fromkeys(answering, now) | first, last | dict.fromkeys(answering, now)
            targets = {
                one
                for one, seen in last.items()
                if one[0] == app and first[one] + FOUND_SECONDS <= now < seen + MISSED_SECONDS
                if now < excluded.get(one[1], now) + DROPPED_SECONDS
            }
            lost += 2 * len(targets - answering) / len(targets) if targets else 2
    return lost


@pytest.mark.parametrize(
    ("apps", "workers"),
    [
        pytest.param([edge()], 2, id="two"),
        pytest.param([edge(replicas=3)], 3, id="three"),
        pytest.param([edge(replicas=8)], 8, id="eight, of which two may be missing"),
        pytest.param([edge(replicas=3, cpu_milli=800)], 2, id="two on one node"),
        pytest.param([replace(edge(), budget={"minAvailable": 1})], 2, id="a budget"),
        pytest.param([edge(cpu_milli=700), edge("mail", 2, 700, 30025)], 3, id="two Services"),
    ],
)
def test_no_request_is_lost_while_all_workers_are_replaced(apps, workers):
    with serving(*apps, workers=workers) as cluster:
        empty_workers(cluster)
        assert lost_seconds(cluster, (5 + 8 * workers) * MINUTE) == 0
        assert not cluster.chat.lines


@pytest.mark.parametrize("template", [{}, {"terminationGracePeriod": "2h"}])
def test_no_request_is_lost_when_nodes_expire_together(template):
    with serving(edge(), expireAfter="25m", **template) as cluster:
        assert lost_seconds(cluster, 25 * MINUTE) == 0


@pytest.mark.parametrize("held", [0, 1])
def test_do_not_disrupt_replica_blocks_no_other_drain_and_still_gets_traffic(held):
    with serving(edge(), workers=2) as cluster:
        kept = cluster.workers[held]
        [pod] = (one for one in cluster.controllers.pods_of("edge") if one["spec"]["nodeName"] == kept)
        cluster.cluster.change(path_of(PODS, pod), {"metadata": {"annotations": {names.DO_NOT_DISRUPT: "true"}}})
        empty_workers(cluster)
        cluster.run(10 * MINUTE)
        assert set(cluster.nodes_of("edge")) & set(cluster.workers) == {kept}
        assert label(cluster.cluster.get(f"/{NODES}/{kept}"), names.EXCLUDE_FROM_LOAD_BALANCERS) is None


def test_second_node_still_gets_traffic_while_first_replacement_pod_does_not_start():
    with serving(edge(), workers=2) as cluster:
        cluster.world.components.has_image = lambda _pod, node: node in cluster.workers
        empty_workers(cluster)
        cluster.run(40 * MINUTE)
        [left] = cluster.nodes_of("edge")
        assert label(cluster.cluster.get(f"/{NODES}/{left}"), names.EXCLUDE_FROM_LOAD_BALANCERS) is None
