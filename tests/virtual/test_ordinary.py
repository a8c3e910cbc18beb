"""On an ordinary day, consolidation causes no outage, and rescheduled pods become ready again."""

import re
from dataclasses import replace

import pytest

from agent.core.consolidation.pods_without_requests import ASSUMED_MEMORY_BYTES
from agent.model import names
from agent.model.quantity import parse_amount
from tests.virtual.models.api_server import CLAIMS, NODES, PODS, path_of, stamp
from tests.virtual.models.controllers import IN_DEFAULT, label, name_of
from tests.virtual.models.failures import INITIALIZED, NO_IMAGE, Kubelets
from tests.virtual.ordinary.clusters import ARGO, CLUSTERS, MONITORING, database, play_hours
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site

KEEP_MESH = ("PodDisruptionBudget default/istiod", "PersistentVolumeClaim default/loki-0")


@pytest.mark.parametrize("name", CLUSTERS)
@pytest.mark.sample(1)
def test_ordinary_day_has_no_outage_or_warning_and_upgrade_completes_or_names_its_blocker(name):
    with CLUSTERS[name]() as cluster:
        began, before = cluster.now, len(cluster.nodes())
        play_hours(cluster)
        assert not cluster.outages(began)
        assert not cluster.chat.lines
        assert len(cluster.nodes()) <= before + 1, "the nodes of the peak are given back"

        began = cluster.now
        left = cluster.upgrade(HOUR)
        assert bool(left) == (name == "mesh")
        for node in left:
            assert any(obstacle in cluster.what_keeps(node) for obstacle in KEEP_MESH), cluster.what_keeps(node)
        outages = cluster.outages(began)
        assert all(cluster.apps[app].replicas == 1 for app in outages), "only single replicas are down"
        assert max(outages.values(), default=1) == 1
        assert not cluster.failures()


def six_single_replicas(cluster):
    """Deploy five of them, one an hour. Each surge pod needs a new node."""
    sizes = {"api": (500, 512), "web": (200, 256), "model": (500, 1024), "mail": (250, 256), "search": (250, 256)}
    apps = [App(name, 1, *size) for name, size in sizes.items()]
    cluster.install(App("pod-network", 1, 250, 50, "DaemonSet", service=None), *apps, App("timer", 1, 50, 64))
    cluster.run(15 * MINUTE)
    began = cluster.now
    for app in apps:
        cluster.deploy(app.name)
        cluster.run(HOUR)
    return began


def test_single_replicas_are_not_consolidated_after_deploys_and_plan_shows_the_cost():
    with site("t3", sizes=["medium"]) as cluster:
        assert not cluster.outages(six_single_replicas(cluster))
        for node in cluster.nodes():
            assert re.search(
                r"is the only ready pod.*the node \(\$0.04\d+/h\).*handOver.*allow-downtime", cluster.what_keeps(node)
            )


def test_consolidation_evicts_single_replicas_if_downtime_is_allowed_or_with_hand_over():
    with site("t3", sizes=["medium"]) as cluster:
        cluster.annotate_pool({names.ALLOW_DOWNTIME: "true"})
        assert cluster.outages(six_single_replicas(cluster))
        assert len(cluster.nodes()) == 1
    with site("t3", sizes=["medium"], handOver=True) as cluster:
        assert not cluster.outages(six_single_replicas(cluster))
        assert len(cluster.nodes()) == 1


@pytest.mark.parametrize(("allows_downtime", "nodes"), [("false", 2), ("true", 1)])
def test_consolidation_leaves_two_replicas_on_two_nodes_unless_downtime_is_allowed(allows_downtime, nodes):
    with site("m5", sizes=["large"]) as cluster:
        cluster.annotate_pool({names.ALLOW_DOWNTIME: allows_downtime})
        cluster.install(App("api", 1, 400, 256), App("other", 1, 1500, 256, service=None))
        cluster.run(5 * MINUTE)
        cluster.scale("api", 2)
        cluster.run(5 * MINUTE)
        began = cluster.now
        cluster.scale("other", 0)
        cluster.run(HOUR)
        assert cluster.fewest_nodes("api", began) == len(cluster.nodes()) == nodes
        assert nodes == 1 or any("stay on two nodes" in cluster.what_keeps(node) for node in cluster.nodes())


