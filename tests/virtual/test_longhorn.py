"""With any drain policy of Longhorn, nodes are updated and consolidated, and no last replica is lost."""

import re

import pytest

from agent.model import names
from tests.virtual.cordons_helpers import told
from tests.virtual.longhorn_helpers import cluster, refuse_replicas
from tests.virtual.models import kubectl
from tests.virtual.models.api_server import CLAIMS, NODES, path_of
from tests.virtual.models.controllers import VOLUMES
from tests.virtual.models.longhorn import ALWAYS, DEFAULT, IF_STOPPED
from tests.virtual.ordinary.site import HOUR, MINUTE, App, site

THREE_NODES = App("web", 3, 1200, 512)


def test_disk_of_last_replica_survives_a_spot_interruption_and_is_reported():
    with cluster(1, capacity_type="spot") as (s, longhorn):
        assert "only copy of Longhorn's volume db" in told(s)["DataOnSpot"]
        [instance] = (s.world.cloud.instances[node] for node in longhorn.healthy("db"))
        s.world.cloud.take_back(instance)
        s.run(20 * MINUTE)
        assert list(s.world.cloud.left_disks) == [instance.volume("/dev/sda1")]
        assert {"DataLost", "DiskLeft"} <= told(s).keys()


def test_a_spot_notice_leaves_no_disk_and_no_message_if_other_nodes_have_replicas():
    with cluster(3, THREE_NODES, capacity_type="spot") as (s, longhorn):
        s.world.cloud.take_back(s.world.cloud.instances[s.nodes_of("db")[0]])
        s.run(20 * MINUTE)
        assert (s.world.cloud.left_disks, s.chat.lines, len(longhorn.healthy("db"))) == ({}, [], 3)


def test_disk_of_a_disposable_volume_is_not_retained():
    with cluster(1, capacity_type="spot") as (s, _):
        kubectl.run(s.cluster, f"kubectl annotate pvc -n default db {names.DISPOSABLE}=true")
        s.run(MINUTE)
        s.world.cloud.take_back(s.world.cloud.instances[s.nodes_of("db")[0]])
        s.run(15 * MINUTE)
        assert (s.world.cloud.left_disks, told(s)) == ({}, {})


@pytest.mark.parametrize(
    ("apps", "policy"),
    [((), DEFAULT), ((THREE_NODES,), DEFAULT), ((THREE_NODES,), ALWAYS)],
    ids=["one node", "three nodes", "always allowed"],
)
def test_upgrade_replaces_all_nodes_without_data_loss_or_messages(apps, policy):
    with cluster(3, *apps, policy=policy) as (s, longhorn):
        assert not s.upgrade(HOUR)
        assert (longhorn.lost(), s.world.cloud.left_disks, s.chat.lines) == ([], {}, [])


@pytest.mark.parametrize(
    "template",
    [{}, {"terminationGracePeriod": "10m"}, {"terminationGracePeriod": "10m", "policy": ALWAYS}],
    ids=["plain", "with a grace period", "always allowed"],
)
def test_sole_replica_blocks_only_its_own_node_until_volume_has_a_second_replica(template):
    with cluster(1, **template) as (s, longhorn):
        [node] = longhorn.healthy("db")
        s.upgrade(0)
        s.run(5 * MINUTE)
        assert s.upgrade(HOUR) == {node}
        [message] = told(s).values()
        assert "volume db (PersistentVolumeClaim default/db)" in message
        assert "give that volume another replica" in message
        assert "PodDisruptionBudget" not in message
        assert not kubectl.commands_in(message)

        longhorn.volumes["db"].wanted = 2
        s.world.components.soon()
        s.run(10 * MINUTE)
        assert (node in s.nodes(), longhorn.lost(), s.world.cloud.left_disks, told(s)) == (False, [], {}, {})


def test_printed_commands_remove_a_deleted_node_with_a_sole_replica():
    with cluster(1) as (s, longhorn):
        [node] = longhorn.healthy("db")
        s.cluster.answer("DELETE", f"/{NODES}/{node}", b"{}")
        s.run(15 * MINUTE)
        [mark] = kubectl.commands_in(told(s)["FailedDraining"])
        kubectl.run(s.cluster, mark)
        s.run(MINUTE)
        [pod] = re.findall(r"`kubectl delete pod -n default ([\w-]+)", told(s)["FailedDraining"])
        s.cluster.answer("DELETE", f"/api/v1/namespaces/default/pods/{pod}", b"{}")
        s.run(5 * MINUTE)
        assert (node in s.nodes(), s.world.cloud.left_disks) == (False, {})


@pytest.mark.parametrize("has_database", [True, False], ids=["attached", "not attached"])
def test_the_large_node_of_a_peak_is_consolidated(has_database):
    with cluster(3, App("peak", 1, 12000, 1024, service=None), App("web", 2, 200, 256), sizes=()) as (s, longhorn):
        s.annotate_pool({names.ALLOW_DOWNTIME: "true"})
        if not has_database:
            s.add_fixed_worker("m5.large")
            s.run(5 * MINUTE)
            s.remove(s.apps["db"])
        s.scale("peak", 0)
        s.run(HOUR)
        assert set(s.nodes().values()) <= {"m5.large"}
        assert (longhorn.lost(), s.world.cloud.left_disks, s.chat.lines) == ([], {}, [])


