"""The order in which pods leave a node that has a node pod."""

from agent.core.draining.eviction_order import next_eviction_tier
from tests.build import pod


def test_a_node_pod_that_guards_data_is_waited_for_after_all_tenants_and_before_daemonsets():
    """Longhorn lets go only once the volumes are detached, and that takes its DaemonSets."""
    tenant = pod("database", priority_class="system-cluster-critical")
    manager = pod("instance-manager", owner_kind="InstanceManager", belongs_to_node=True)
    driver = pod("longhorn-csi-plugin", owner_kind="DaemonSet")

    assert next_eviction_tier([driver, manager, tenant]) == [tenant]
    assert next_eviction_tier([driver, manager]) == [manager]