def test_a_replica_that_is_kept_apart_still_gets_a_smaller_node():
    with site("m5") as cluster:
        cluster.install(App("api", 1, 400, 256), App("other", 1, 1400, 256, service=None))
        cluster.run(5 * MINUTE)
        cluster.install(App("peak", 1, 6000, 1024, service=None))
        cluster.run(5 * MINUTE)
        cluster.scale("api", 2)
        cluster.run(5 * MINUTE)
        began = cluster.now
        cluster.scale("peak", 0)
        cluster.run(HOUR)
        assert list(cluster.nodes().values()) == ["m5.large"] * 2
        assert len(set(cluster.nodes_of("api"))) == 2
        assert not cluster.outages(began)


def test_consolidation_does_not_overpack_pods_without_memory_requests():
    with site("t3") as cluster:
        cluster.install(App("peak", 1, 1000, 6000, service=None))
        cluster.run(5 * MINUTE)
        apps = [*MONITORING[1:], *ARGO[1:], *(App(f"operator-{number}") for number in range(8))]
        cluster.install(*(replace(app, service=None) for app in apps))
        cluster.run(5 * MINUTE)
        cluster.scale("peak", 0)
        cluster.run(HOUR)
        assert list(cluster.nodes().values()) == ["t3.medium"], "twelve pods count as 2,400 MiB"


def test_frequent_cronjob_does_not_block_consolidation_of_an_oversized_node():
    with site("m5") as cluster:
        cluster.install(App("peak", 1, 3000, 8192, service=None))
        cluster.run(5 * MINUTE)
        cluster.install(App("worker", 1, 100, 256, service=None), App("cron", 1, 100, 128, "CronJob", service=None))
        cluster.run(5 * MINUTE)
        cluster.scale("peak", 0)
        cluster.run(HOUR)
        assert list(cluster.nodes().values()) == ["m5.large"]


def fill_nodes(cluster, count=3):
    """Give each of so many nodes a single replica that fills most of it."""
    for number in range(count):
        cluster.install(App(f"app-{number}", 1, 1200, 1024))
        cluster.run(3 * MINUTE)


@pytest.mark.parametrize("replicas", [1, 2, 4])
def test_a_stuck_rollout_halts_no_upgrade(replicas):
    with site("m5", sizes=["large"]) as cluster:
        fill_nodes(cluster)
        cluster.install(App("staging", replicas, 100, 128))
        cluster.run(MINUTE)
        cluster.deploy("staging", is_broken=True)
        cluster.run(25 * MINUTE)
        began = cluster.now
        assert not cluster.upgrade(HOUR)
        assert replicas == 1 or cluster.fewest_nodes("staging", began)
        assert not cluster.chat.lines


def test_bad_deploy_just_after_rescheduling_is_not_blamed_on_the_rescheduling():
    with site("m5", sizes=["large"]) as cluster:
        fill_nodes(cluster, 2)
        assert not cluster.upgrade(HOUR)
        cluster.deploy("app-1", is_broken=True)
        cluster.run(HOUR)
        assert not cluster.upgrade(HOUR)
        assert not cluster.chat.lines


def test_only_one_replica_is_evicted_if_a_quota_rejects_replacement_pods():
    with site("m5", sizes=["large"]) as cluster:
        cluster.install(App("web", 4, 100, 128))
        cluster.run(5 * MINUTE)
        cluster.websites["web"].quota = 0
        assert cluster.upgrade(HOUR)
        cluster.world.processes[-1].kill()
        cluster.run(HOUR)
        assert len(cluster.nodes_of("web")) == 3
        [message] = cluster.chat.lines
        assert "its controller has yet to create 1 missing pod" in message


def fail_after_init_containers(cluster):
    """Let a pod's init container run even where its image is missing, so that only a person may send it back."""

    def status(pod):
        return None if cluster.world.components.has_image(pod, pod["spec"]["nodeName"]) else NO_IMAGE | INITIALIZED

    Kubelets(cluster.world).fails = status


def move_database_whose_image_is_gone(cluster):
    """Return the only node that has the image, and the message that the move gives."""
    fail_after_init_containers(cluster)
    cluster.install(database("postgres"))
    cluster.run(5 * MINUTE)
    [old] = cluster.nodes()
    cluster.world.components.has_image = lambda _, node: node == old
    assert cluster.upgrade(30 * MINUTE) == {old}
    [message] = cluster.chat.lines
    return old, message