@pytest.mark.parametrize("has_database", [True, False], ids=["attached", "not attached"])
def test_no_pod_is_evicted_for_a_consolidation_that_a_sole_replica_would_block(has_database):
    with cluster(1, App("peak", 1, 12000, 1024, service=None), App("web", 2, 200, 256), sizes=()) as (s, _):
        s.annotate_pool({names.ALLOW_DOWNTIME: "true"})
        if not has_database:
            s.remove(s.apps["db"])
        s.scale("peak", 0)
        nodes, since = s.nodes(), s.now
        s.run(HOUR)
        assert (s.nodes(), s.evictions(since)) == (nodes, [])


def test_abandoned_consolidation_does_not_delay_an_upgrade():
    with cluster(1, App("peak", 1, 12000, 1024, service=None), App("web", 2, 200, 256), sizes=()) as (s, longhorn):
        s.remove(s.apps["db"])
        s.scale("peak", 0)
        s.run(HOUR)
        assert s.controllers.cordoned == set(s.nodes())
        del longhorn.volumes["db"]
        s.cluster.remove(f"/{VOLUMES}/db")
        assert not s.upgrade(15 * MINUTE)


@pytest.mark.parametrize(("attached", "policy"), [(1, DEFAULT), (3, DEFAULT), (1, ALWAYS)])
def test_nodes_that_expire_together_do_not_wait_for_each_other(attached, policy):
    with cluster(3, THREE_NODES, expireAfter="2h", policy=policy) as (s, longhorn):
        for number in range(1, attached):
            s.install(App(f"db{number}", 1, 500, 256, "StatefulSet"))
            s.controllers.stateful[f"db{number}"][0].extra = longhorn.volume(f"db{number}")
        s.run(MINUTE)
        old = set(s.nodes())
        s.run(3 * HOUR)
        assert (old & set(s.nodes()), longhorn.lost(), s.chat.lines) == (set(), [], [])


@pytest.mark.parametrize("policy", [IF_STOPPED, ALWAYS])
def test_one_empty_node_is_retained_for_a_detached_volume(policy):
    with cluster(3, THREE_NODES, policy=policy) as (s, longhorn):
        s.remove(s.apps["db"], THREE_NODES)
        s.run(HOUR)
        assert (longhorn.lost(), len(s.nodes()), s.world.cloud.left_disks) == ([], 1, {})
        assert s.controllers.pods_of("instance-manager")


def test_deleted_node_without_longhorn_pdb_is_removed_once_its_data_is_marked_disposable():
    with cluster(1, policy=ALWAYS) as (s, longhorn):
        [node] = longhorn.healthy("db")
        s.cluster.answer("DELETE", f"/{NODES}/{node}", b"{}")
        s.run(15 * MINUTE)
        assert not longhorn.lost()
        [mark] = kubectl.commands_in(told(s)["FailedDraining"])
        kubectl.run(s.cluster, mark)
        s.run(5 * MINUTE)
        assert node not in s.nodes()


def test_node_released_by_longhorn_is_retained_if_other_replica_fails_during_its_drain():
    with cluster(2, App("web", 2, 1200, 512)) as (s, longhorn):
        s.work.submit("Job", 15 * MINUTE, "100m", "64Mi", retries=0, metadata={"labels": {"app": "job"}})
        s.run(MINUTE)
        [first] = (pod["spec"]["nodeName"] for pod in s.controllers.pods_of("job"))
        s.remove(s.apps["db"])
        [claim] = (one for one in s.world.claims() if one["status"]["nodeName"] == first)
        s.cluster.answer("DELETE", path_of(CLAIMS, claim), b"{}")
        s.run(8 * MINUTE)
        [other] = longhorn.healthy("db") - {first}
        del longhorn.volumes["db"].healthy_at[other]
        s.world.components.soon()
        s.run(30 * MINUTE)
        assert (longhorn.lost(), first in s.nodes()) == ([], True)
        assert "volume db" in told(s)["FailedDraining"]


@pytest.mark.parametrize(("refusal", "is_empty"), [(403, False), (404, True)])
def test_nodes_are_not_cordoned_or_removed_until_replicas_can_be_read(refusal, is_empty):
    with cluster(3, THREE_NODES, policy=ALWAYS, refusal=refusal) as (s, longhorn):
        old = set(s.nodes())
        if is_empty:
            s.remove(THREE_NODES)
        else:
            s.upgrade(0)
        s.run(20 * MINUTE)
        assert (set(s.nodes()), s.controllers.cordoned) == (old, set())
        assert "`joinery install`" in told(s)["ReplicasUnreadable"]

        s.refusal = None
        s.run(HOUR)
        assert (len(old & set(s.nodes())), longhorn.lost(), told(s)) == (is_empty, [], {})


def test_daemon_restarts_do_not_block_an_upgrade():
    with cluster(3, THREE_NODES, policy=ALWAYS) as (s, longhorn):
        old = s.upgrade(0)
        for _ in range(5):
            s.run(7 * MINUTE)
            s.world.processes[-1].kill()
        s.run(MINUTE)
        assert (old & set(s.nodes()), longhorn.lost(), s.chat.lines) == (set(), [], [])


def test_a_cluster_without_longhorn_is_never_asked_for_its_objects():
    with site() as s:
        refuse_replicas(s, 403)
        s.install(App("web", 1, 100, 256))
        s.run(4 * MINUTE)
        assert (s.upgrade(15 * MINUTE), s.requests, told(s)) == (set(), [], {})
