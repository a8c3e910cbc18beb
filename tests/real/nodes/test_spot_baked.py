"""What clients see after a spot notice without free capacity, if the new node starts from a baked image."""

import time

import pytest

from tests.real.nodes import aws
from tests.real.nodes.clients import DATABASE, NEW_PER_SECOND
from tests.real.nodes.cloud_image.cluster import add_settings, start, wait_for_baked_image
from tests.real.nodes.haproxy import CLUSTER
from tests.real.nodes.manifests import node_class, node_pool
from tests.real.nodes.sites import WEBSITES, Sites

BOOT_SECONDS = 25
"""From the launch until systemd starts, as benchmarks/README.md estimates it for EC2."""
NOTICE_SECONDS, GRACE_SECONDS = 120, 30
PREPARED = ("three-prepared", "one-prepared")


@pytest.mark.timeout(3600)
def test_baked_node_serves_before_the_pods_of_the_interrupted_node_must_stop():
    with start() as cluster:
        cluster.install()
        cluster.client("sqs").create_queue(QueueName="notices")
        add_settings(cluster, interruptionQueue="notices")
        pool = node_pool(["t3.medium", "t3.large"], "spot", consolidateAfter="Never")
        cluster.apply(node_class(cluster.balancer.groups.values(), may_bake=True), pool)
        sites = Sites(cluster, {name: WEBSITES[name] for name in WEBSITES if name.startswith(("one-", "three-"))})
        [old] = cluster.nodes_of(DATABASE)
        wait_for_baked_image(cluster)
        cluster.boot_seconds = BOOT_SECONDS

        with sites.measure("a spot notice, no room, a baked image") as traffic:
            noticed_at = time.time()
            aws.EC2.give_notice("interrupt", old)
            [new] = cluster.wait("another target", lambda: cluster.balancer.healthy(CLUSTER) - {old}, pause=1)
            until_target = time.time() - noticed_at
            cluster.wait_until_gone(old)

        print(f"the new node was a healthy target {until_target:.0f} s after the notice")
        for site, failed in sorted(traffic.new.failed.items()):
            print(f"{site} was down for {failed / NEW_PER_SECOND:.1f} s")
        assert cluster.machines[new].builder
        # The last half minute of the notice is the old pods' grace period.
        uncovered = max(0, until_target - (NOTICE_SECONDS - GRACE_SECONDS))
        for site in PREPARED:
            failures = [at for at in traffic.new.failed_at.get(site, ()) if at <= noticed_at + NOTICE_SECONDS]
            assert len(failures) / NEW_PER_SECOND <= uncovered, site
