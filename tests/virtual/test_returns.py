"""A single replica is rolled back to its old node if its replacement pod cannot start, but not if it is slow."""

import re
from contextlib import contextmanager
from itertools import count
from unittest.mock import patch

import pytest

from agent.core.draining.workloads import replica_roles
from agent.model import names
from agent.report.status_problems import problems_needing_attention
from tests.virtual.models import failures
from tests.virtual.models.api_server import CLAIMS, NODES
from tests.virtual.models.components import Joining
from tests.virtual.models.controllers import label, name_of
from tests.virtual.models.websites import APPS
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site

DATABASE = App("db", 1, 250, 512, "StatefulSet", storage="ebs")


@contextmanager
def moving(why, status=failures.NO_IMAGE, *, others=0, **template):
    """Yield a cluster whose database has just lost its pod. On other nodes than ``old``, pods get this status."""
    with site(handOver=True) as cluster:
        cluster.kubelets = failures.Kubelets(cluster.world)
        cluster.world.template(**template)
        if why == "replace":
            cluster.add_fixed_worker("m5.large")
        cluster.install(DATABASE)
        cluster.run(10 * MINUTE)
        [cluster.old] = cluster.nodes_of("db")
        for _ in range(others):
            cluster.add_fixed_worker("m5.2xlarge")  # kube-scheduler prefers these to the old node
        cluster.kubelets.fails = lambda pod: None if pod["spec"]["nodeName"] == cluster.old else status
        if why == "replace":
            begin_replace(cluster)
        elif why == "drift":
            cluster.upgrade(0)
        cluster.world.until(lambda: not cluster.nodes_of("db"), HOUR, 5)
        yield cluster
        assert not cluster.failures()


def begin_replace(cluster):
    marks = {"spec": {"unschedulable": True}, "metadata": {"labels": {names.REPLACE_LABEL: ""}}}
    cluster.cluster.change(f"/{NODES}/{cluster.old}", marks)


def troubles(cluster):
    return problems_needing_attention(cluster.world.processes[-1].status())


def cordoned(cluster):
    return [name_of(node) for node in cluster.cluster.items(NODES) if node["spec"].get("unschedulable")]


def try_again(cluster):
    """Do what the warning says."""
    [trouble] = troubles(cluster)
    if found := re.search(r"kubectl annotate nodeclaim (\S+) (\S+)- --field-manager=joinery`", trouble.message):
        cluster.cluster.change(f"/{CLAIMS}/{found[1]}", {"metadata": {"annotations": {found[2]: None}}})
    else:
        assert f"`joinery replace {cluster.old}`" in trouble.message
        begin_replace(cluster)


@pytest.mark.parametrize(
    ("why", "template"),
    [("replace", {}), ("drift", {}), ("drift", {"terminationGracePeriod": "20m"}), ("expiry", {"expireAfter": "50m"})],
)
def test_database_with_missing_image_is_rolled_back_within_minutes_with_one_warning(why, template):
    with moving(why, **template) as cluster:
        cluster.world.until(lambda: cluster.nodes_of("db"), 4 * MINUTE, 5)
        launched = len(cluster.world.cloud.instances)
        cluster.run(40 * MINUTE)

        assert cluster.nodes_of("db") == [cluster.old]
        assert set(cluster.nodes()) <= {cluster.old}
        assert len(cluster.world.cloud.instances) == launched
        assert not cordoned(cluster)
        [message] = cluster.chat.lines
        assert f"node {cluster.old} is not removed" in message
        assert "bitnami/postgresql:16" in message


@pytest.mark.parametrize("why", ["replace", "drift"])
def test_printed_command_retries_and_rescheduling_completes_once_the_registry_is_back(why):
    with moving(why) as cluster:
        cluster.run(30 * MINUTE)
        try_again(cluster)
        cluster.run(15 * MINUTE)
        assert (cluster.outages(MINUTE * 5)["db"], cluster.nodes_of("db")) == (2, [cluster.old])

        cluster.kubelets.fails = lambda _: None
        try_again(cluster)
        cluster.run(20 * MINUTE)
        assert cluster.nodes_of("db") not in ([], [cluster.old])
        assert not troubles(cluster)


def test_rollback_node_survives_a_brief_scale_to_zero_and_is_removed_after_a_long_one():
    with moving("drift") as cluster:
        cluster.run(40 * MINUTE)
        wanted = cluster.controllers.stateful["db"][0]

        def scale(replicas, seconds):
            wanted.replicas = replicas
            cluster.cluster.change(f"{APPS}/statefulsets/db", {"spec": {"replicas": replicas}})
            cluster.world.components.soon()
            cluster.run(seconds)

        scale(0, 10 * MINUTE)
        assert not cluster.controllers.pods_of("db")
        scale(1, 10 * MINUTE)
        assert cluster.nodes_of("db") == [cluster.old]
        assert [trouble.code for trouble in troubles(cluster)] == ["MoveUndone"]

        scale(0, 30 * MINUTE)
        assert (cluster.nodes(), troubles(cluster)) == ({}, ())


@pytest.mark.parametrize("template", [{}, {"terminationGracePeriod": "20m"}])
def test_rolled_back_pod_still_serves_when_its_old_node_has_expired_again(template):
    with moving("expiry", expireAfter="30m", **template) as cluster:
        cluster.run(100 * MINUTE)
        cluster.world.until(lambda: cluster.nodes_of("db") == [cluster.old], 4 * MINUTE, 5)


