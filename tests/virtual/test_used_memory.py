"""Pods use memory, whatever they request, and kubelets evict them when a node has too little."""

import json
import shlex
from collections import Counter
from contextlib import contextmanager

import pytest

from agent.model import names
from tests.virtual.checks import history as h
from tests.virtual.models.api_server import NODES, PODS, path_of, time_of
from tests.virtual.models.controllers import label, name_of
from tests.virtual.models.kubelets import Kubelets
from tests.virtual.ordinary.charts import charts
from tests.virtual.ordinary.edits import patched
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site
from tests.virtual.ordinary.weeks import with_imported_pool

PROMETHEUS = App("prometheus", kind="StatefulSet", storage="ebs")


@contextmanager
def measured(use, **more):
    """Yield a cluster on t3 and its kubelets. ``use`` has the MiB of each application, and may be changed."""
    with site("t3", handOver=True, **more) as cluster:
        with_imported_pool(cluster)
        cluster.world.chore_seconds = 2 * MINUTE
        yield cluster, Kubelets(cluster, lambda pod: use[label(pod, "app")])
        assert not cluster.failures()


def never_separated(app):
    """Return the application with an annotation that keeps Joinery from separating its replicas."""
    return patched(app, {"metadata": {"annotations": {names.HAND_OVER: "false"}}})


def types(cluster):
    return sorted(cluster.nodes().values())


def launches(cluster):
    return sum(isinstance(one, h.Launched) and one.ours for one in cluster.world.record.history)


def test_charts_migrate_off_fixed_workers_without_a_memory_pressure_eviction():
    with charts(days=1) as shop:
        shop.cluster.run(7 * HOUR)
        assert (shop.workers(), shop.kubelets.evictions, shop.cluster.failures()) == ([], [], [])


def test_the_same_cluster_has_evictions_if_only_requests_count():
    with charts(days=1, by_requests=True) as shop:
        while not shop.kubelets.evictions and shop.cluster.now < 7 * HOUR:
            shop.cluster.run(10 * MINUTE)
        assert shop.kubelets.evictions


def test_pod_that_outgrows_its_node_is_reported_and_gets_a_larger_node():
    use = {"prometheus": 1000}
    with measured(use) as (cluster, kubelets):
        cluster.install(PROMETHEUS)
        cluster.run(20 * MINUTE)
        assert types(cluster) == ["t3.small"]
        use["prometheus"] = 1600
        cluster.run(HOUR)
        assert (types(cluster), len(kubelets.evictions), launches(cluster)) == (["t3.medium"], 1, 2)
        advice = "StatefulSet default/prometheus used 1600Mi and requests none, so set its memory request to 2016Mi"
        assert advice in cluster.chat.lines[0]


def test_node_of_a_cache_that_fills_any_memory_does_not_grow_with_upgrades():
    with measured({}) as (cluster, kubelets):
        kubelets.mib_of = lambda pod: 0.95 * kubelets.room_mib(pod["spec"]["nodeName"])
        cluster.install(App("db", 1, 100, 1500, "StatefulSet", storage="ebs"))
        cluster.run(15 * MINUTE)
        for _ in range(2):
            assert not cluster.upgrade(20 * MINUTE)
            cluster.run(5 * MINUTE)
            assert types(cluster) == ["t3.medium"]


def test_an_upgrade_knows_the_peak_after_a_restart_and_without_the_metrics_api():
    use = {"prometheus": 2500}
    with measured(use) as (cluster, kubelets):
        cluster.install(App("prometheus", 1, 0, 2000, "StatefulSet", storage="ebs"))
        cluster.run(15 * MINUTE)
        use["prometheus"] = 500
        cluster.controllers.stateful["prometheus"][0].memory = "0Mi"
        cluster.cluster.answer("DELETE", "/api/v1/namespaces/default/pods/prometheus-0", b"{}")
        cluster.run(5 * MINUTE)
        kubelets.metrics_status = 503
        cluster.world.processes[-1].kill()
        cluster.run(10 * MINUTE)
        assert len(cluster.world.processes) == 2
        assert not cluster.upgrade(20 * MINUTE)
        assert types(cluster) == ["t3.medium"]


def test_pods_that_scheduler_packs_by_requests_cause_no_launch_loop():
    use = {"web": 1000}
    with measured(use, sizes=("medium", "large")) as (cluster, _):
        cluster.install(App("web", 1, 500, 100))
        cluster.run(15 * MINUTE)
        use["web"] = 200
        cluster.scale("web", 9)
        cluster.run(HOUR)
        bought, since = launches(cluster), cluster.now
        cluster.run(3 * HOUR)
        assert (launches(cluster), cluster.evictions(since), len(cluster.nodes_of("web"))) == (bought, [], 9)