def test_single_replica_can_be_rolled_back_to_its_old_node():
    with site("m5") as cluster:
        old, message = move_database_whose_image_is_gone(cluster)
        assert "ImagePullBackOff: Back-off pulling image" in message
        steps = (
            r"kubectl annotate nodeclaim (\S+) (\S+)=true",
            r"kubectl cordon ([\w-]+)",
            r"delete pod -n default ([\w-]+)",
        )
        claim, annotation, new, pod = re.search(".*".join(steps), message, re.DOTALL).groups()
        cluster.cluster.change(f"/{CLAIMS}/{claim}", {"metadata": {"annotations": {annotation: "true"}}})
        cluster.cluster.change(f"/{NODES}/{new}", {"spec": {"unschedulable": True}})
        cluster.cluster.answer("DELETE", f"{IN_DEFAULT}/pods/{pod}", b"{}")
        cluster.run(5 * MINUTE)
        assert cluster.nodes_of("postgres") == [old]

        cluster.run(2 * HOUR)
        assert list(cluster.nodes()) == cluster.nodes_of("postgres") == [old]
        assert names.EXCLUDE_FROM_LOAD_BALANCERS not in cluster.cluster.get(f"/{NODES}/{old}")["metadata"]["labels"]
        assert claim not in map(name_of, cluster.world.claims())
        assert cluster.chat.lines[-1].startswith("Resolved after")
        assert not cluster.failures()


def test_old_node_is_retained_for_rollback_until_the_pools_grace_period_ends():
    with site("m5") as cluster:
        cluster.world.template(terminationGracePeriod="2h")
        old, message = move_database_whose_image_is_gone(cluster)
        assert f"{names.UNDO_DELETION}=true" in message
        cluster.run(2 * HOUR)
        assert old not in cluster.nodes()


def test_old_node_is_removed_when_its_failing_workload_is_scaled_to_zero():
    with site("m5") as cluster:
        fail_after_init_containers(cluster)
        cluster.install(App("legacy", 1, 100, 128))
        cluster.run(5 * MINUTE)
        [old] = cluster.nodes()
        cluster.world.components.has_image = lambda _, node: node == old
        assert cluster.upgrade(30 * MINUTE) == {old}
        cluster.scale("legacy", 0)
        cluster.run(10 * MINUTE)
        assert old not in cluster.nodes()


def test_old_node_is_retained_when_a_user_restarts_the_failing_pod():
    with site("m5") as cluster:
        old, _ = move_database_whose_image_is_gone(cluster)
        [pod] = cluster.controllers.pods_of("postgres")
        cluster.cluster.answer("DELETE", path_of(PODS, pod), b"{}")
        cluster.run(HOUR)
        assert old in cluster.nodes()
        assert not cluster.chat.lines[-1].startswith("Resolved after")


def test_database_is_not_evicted_while_another_pod_of_its_node_fails_on_the_new_node():
    with site("m5") as cluster:
        fail_after_init_containers(cluster)
        cluster.install(database("postgres"), App("legacy", 1, 100, 128), App("api", 1, 100, 128))
        cluster.run(5 * MINUTE)
        [old] = cluster.nodes()
        cluster.world.components.has_image = lambda pod, node: node == old or label(pod, "app") == "api"
        cluster.upgrade(30 * MINUTE)
        assert cluster.nodes_of("postgres") == [old]

        [broken] = cluster.nodes_of("api")
        cluster.world.components.has_image = lambda pod, node: node != broken or label(pod, "app") == "api"
        assert cluster.upgrade(HOUR) == set()
        assert cluster.nodes_of("legacy") == cluster.nodes_of("postgres") == list(cluster.nodes())


def test_an_upgrade_keeps_replicas_apart():
    with site("m5", sizes=["large"]) as cluster:
        cluster.add_fixed_worker("m5.large")
        cluster.install(App("peak", 2, 1100, 256, service=None))
        cluster.run(5 * MINUTE)
        cluster.install(App("web", 2, 200, 256))
        cluster.run(5 * MINUTE)
        cluster.scale("peak", 0)
        cluster.run(HOUR)
        assert cluster.upgrade(HOUR) == set()
        cluster.run(HOUR)
        assert len(set(cluster.nodes_of("web"))) == 2