def test_rollback_bypasses_other_fixed_workers_and_uncordons_them_afterwards():
    with moving("replace", others=3) as cluster:
        cluster.world.until(lambda: cluster.nodes_of("db"), 6 * MINUTE, 5)
        cluster.run(MINUTE)
        assert (cluster.nodes_of("db"), cordoned(cluster), cluster.nodes()) == ([cluster.old], [], {})


@contextmanager
def moving_two(boot_gap_seconds):
    """Yield a cluster in which the nodes of two single replicas have just drifted, and each replica's node by name.

    A replica starts only on its own node, which kube-scheduler likes least. The second new node boots so much later.
    """
    with site(handOver=True, sizes=["large"]) as cluster:
        kubelets, home = failures.Kubelets(cluster.world), {}
        cluster.world.pool(disruption={"consolidateAfter": "10m", "budgets": [{"nodes": "2"}]})
        for name in ("db", "queue"):
            cluster.install(App(name, 1, 1200, 512, "StatefulSet", storage="ebs"))
            cluster.run(4 * MINUTE)
            [home[name]] = cluster.nodes_of(name)
        kubelets.fails = lambda pod: None if pod["spec"]["nodeName"] == home[label(pod, "app")] else failures.NO_IMAGE
        cluster.world.components.prefers = lambda node, pod: -9.0 * (name_of(node) == home[label(pod, "app")])
        boot_seconds = count(70.0, boot_gap_seconds)
        cluster.world.components.joining = lambda _: Joining(next(boot_seconds), ready_seconds=15.0, spread_seconds=0.0)
        cluster.upgrade(0)
        yield cluster, home


def test_pods_of_two_nodes_are_rolled_back_although_scheduler_prefers_the_other_node():
    with moving_two(boot_gap_seconds=0) as (cluster, home):
        cluster.run(3 * MINUTE)
        assert [cluster.nodes_of(name) for name in home] == [[], []]
        cluster.run(5 * MINUTE)
        assert [cluster.nodes_of(name) for name in home] == [[node] for node in home.values()]
        assert not cordoned(cluster)


def test_a_second_database_is_not_evicted_while_the_first_goes_back_and_then_gets_back_too():
    with moving_two(boot_gap_seconds=9) as (cluster, home):
        for name, other in (("db", "queue"), ("queue", "db")):
            cluster.world.until(lambda name=name: not cluster.nodes_of(name), 3 * MINUTE, 5)
            down_at = cluster.now
            cluster.world.until(lambda name=name: cluster.nodes_of(name) == [home[name]], 5 * MINUTE, 1)
            assert cluster.fewest_nodes(other, down_at) == 1
        cluster.run(MINUTE)
        assert not cordoned(cluster)


def test_a_replica_gets_back_although_another_nodes_replica_has_failed_on_its_old_node():
    with moving_two(boot_gap_seconds=9) as (cluster, home):
        cluster.world.until(lambda: home["db"] in cordoned(cluster), 3 * MINUTE, 1)
        cluster.world.until(lambda: home["db"] not in cordoned(cluster), 4 * MINUTE, 1)
        # Drains evict other pods than databases during a rollback. This one takes the capacity of the first replica.
        cluster.world.components.prefers = lambda node, _pod: 9.0 * (name_of(node) == home["db"])
        with patch.object(replica_roles, "may_be_single_database", return_value=False):
            cluster.world.until(lambda: not cluster.nodes_of("queue"), MINUTE, 1)
        cluster.run(7 * MINUTE)
        assert [cluster.nodes_of(name) for name in home] == [[node] for node in home.values()]
        cluster.run(15 * MINUTE)  # until the empty new nodes are removed
        assert not cordoned(cluster)


def test_one_minute_registry_outage_causes_no_rollback():
    with moving("drift") as cluster:
        cluster.run(90)
        cluster.kubelets.fails = lambda _: None
        [pod] = cluster.controllers.pods_of("db")
        cluster.world.components.start(pod, pod["spec"]["nodeName"])
        cluster.run(10 * MINUTE)
        assert cluster.nodes_of("db") == list(cluster.nodes()) != [cluster.old]
        assert not cluster.chat.lines


@pytest.mark.parametrize(
    "status",
    [failures.waits("ContainerCreating"), failures.CRASHES, failures.NO_IMAGE | failures.INITIALIZED],
    ids=["slow", "crashing", "initialized"],
)
def test_pod_that_is_only_slow_or_has_already_run_is_not_rolled_back(status):
    with moving("drift", status) as cluster:
        cluster.run(20 * MINUTE)
        assert len(cluster.evictions(0)) == 1
        [trouble] = troubles(cluster)
        assert trouble.code == "MoveHalted"
        assert f"{names.UNDO_DELETION}=true" in trouble.message


def test_rollback_is_abandoned_and_nodes_are_uncordoned_if_scheduler_rejects_old_node():
    with moving("replace", others=1) as cluster:
        cluster.world.components.suits = lambda node, _pod: name_of(node) != cluster.old
        cluster.run(25 * MINUTE)
        evicted = len(cluster.evictions(0))
        cluster.run(HOUR)
        assert (len(cluster.evictions(0)), cordoned(cluster)) == (evicted, [])
        assert "MoveHalted" in {trouble.code for trouble in troubles(cluster)}


def test_pod_that_also_fails_on_its_old_node_is_not_evicted_again():
    with moving("drift") as cluster:
        cluster.kubelets.fails = lambda _: failures.NO_IMAGE
        cluster.run(30 * MINUTE)
        [pod] = cluster.controllers.pods_of("db")
        assert pod["spec"]["nodeName"] == cluster.old
        assert (len(cluster.evictions(0)), cordoned(cluster)) == (2, [])
