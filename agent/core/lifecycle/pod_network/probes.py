"""Reads what the test of the pod network shows on one node.

While a Node has the label ``names.NETWORK_TEST_SINCE``, a DaemonSet runs a *probe pod* there. That pod is ready as long
as it reaches the API server by its name in the cluster's DNS. ``network_test`` sets the label and judges the results.
"""

from agent.core.lifecycle.pod_network_readiness import lacks_network, routes_due_at
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, Pod


def probe_on(cluster: ClusterState, node: Node) -> Pod | None:
    """Return the node's probe pod, which is ready while the test passes; None if it has none or is not being tested."""
    return cluster.once(_probes_by_node).get(node.name) if has_test_label(node) else None


def _probes_by_node(cluster: ClusterState) -> dict[str | None, Pod]:
    probes = cluster.snapshot.network_tests or ()
    return {pod.node_name: pod for pod in probes if pod.meta.deleted_at is None and not pod.is_finished}


def is_passing(cluster: ClusterState, node: Node) -> bool:
    """Return whether the probe passes on the node right now."""
    probe = probe_on(cluster, node)
    return probe is not None and probe.ready


def has_passed(cluster: ClusterState, node: Node) -> bool:
    """Return whether the probe passes on the node now, or did when the node's last test ended."""
    return names.NETWORK_TEST_PASSED in node.meta.annotations or is_passing(cluster, node)


def has_test_label(node: Node | None) -> bool:
    return node is not None and names.NETWORK_TEST_SINCE in node.meta.labels


def is_network_up(cluster: ClusterState, node: Node) -> bool:
    """Return whether the node is Ready, its CNI's pod works, and it is not waiting for routes."""
    return node.ready == "True" and not lacks_network(cluster, node) and routes_due_at(cluster, node) is None
