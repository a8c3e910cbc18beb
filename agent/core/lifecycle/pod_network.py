"""Says whether the pod network works on a node.

A node is Ready as soon as Calico or Flannel has copied its files there. Pods can start only once the network's own pod
runs, which is later or never.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from agent.core.cluster import ClusterState
from agent.core.scheduling.node_fit import suits
from agent.core.scheduling.taints import UNSCHEDULABLE, is_ephemeral
from agent.model.kubernetes import DaemonSet, Node, Pod

PLUGINS: Final = {
    "aws-node": "Amazon VPC CNI",
    "calico-node": "Calico",
    "canal": "Canal",
    "cilium": "Cilium",
    "kube-flannel-ds": "Flannel",
    "kube-router": "kube-router",
    "weave-net": "Weave Net",
    "antrea-agent": "Antrea",
}
"""The known pod networks, by the name of the DaemonSet in their official manifests."""
_WITHOUT_PROBE: Final = frozenset({"canal", "kube-flannel-ds"})
"""Flannel's container counts as ready between its crashes. Only the condition that it sets on its node is evidence."""


class _Network(NamedTuple):
    """A known pod network, and the nodes on which it works."""

    daemonset: DaemonSet
    works_on: set[str]


def lacks_network(cluster: ClusterState, node: Node) -> bool:
    """Return whether a known pod network works on other nodes, and should work on this one but does not.

    A network that is ready nowhere is not waited for. A wrong probe causes that in clusters that work well.
    """
    for daemonset, works_on in cluster.once(_networks):
        if not works_on or node.name in works_on:
            continue
        claim = cluster.claim_of(node.name)
        if claim is not None and claim.is_trial:
            return False  # `joinery try` tests the network itself, and says more about what fails
        # On a node that has just joined, the network's pod may not have been created yet.
        taints = [taint for taint in node.taints if not is_ephemeral(taint) and taint != UNSCHEDULABLE]
        if any(_pods_of(cluster, daemonset, node)) or suits(cluster, daemonset.template, node, taints):
            return True
    return False


def nodes_with_broken_network(cluster: ClusterState) -> frozenset[str]:
    """Return the fixed and the initialized nodes that lack their network. Joinery's other nodes are still starting."""
    broken = set[str]()
    for node in cluster.snapshot.nodes:
        if lacks_network(cluster, node):
            claim = cluster.claim_of(node.name)
            if claim is None or claim.is_true("Initialized"):
                broken.add(node.name)
    return frozenset(broken)


def _networks(cluster: ClusterState) -> list[_Network]:
    networks = list[_Network]()
    for daemonset in cluster.snapshot.daemonsets:
        if daemonset.meta.name not in PLUGINS:
            continue
        nodes = [node for node in cluster.snapshot.nodes if any(p.ready for p in _pods_of(cluster, daemonset, node))]
        # Flannel can be told not to set the condition.
        if daemonset.meta.name in _WITHOUT_PROBE and any(node.network_available for node in nodes):
            nodes = [node for node in nodes if node.network_available]
        networks.append(_Network(daemonset, {node.name for node in nodes}))
    return networks


def _pods_of(cluster: ClusterState, daemonset: DaemonSet, node: Node) -> Iterator[Pod]:
    pods = cluster.pods_on.get(node.name, ())
    return (pod for pod in pods if pod.is_daemon and pod.owner_uid == daemonset.meta.uid)
