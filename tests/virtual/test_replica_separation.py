"""A Service whose replicas have all landed on one node gets a second node, and never has fewer ready pods."""

from contextlib import contextmanager

import pytest

from agent.model import names
from tests.virtual.checks import history as h
from tests.virtual.models.api_server import NODES, PODS
from tests.virtual.models.controllers import annotation, has_taint, name_of
from tests.virtual.models.failures import NO_IMAGE, Kubelets
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site

WEB = App("web", 2, 200, 128)


@contextmanager
def colocated(*, is_fixed=False, api_cpu_milli=1600):
    """Yield a cluster in which both replicas of web run on the first node, and api has just got a second node."""
    with site("m5", sizes=["large"], handOver=True) as cluster:
        if is_fixed:
            worker = cluster.add_fixed_worker("m5.large")
            cluster.cluster.change(f"/{NODES}/{worker}", {"metadata": {"labels": {names.ZONE: None}}})
        cluster.install(WEB, App("filler", 1, 300, 64, service=None))
        cluster.run(2 * MINUTE)
        cluster.install(App("api", 1, api_cpu_milli, 128))
        cluster.run(2 * MINUTE)
        assert len(set(cluster.nodes_of("web"))) == 1
        yield cluster
        assert not cluster.failures()


def releases(cluster):
    """Return a set that collects each hand-over from now on, as (pod, time)."""
    seen = set()

    def note(collection, _event, body):
        if collection == PODS and (released_at := annotation(body, names.HANDED_OVER)):
            seen.add((name_of(body), released_at))

    cluster.cluster.watchers.append(note)
    return seen


def tainted_nodes(cluster):
    return [name_of(node) for node in cluster.cluster.items(NODES) if has_taint(node, names.MOVE_TAINT)]


def launches(cluster):
    return sum(isinstance(event, h.Launched) and event.ours for event in cluster.world.record.history)


@pytest.mark.parametrize("is_fixed", [False, True])
def test_one_replica_moves_once_and_the_service_never_has_fewer_ready_pods(is_fixed):
    with colocated(is_fixed=is_fixed) as cluster:
        began = cluster.now
        released = releases(cluster)
        launched = launches(cluster)
        cluster.run(HOUR)
        assert len(set(cluster.nodes_of("web"))) == len(cluster.websites["web"].pods()) == 2
        assert cluster.websites["web"].fewest_since(began) == 2
        assert (len(released), launches(cluster) - launched) == (1, 0)
        assert (tainted_nodes(cluster), cluster.evictions(began), cluster.chat.lines) == ([], [], [])


def test_a_node_is_launched_if_no_other_has_capacity_and_consolidation_keeps_it():
    with colocated(api_cpu_milli=1880) as cluster:
        launched = launches(cluster)
        cluster.run(15 * MINUTE)
        began = cluster.now
        cluster.run(2 * HOUR)
        assert (cluster.fewest_nodes("web", began), launches(cluster) - launched) == (2, 1)


def test_a_replacement_that_never_starts_costs_no_replica_and_the_attempts_slow_down():
    with colocated() as cluster:
        began = cluster.now
        released = releases(cluster)
        running = set(map(name_of, cluster.cluster.items(PODS)))
        Kubelets(cluster.world).fails = lambda pod: None if name_of(pod) in running else NO_IMAGE
        cluster.run(3 * HOUR)
        assert set(map(name_of, cluster.cluster.items(PODS))) == running
        assert (cluster.websites["web"].fewest_since(began), len(released), tainted_nodes(cluster)) == (2, 4, [])


def test_attempts_slow_down_if_the_scheduler_always_puts_the_pod_back():
    with colocated() as cluster:
        (home,) = set(cluster.nodes_of("web"))
        running = set(map(name_of, cluster.cluster.items(PODS)))
        cluster.world.components.suits = lambda node, _pod: name_of(node) == home
        released = releases(cluster)
        cluster.run(3 * HOUR)
        assert (len(released), set(map(name_of, cluster.cluster.items(PODS)))) == (4, running)
        assert "ReplicasGathered" in {trouble.code for trouble in cluster.world.processes[-1].status().trouble}
        assert not cluster.chat.lines


