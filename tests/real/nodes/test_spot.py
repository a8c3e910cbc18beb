"""What clients see after a spot interruption notice, and on persistent connections. The tests share a cluster."""

import time

import pytest

from tests.real.nodes import aws
from tests.real.nodes.balancer import CONNECTION_TERMINATION
from tests.real.nodes.clients import DATABASE, NEW_PER_SECOND
from tests.real.nodes.cluster import start
from tests.real.nodes.haproxy import CLUSTER
from tests.real.nodes.manifests import container, node_class, node_pool, workload
from tests.real.nodes.sites import LOCAL_SITE, Sites

pytestmark = pytest.mark.timeout(3600)
START_SECONDS = {"three-prepared": 0, "one-prepared": 0, "one-slow": 30, LOCAL_SITE: 0}
"""The prepared sites, and how long each needs to start."""
QUICK, SLOW = 30, 100
"""How long such load balancers go on using a deregistered target, in seconds."""
FOUND_DEAD_SECONDS = 45
"""Two health checks with their timeouts, the wait for the first, and a client's timeout."""
NOTICE_SECONDS, GRACE_SECONDS, BOOT_SECONDS = 120, 30, 45
REACTION_SECONDS = 5
"""The longest time from a notice until the node has left its target groups."""
LAST_WRITE = f"sleep {GRACE_SECONDS - 5}; redis-cli -h {DATABASE} sadd finished $HOSTNAME; exit"
WORKER = workload("worker", 1, container(f"trap '{LAST_WRITE}' TERM; sleep infinity & wait"))
"""It needs nearly all of its grace period, and then writes to the database beside it."""


@pytest.fixture(scope="module")
def sites():
    with start() as cluster:
        cluster.install(interruptionQueue="notices", handOver=True)
        cluster.apply(node_class(cluster.balancer.groups.values()), pool("t3.medium", "t3.large"), WORKER)
        deployed = Sites(cluster)
        cluster.boot_seconds = BOOT_SECONDS
        yield deployed


def pool(*instance_types, capacity_type="spot"):
    return node_pool(instance_types, capacity_type, consolidateAfter="Never")


def add_empty_node(cluster):
    cluster.apply(workload("room", 1, container("sleep infinity", cpu="1900m"), terminationGracePeriodSeconds=0))
    cluster.wait("a second target", lambda: len(cluster.balancer.healthy(CLUSTER)) == 2)
    cluster.run("kubectl delete deployment room --cascade=foreground")


def give_notice(sites, event):
    """Return the traffic, the time of the notice, and the seconds from then until another node was a healthy target."""
    cluster, old = sites.cluster, sites.node()
    [worker] = cluster.get("pods -l app=worker")
    cluster.run("joinery resume")  # or the notices of the earlier tests would delay the launch
    with sites.measure(event) as traffic:
        noticed_at = time.time()
        aws.EC2.give_notice("interrupt", old)
        cluster.wait("another target", lambda: cluster.balancer.healthy(CLUSTER) - {old}, pause=1)
        seconds = time.time() - noticed_at
        cluster.wait_until_gone(old)
    assert worker in cluster.run(f"kubectl exec {DATABASE}-0 -- redis-cli smembers finished")
    return traffic, noticed_at, seconds


@pytest.mark.parametrize("linger", [QUICK, SLOW, NOTICE_SECONDS])
def test_with_free_capacity_graceful_pods_lose_no_new_connection_while_the_instance_runs(sites, linger):
    """A load balancer that needs the whole notice to let go still uses the node for a moment after its end."""
    sites.cluster.balancer.linger_seconds = linger
    add_empty_node(sites.cluster)
    traffic, noticed_at, _ = give_notice(sites, f"a spot notice, room elsewhere, lets go after {linger} s")
    if linger < NOTICE_SECONDS:
        assert not traffic.new.failed.keys() & START_SECONDS.keys()
    for site in START_SECONDS:
        assert all(at > noticed_at + NOTICE_SECONDS for at in traffic.new.failed_at.get(site, ())), site
        assert traffic.new.failed[site] / NEW_PER_SECOND <= REACTION_SECONDS, site


@pytest.mark.parametrize("linger", [QUICK, NOTICE_SECONDS])
def test_without_free_capacity_downtime_is_only_the_startup_time_beyond_the_spot_notice(sites, linger):
    sites.cluster.balancer.linger_seconds = linger
    traffic, noticed_at, until_target = give_notice(sites, f"a spot notice, no room, lets go after {linger} s")
    print(f"the new node was a healthy target {until_target:.0f} s after the notice")
    for site, start_seconds in START_SECONDS.items():
        failures = [at - noticed_at for at in traffic.new.failed_at.get(site, ())]
        served_after = until_target + start_seconds
        # The last half minute of the notice is the old pod's grace period.
        uncovered = served_after - (NOTICE_SECONDS - GRACE_SECONDS)
        assert sum(at <= NOTICE_SECONDS for at in failures) / NEW_PER_SECOND <= max(uncovered, 0), site
        # The last healthy target stayed, so the load balancer uses it until its health check finds it dead.
        assert all(at <= max(served_after, NOTICE_SECONDS + FOUND_DEAD_SECONDS) for at in failures), site


def test_with_connection_termination_drift_fails_only_in_flight_requests_of_graceful_pods(sites):
    cluster, old = sites.cluster, sites.node()
    cluster.balancer.linger_seconds = QUICK
    cluster.balancer.set_attribute(CONNECTION_TERMINATION, "true")
    with sites.measure("drift, with connection termination") as traffic:
        cluster.apply(pool("t3.medium", capacity_type="on-demand"))
        cluster.wait_until_gone(old)
    assert not traffic.new.failed.keys() & START_SECONDS.keys()
    for site in START_SECONDS:
        for failed_at in traffic.kept.failed_at.get(site, ()):
            assert any(0 <= failed_at - closed_at <= 1 for closed_at in cluster.balancer.closed_at), site
