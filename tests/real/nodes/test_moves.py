"""What clients see while all pods of their sites are evicted from one node. The tests share a cluster."""

import time

import pytest

from agent.model import names
from tests.real.nodes import aws
from tests.real.nodes.cluster import start
from tests.real.nodes.haproxy import CLUSTER
from tests.real.nodes.manifests import container, node_class, node_pool, workload
from tests.real.nodes.sites import LOCAL_SITE, Sites

pytestmark = pytest.mark.timeout(3600)
REPLICATED = {"three-prepared", LOCAL_SITE}
SINGLE = {"one-prepared", "one-slow"}
BOOT_SECONDS = 45
STATUS_CHECK_SECONDS = 60


@pytest.fixture(scope="module")
def sites():
    with start() as cluster:
        cluster.install(interruptionQueue="notices", moveAgainAfterSeconds=0)
        cluster.apply(node_class(cluster.balancer.groups.values()), pool("t3.large"))
        deployed = Sites(cluster)
        cluster.boot_seconds = BOOT_SECONDS
        yield deployed


def pool(instance_type="t3.medium", capacity_type="on-demand"):
    return node_pool([instance_type], capacity_type, consolidateAfter="Never")


def node_of_kind(sites, instance_type, capacity_type):
    """Return the sites' node. If the test before has not left one of this kind, it is replaced first."""
    sites.cluster.apply(pool(instance_type, capacity_type))
    for instance in aws.EC2.listed():
        if instance.id in sites.cluster.bought() and (instance.type, instance.capacity_type) != (
            instance_type,
            capacity_type,
        ):
            sites.cluster.wait_until_gone(instance.id)
    sites.wait_until_served()
    return sites.node()


def disruption_reason(cluster):
    def reasons():
        statuses = (claim.get("status", {}) for claim in cluster.get("nodeclaims").values())
        conditions = (condition for status in statuses for condition in status.get("conditions", ()))
        return [condition["reason"] for condition in conditions if condition["type"] == "DisruptionReason"]

    return cluster.wait("a disruption", reasons, pause=10)[0]


def test_rollout_fails_no_new_connection_to_pods_with_probe_and_pre_stop_delay(sites):
    with sites.measure("`kubectl rollout restart`") as traffic:
        sites.cluster.run("kubectl rollout restart deployments,statefulsets")
    assert not traffic.new.failed.keys() & (REPLICATED | SINGLE)


def test_consolidation_fails_no_new_connection_to_replicas_with_probe_and_pre_stop_delay(sites):
    old = node_of_kind(sites, "t3.large", "on-demand")
    with sites.measure("a saving that allows downtime") as traffic:
        sites.cluster.apply(node_pool(["t3.large", "t3.medium"], consolidateAfter="0s"))
        sites.cluster.run(f"kubectl annotate nodepool workers {names.ALLOW_DOWNTIME}=true")
        assert disruption_reason(sites.cluster) == "Underutilized"
        sites.cluster.wait_until_gone(old)
    assert not traffic.new.failed.keys() & REPLICATED


def test_drift_fails_no_new_connection_to_replicas_with_probe_and_pre_stop_delay(sites):
    old = node_of_kind(sites, "t3.medium", "on-demand")
    with sites.measure("drift") as traffic:
        sites.cluster.apply(pool(capacity_type="spot"))
        assert disruption_reason(sites.cluster) == "Drifted"
        sites.cluster.wait_until_gone(old)
    assert not traffic.new.failed.keys() & REPLICATED


def test_all_sites_come_back_after_a_crash(sites):
    old = sites.node()
    with sites.measure("a crash") as traffic:
        sites.cluster.machines[old].crash()
        time.sleep(STATUS_CHECK_SECONDS)
        aws.EC2.apply_action("impair", old)
        sites.cluster.wait_until_gone(old)
    assert traffic.new.failed.keys() == traffic.new.sent.keys()
    assert traffic.kept.failed.keys() == traffic.kept.sent.keys()


def test_kubectl_drain_takes_a_slow_single_replica_down(sites):
    cluster, old = sites.cluster, sites.node()
    cluster.apply(workload("room", 1, container("sleep infinity", cpu="1800m"), terminationGracePeriodSeconds=0))
    cluster.wait("a second target", lambda: len(cluster.balancer.healthy(CLUSTER)) == 2)
    cluster.run("kubectl delete deployment room --cascade=foreground")
    with sites.measure("`kubectl drain`") as traffic:
        cluster.run(f"kubectl drain {old} --ignore-daemonsets")
    assert traffic.new.failed["one-slow"]
