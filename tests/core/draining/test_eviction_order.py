"""The eviction order on a node with a pod that belongs to the node, such as Longhorn's instance manager."""

from agent.core.draining.eviction_order import next_eviction_tier
from tests.build import pod


def test_longhorn_instance_manager_is_evicted_after_workloads_and_before_daemonsets():
    """Longhorn lets go only once the volumes are detached, and that takes its DaemonSets."""
    tenant = pod("database", priority_class="system-cluster-critical")
    manager = pod("instance-manager", owner_kind="InstanceManager", belongs_to_node=True)
    driver = pod("longhorn-csi-plugin", owner_kind="DaemonSet")

    assert next_eviction_tier([driver, manager, tenant]) == [tenant]
    assert next_eviction_tier([driver, manager]) == [manager]