def test_an_upgrade_leaves_memory_for_pods_without_requests():
    with site("t3") as cluster:
        cluster.install(*(App(f"chart-{number}") for number in range(14)))
        cluster.run(10 * MINUTE)
        assert cluster.upgrade(HOUR) == set()
        memory = (
            cluster.cluster.get(f"/{NODES}/{name}")["status"]["allocatable"]["memory"] for name in cluster.nodes()
        )
        assert sum(map(parse_amount, memory)) >= 14 * ASSUMED_MEMORY_BYTES


def test_consolidation_is_canceled_if_an_autoscaler_removes_the_other_replica():
    with site("m5") as cluster:
        cluster.install(App("peak", 1, 6000, 1024, service=None))
        cluster.run(5 * MINUTE)
        cluster.install(App("api", 2, 300, 512, start_seconds=45))
        cluster.run(5 * MINUTE)
        [old] = cluster.nodes()
        cluster.scale("peak", 0)
        cluster.world.until(lambda: len(set(cluster.nodes_of("api"))) == 2, HOUR, 5)
        cluster.scale("api", 1)
        cluster.run(HOUR)
        assert list(cluster.nodes()) == cluster.nodes_of("api") == [old]
        assert not cluster.cluster.get(f"/{NODES}/{old}")["spec"].get("unschedulable")
        assert cluster.chat.lines == []
        assert cluster.upgrade(HOUR) == set()


def test_data_on_a_spot_node_is_reported_before_it_is_lost():
    with site("m5", "spot") as cluster:
        cluster.install(App("web", 2, 100, 128))
        cluster.run(15 * MINUTE)
        assert cluster.chat.lines == []
        cluster.install(App("loki", 1, 100, 128, "StatefulSet", storage="local-path"))
        cluster.run(15 * MINUTE)
        [message] = cluster.chat.lines
        assert message.startswith("data is on a spot instance of NodePool")
        assert "PersistentVolumeClaim default/loki-0" in message


def test_old_node_is_removed_once_the_replacement_pod_is_fixed():
    with site("m5") as cluster:
        old, _ = move_database_whose_image_is_gone(cluster)
        cluster.world.components.has_image = lambda _pod, _node: True
        [pod] = cluster.controllers.pods_of("postgres")
        cluster.cluster.answer("DELETE", path_of(PODS, pod), b"{}")
        cluster.run(5 * MINUTE)
        assert old not in cluster.nodes()


@pytest.mark.parametrize("has_room", [True, False])
def test_spot_notice_causes_downtime_only_if_no_replacement_pod_can_be_ready_in_time(has_room):
    with site("m5", "spot", interruptionQueue="notices", handOver=True) as cluster:
        cluster.install(App("web", 3, 100, 128), App("admin", 1, 100, 128))
        cluster.run(5 * MINUTE)
        [old] = cluster.nodes()
        if has_room:
            cluster.add_fixed_worker("m5.large")
        began = cluster.now
        cluster.world.cloud.take_back(cluster.world.cloud.instances[old])
        cluster.run(80)
        assert not cluster.outages(began)
        cluster.run(60)
        assert bool(cluster.outages(began)) != has_room
        assert len(cluster.nodes_of("web") + cluster.nodes_of("admin")) == 4


@pytest.mark.parametrize("is_stopped", [False, True])
def test_dead_node_retained_for_data_blocks_only_the_pods_that_use_that_data(is_stopped):
    with site("m5", sizes=["large"]) as cluster:
        loki = App("loki", kind="StatefulSet", storage="local-path")
        cluster.install(App("web", 1, 100, 128), App("cache", kind="StatefulSet"), loki)
        cluster.run(5 * MINUTE)
        [old], world = cluster.nodes(), cluster.world
        world.components.silent.add(old)
        world.components.make_unready(old)
        since = {"type": "Ready", "status": "Unknown", "lastTransitionTime": stamp(world.cluster.now())}
        world.cluster.change(f"/{NODES}/{old}", {"status": {"conditions": [since]}})
        if is_stopped:
            world.cloud.stop(world.cloud.instances[old])
        else:
            world.cloud.instances[old].impaired_at = cluster.now
        cluster.run(6 * MINUTE)
        assert cluster.nodes_of("web")
        assert bool(cluster.nodes_of("cache")) == is_stopped, "a second copy may start only if the first cannot run"
        [pod] = cluster.controllers.pods_of("loki")
        assert (pod["spec"]["nodeName"], "deletionTimestamp" in pod["metadata"]) == (old, False)
        assert old in cluster.nodes()