@pytest.mark.parametrize("change", ["deploy", "scale up", "scale down"])
def test_a_rollout_or_an_autoscaler_in_the_middle_of_the_move_leaves_nothing_behind(change):
    with colocated() as cluster:
        released = releases(cluster)
        for _ in range(60):
            if not released:
                cluster.run(5)
        assert released
        began = cluster.now
        wanted = {"deploy": 2, "scale up": 4, "scale down": 1}[change]
        if change == "deploy":
            cluster.deploy("web")
        else:
            cluster.scale("web", wanted)
        cluster.run(HOUR)
        pods = cluster.websites["web"].pods()
        assert [annotation(pod, names.HANDED_OVER) for pod in pods] == wanted * [None]
        assert len(set(cluster.nodes_of("web"))) == min(wanted, 2)
        assert cluster.websites["web"].fewest_since(began) >= min(wanted, 2)
        assert (tainted_nodes(cluster), len(released) <= 2) == ([], True)


@pytest.mark.parametrize("service", [None, {}], ids=["a queue", "behind a Service"])
def test_a_cluster_with_one_worker_scales_back_to_it_after_each_burst(service):
    with site("m5", sizes=["large"], handOver=True) as cluster:
        cluster.add_fixed_worker("m5.large")
        cluster.install(WEB, App("burst", 0, 800, 128, service=service))
        cluster.run(20 * MINUTE)
        began = cluster.now
        for _ in range(2):
            assert cluster.nodes() == {}
            cluster.scale("burst", 4)
            cluster.run(30 * MINUTE)
            assert len(set(cluster.nodes_of("web"))) == (1 if service is None else 2)
            cluster.scale("burst", 0)
            cluster.run(HOUR)
        assert (cluster.nodes(), cluster.outages(began)["web"], cluster.failures()) == ({}, 0, [])


@pytest.mark.parametrize("burst", ["a rollout of two Deployments", "a peak of both", "a rollout during a peak"])
def test_a_cluster_with_one_worker_scales_back_to_it_after_a_burst_that_created_new_replicas(burst):
    with site("m5", sizes=["large"], handOver=True) as cluster:
        worker = cluster.add_fixed_worker("m5.large")
        cluster.install(WEB, App("api", 1, 740 if burst == "a rollout during a peak" else 900, 128))
        cluster.run(20 * MINUTE)
        began = cluster.now
        if burst == "a rollout of two Deployments":
            cluster.deploy("web")
            cluster.deploy("api")
        elif burst == "a peak of both":
            cluster.scale("web", 3)
            cluster.scale("api", 3)
        else:
            cluster.scale("api", 3)
            cluster.run(40)
            cluster.deploy("web")
        cluster.run(9 * MINUTE)
        assert len(set(cluster.nodes_of("web"))) == 2

        cluster.scale("web", 2)
        cluster.scale("api", 1)
        cluster.run(HOUR)
        assert (cluster.nodes(), cluster.nodes_of("web")) == ({}, [worker, worker])
        assert (cluster.outages(began)["web"], cluster.failures()) == (0, [])


def test_a_cluster_with_one_worker_scales_back_to_it_if_the_pool_removes_only_empty_nodes():
    with site("m5", sizes=["large", "xlarge"], handOver=True) as cluster:
        cluster.world.pool(disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "5m"})
        cluster.add_fixed_worker("m5.large")
        cluster.install(WEB, App("burst", 0, 800, 128))
        cluster.run(20 * MINUTE)
        cluster.scale("burst", 8)
        cluster.run(20 * MINUTE)
        assert cluster.nodes()
        cluster.scale("burst", 0)
        cluster.run(20 * MINUTE)
        assert (cluster.nodes(), cluster.failures()) == ({}, [])
