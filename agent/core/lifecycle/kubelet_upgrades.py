"""Decides which nodes `joinery upgrade-nodes` replaces: old ones, as long as new ones would be newer."""

import re
from collections.abc import Iterator
from typing import Final

from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, NodePool
from agent.model.names import PoolName
from agent.model.plan import Notice
from agent.model.reasons import Reason

_MINOR: Final = re.compile(r"v?(\d{1,9})\.(\d{1,9})")


def minor(version: str) -> tuple[int, int] | None:
    """Return the major and minor number of a Kubernetes version, or None if it cannot be parsed."""
    parts = _MINOR.match(version)
    return (int(parts[1]), int(parts[2])) if parts else None


def wanted_version(pool: NodePool, join_version: str) -> str:
    """Return the version to which the pool's nodes are upgraded; "" if none is set or new nodes would be older."""
    wanted = pool.meta.annotations.get(names.KUBERNETES_VERSION, "")
    return wanted if minor(wanted) is not None and not is_older(join_version, wanted) else ""


def is_older(version: str, wanted: str) -> bool:
    """Return whether both versions can be read, and the first is of an older minor release."""
    there = minor(version)
    target = minor(wanted)
    return there is not None and target is not None and there < target


def failed_upgrades(cluster: ClusterState) -> dict[PoolName, Node]:
    """Return, by pool, a node that was launched for the pool's version and has an older kubelet all the same."""
    failed = {}
    for claim in cluster.snapshot.claims:
        wanted = claim.meta.annotations.get(names.KUBERNETES_VERSION)
        node = cluster.node_of(claim)
        pool = cluster.pool_of(claim)
        is_current = pool is not None and wanted == pool.meta.annotations.get(names.KUBERNETES_VERSION)
        if wanted and pool and is_current and node is not None and is_older(node.kubelet_version, wanted):
            failed[pool.name] = node
    return failed


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each pool whose old nodes stay, because its new nodes are just as old."""
    for name, node in cluster.once(failed_upgrades).items():
        pool = cluster.pool[name]
        sentence = (
            f"node {node.name} was launched for Kubernetes {pool.meta.annotations[names.KUBERNETES_VERSION]}, but has "
            f"kubelet {node.kubelet_version}, so no more nodes are replaced for their version; change the image or the "
            f"userData of EC2NodeClass {pool.node_class}, which decides it"
        )
        yield Notice("NodePool", name, Reason("UpgradeFailed", sentence), uid=pool.meta.uid)