def tainted(cluster):
    nodes = cluster.cluster.items(NODES)
    return {
        name_of(n) for n in nodes if any(t["key"] == names.MEMORY_FULL_TAINT for t in n["spec"].get("taints") or ())
    }


def age(cluster, pod):
    return cluster.now - time_of(pod["status"]["startTime"])


def watch_closely(cluster, kubelets):
    """Let the daemon and the kubelets look as often as real ones."""
    world = cluster.world
    world.cycle_seconds, world.stretch_seconds, world.idle_seconds, world.chore_seconds = 3.0, 10.0, MINUTE, MINUTE
    kubelets.look_seconds = MINUTE


def test_pods_avoid_a_fixed_worker_whose_memory_is_full_despite_low_requests():
    use = {"prometheus": 2900} | {f"chart{n}": 600 for n in range(4)}
    with measured(use) as (cluster, kubelets):
        watch_closely(cluster, kubelets)
        staying = cluster.add_fixed_worker("t3.medium")
        cluster.install(PROMETHEUS)
        cluster.run(10 * MINUTE)
        assert tainted(cluster) == {staying}
        going = cluster.add_fixed_worker("t3.large")
        cluster.install(*(App(f"chart{n}") for n in range(4)))
        cluster.run(10 * MINUTE)
        cluster.cluster.change(f"/{NODES}/{going}", {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
        cluster.run(20 * MINUTE)
        assert not cluster.upgrade(30 * MINUTE)
        assert {node for n in range(4) for node in cluster.nodes_of(f"chart{n}")} <= cluster.nodes().keys()
        assert (kubelets.evictions, cluster.nodes_of("prometheus")) == ([], [staying])


def test_drained_pods_do_not_all_land_on_the_one_small_untainted_node():
    use = {"prometheus": 4200} | {f"chart{n}": 300 for n in range(12)}
    with measured(use) as (cluster, kubelets):
        watch_closely(cluster, kubelets)
        large = cluster.add_fixed_worker("t3.large")
        cluster.install(PROMETHEUS)
        cluster.run(10 * MINUTE)
        going = cluster.add_fixed_worker("t3.large")
        cluster.install(*(App(f"chart{n}") for n in range(12)))
        cluster.run(10 * MINUTE)
        small = cluster.add_fixed_worker("t3.medium")
        cluster.cluster.change(f"/{NODES}/{going}", {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
        cluster.run(20 * MINUTE)
        assert {node for n in range(12) for node in cluster.nodes_of(f"chart{n}")} == {large, small}
        assert (kubelets.evictions, launches(cluster)) == ([], 0)


@pytest.mark.parametrize("is_sudden", [False, True], ids=["evicted", "killed"])
@pytest.mark.parametrize("workers", [0, 1], ids=["own nodes", "fixed worker"])
def test_a_chart_that_is_installed_on_full_nodes_gets_one_new_node(workers, is_sudden):
    with measured({}, sizes=("medium", "large")) as (cluster, kubelets):
        watch_closely(cluster, kubelets)
        use = {"web": lambda _: 2200, "prometheus": lambda pod: 1300 if age(cluster, pod) >= 3 * MINUTE else 300}
        kubelets.mib_of = lambda pod: use[label(pod, "app")](pod)
        kubelets.is_sudden = lambda pod: is_sudden and label(pod, "app") == "prometheus"
        for _ in range(workers):
            cluster.add_fixed_worker("t3.large")
        # A launch that separates the replicas would hide how many nodes the chart has got.
        cluster.install(never_separated(App("web", 3, 500, 2250)) if workers else App("web", 4, 1100, 2400))
        cluster.run(15 * MINUTE)
        before = launches(cluster)
        cluster.install(PROMETHEUS)
        cluster.run(30 * MINUTE)
        victims = [*kubelets.evictions, *kubelets.kills]
        assert len(kubelets.evictions) <= 3
        assert {one.app for one in victims} == {"prometheus"}
        cluster.run(HOUR)
        assert (len(kubelets.evictions + kubelets.kills), launches(cluster)) == (len(victims), before + 1)
        assert cluster.nodes_of("prometheus")


def test_if_the_scheduler_overfills_the_new_node_too_the_next_one_is_larger():
    with measured({}, sizes=("medium", "large")) as (cluster, kubelets):
        watch_closely(cluster, kubelets)
        use = {"web": 2200, "api": 700}
        kubelets.mib_of = lambda pod: use.get(label(pod, "app")) or (1300 if age(cluster, pod) >= 3 * MINUTE else 300)
        cluster.install(App("web", 2, 1100, 2400))
        cluster.run(15 * MINUTE)
        cluster.install(PROMETHEUS)
        cluster.run(20 * MINUTE)
        assert [cluster.nodes()[node] for node in cluster.nodes_of("prometheus")] == ["t3.medium"]
        cluster.install(App("api", 3, 100, 1000))
        cluster.run(20 * MINUTE)
        assert [cluster.nodes()[node] for node in cluster.nodes_of("prometheus")] == ["t3.large"]


def test_node_launched_for_a_large_chart_also_fits_the_next_scale_out():
    with measured({}, sizes=("medium", "large")) as (cluster, kubelets):
        watch_closely(cluster, kubelets)
        use = {"web": 2200, "api": 700}
        kubelets.mib_of = lambda pod: use.get(label(pod, "app")) or (1300 if age(cluster, pod) >= 3 * MINUTE else 300)
        cluster.install(App("web", 3, 1100, 2400))
        cluster.run(15 * MINUTE)
        cluster.install(PROMETHEUS)
        cluster.run(20 * MINUTE)
        before = list(kubelets.evictions)
        cluster.install(never_separated(App("api", 3, 100, 1000)))
        cluster.run(20 * MINUTE)
        assert cluster.nodes_of("api") == 3 * cluster.nodes_of("prometheus")
        assert (kubelets.evictions, launches(cluster)) == (before, 4)


@contextmanager
def outgrowing(**settings):
    """Yield a cluster whose Prometheus has just grown beyond its node, faster than the kubelet looks."""
    use = {"prometheus": 1500, "side": 500}
    with measured(use, **settings) as (cluster, kubelets):
        watch_closely(cluster, kubelets)
        kubelets.is_sudden = lambda pod: label(pod, "app") == "prometheus"
        cluster.install(App("prometheus", 1, 0, 1500, "StatefulSet", storage="ebs"), App("side", 1, 0, 500))
        cluster.run(15 * MINUTE)
        assert types(cluster) == ["t3.medium"]
        use["prometheus"] = 3200
        yield cluster, kubelets


def test_repeatedly_oom_killed_container_runs_on_a_larger_node_within_ten_minutes():
    with outgrowing() as (cluster, kubelets):
        cluster.run(10 * MINUTE)
        (node,), kills = cluster.nodes_of("prometheus"), len(kubelets.kills)
        assert cluster.nodes()[node] == "t3.large"
        cluster.run(2 * HOUR)
        assert [one.app for one in kubelets.kills] == kills * ["prometheus"]
        assert launches(cluster) == 2


def test_a_protected_container_is_not_moved_and_gets_no_node():
    with outgrowing() as (cluster, _):
        (pod,) = cluster.controllers.pods_of("prometheus")
        cluster.cluster.change(path_of(PODS, pod), {"metadata": {"annotations": {names.DO_NOT_DISRUPT: "true"}}})
        cluster.run(30 * MINUTE)
        assert (launches(cluster), cluster.evictions(0)) == (1, [])
        said = [one.message for one in cluster.world.processes[-1].status().trouble]
        assert any("to another node, because an annotation or a PodDisruptionBudget protects it" in one for one in said)


def test_no_container_is_moved_off_a_node_that_must_not_be_disrupted():
    with outgrowing() as (cluster, _):
        (node,) = cluster.nodes()
        cluster.cluster.change(f"/{NODES}/{node}", {"metadata": {"annotations": {names.DO_NOT_DISRUPT: "true"}}})
        cluster.run(15 * MINUTE)
        assert (launches(cluster), cluster.evictions(0)) == (1, [])


def test_limit_that_blocks_a_larger_node_is_reported():
    with outgrowing(maxNodes=1) as (cluster, _):
        cluster.run(30 * MINUTE)
        assert (launches(cluster), cluster.evictions(0)) == (1, [])
        said = [one.message for one in cluster.world.processes[-1].status().trouble]
        assert any("no node can be launched for pod default/prometheus-0: " in one for one in said)


def test_pod_is_rescheduled_to_its_larger_node_even_if_daemon_crashes_after_the_launch():
    with outgrowing() as (cluster, _):
        while launches(cluster) < 2:
            cluster.run(10)
        cluster.world.processes[-1].kill()
        cluster.run(20 * MINUTE)
        (node,) = cluster.nodes_of("prometheus")
        assert (cluster.nodes()[node], launches(cluster)) == ("t3.large", 2)


def test_large_nodes_of_a_leaking_deploy_are_removed_after_the_fix_even_if_daemon_crashes():
    with measured({}, sizes=("medium", "large", "xlarge")) as (cluster, kubelets):
        watch_closely(cluster, kubelets)
        kubelets.is_sudden = lambda pod: "-rev1-" in name_of(pod)
        kubelets.mib_of = lambda pod: 10**6 if kubelets.is_sudden(pod) else 300
        cluster.install(App("web", 2, 100, 400))
        cluster.run(10 * MINUTE)
        cluster.deploy("web")
        cluster.run(20 * MINUTE)
        assert "t3.xlarge" in types(cluster)
        assert "the workload now costs $" in cluster.chat.lines[-1].lower()
        assert "request to" not in cluster.chat.lines[-1]
        cluster.deploy("web")
        cluster.run(10 * MINUTE)
        assert not any("memory ran out" in one.message for one in cluster.world.processes[-1].status().trouble)
        cluster.world.processes[-1].kill()
        cluster.run(2 * HOUR)
        assert set(types(cluster)) == {"t3.medium"}


def test_replicas_beside_a_full_worker_remain_spread_after_deploys_and_scale_down():
    with measured({"prometheus": 4200, "web": 60, "api": 60, "peak": 100}, sizes=("large",)) as (cluster, kubelets):
        watch_closely(cluster, kubelets)
        full = cluster.add_fixed_worker("t3.large")
        cluster.install(PROMETHEUS)
        cluster.run(10 * MINUTE)
        cluster.add_fixed_worker("t3.large")
        cluster.run(MINUTE)
        cluster.install(App("web", 3, 50, 64))
        cluster.run(2 * MINUTE)
        cluster.deploy("web")
        cluster.run(3 * MINUTE)
        assert (len(set(cluster.nodes_of("web"))), tainted(cluster)) == (2, set())

        cluster.install(App("peak", 3, 1200, 128, service=None))
        cluster.run(5 * MINUTE)
        cluster.install(App("api", 2, 50, 64, prefers_apart=True))
        cluster.run(3 * MINUTE)
        assert tainted(cluster) == {full}
        assert set(cluster.nodes_of("api")) & cluster.nodes().keys()
        cluster.scale("peak", 0)
        cluster.run(HOUR)
        assert (cluster.nodes(), len(set(cluster.nodes_of("api"))), kubelets.evictions) == ({}, 2, [])


def keeps_skew(cluster, node, pod):
    """Return whether the pod may run on one of two workers, by its required spread over hosts."""
    for spread in pod["spec"].get("topologySpreadConstraints", ()):
        wanted = spread["labelSelector"]["matchLabels"] | {key: label(pod, key) for key in spread["matchLabelKeys"]}
        alike = (one for one in cluster.cluster.items(PODS) if wanted.items() <= one["metadata"]["labels"].items())
        counts = Counter(one["spec"]["nodeName"] for one in alike if "nodeName" in one["spec"])
        here = counts.pop(name_of(node), 0)
        return here + 1 - min(here, counts.total()) <= spread["maxSkew"]
    return True


def test_memory_full_taint_prevents_evictions_and_status_shows_how_to_spread_replicas():
    def notes():
        return [one.message for one in cluster.world.processes[-1].status().trouble if one.code == "ReplicasGathered"]

    use = {"prometheus": 5200, "api": 2200, "peak": 100, "web": 60}
    with measured(use, sizes=("large",)) as (cluster, kubelets):
        watch_closely(cluster, kubelets)
        full = cluster.add_fixed_worker("t3.large")
        cluster.install(App("prometheus", 1, 1000, 0, "StatefulSet", storage="ebs"))
        cluster.run(10 * MINUTE)
        cluster.install(App("peak", 1, 1500, 2000, service=None))
        cluster.run(5 * MINUTE)
        cluster.install(App("api"), never_separated(App("web", 2, 50, 64)))
        cluster.run(10 * MINUTE)
        assert full not in cluster.nodes_of("api") + cluster.nodes_of("web")
        (note,) = notes()
        *command, patch = shlex.split(note.split("`")[1])
        assert command == ["kubectl", "patch", "deployment", "web", "-n", "default", "-p"]

        template = cluster.apps["web"].template()
        template.extra |= json.loads(patch)["spec"]["template"]["spec"]
        cluster.world.components.suits = lambda node, pod: keeps_skew(cluster, node, pod)
        cluster.websites["web"].deploy(template)
        cluster.run(5 * MINUTE)
        assert (len(set(cluster.nodes_of("web"))), notes(), cluster.chat.lines, kubelets.evictions) == (2, [], [], [])
