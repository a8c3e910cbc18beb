"""Decides which nodes `joinery upgrade-nodes` replaces: old ones, as long as new ones would be newer."""

import re
from collections.abc import Iterator
from typing import Final

from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.baking import plain_image_of
from agent.model.kubernetes import Node, NodePool
from agent.model.names import PoolName
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.model.user_messages import shell

_VERSION: Final = re.compile(r"v?(\d{1,9})\.(\d{1,9})(?:\.(\d{1,9}))?")


def version_numbers(version: str) -> tuple[int, ...]:
    """Return the numbers of a Kubernetes version, such as (1, 36, 3) or (1, 36); empty if it cannot be parsed."""
    parts = _VERSION.match(version)
    if parts is None:
        return ()
    return tuple(int(number) for number in parts.groups() if number is not None)


def release_of(version: str) -> str:
    """Return a version without prefix and suffix, such as 1.36.3 for v1.36.3+vendor; "" if it cannot be parsed."""
    return ".".join(str(number) for number in version_numbers(version))


def minor(version: str) -> tuple[int, int] | None:
    """Return the major and minor number of a Kubernetes version, or None if it cannot be parsed."""
    numbers = version_numbers(version)
    return (numbers[0], numbers[1]) if numbers else None


def wanted_version(pool: NodePool, join_version: str) -> str:
    """Return the version to which the pool's nodes are upgraded; "" if none is set or new nodes would be older."""
    wanted = pool.meta.annotations.get(names.KUBERNETES_VERSION, "")
    return wanted if version_numbers(wanted) and not is_older(join_version, wanted) else ""


def is_older(version: str, wanted: str) -> bool:
    """Return whether both versions can be read, and the first is older. No 1.36.x is older than 1.36."""
    numbers = version_numbers(version)
    return bool(numbers) and numbers < version_numbers(wanted)


def available_version(cluster: ClusterState, pool: NodePool) -> str:
    """Return the version below which the pool's nodes are replaced, or "" if none is.

    That is the wanted version, unless new nodes have turned out to get an older one, for example because the package
    source lacks a patch release. Replacing a node that is as new as those would gain nothing, and would never end.
    """
    wanted = wanted_version(pool, cluster.snapshot.join_version)
    if not wanted:
        return ""
    outdated_node = cluster.once(failed_upgrades).get(pool.name)
    return wanted if outdated_node is None else outdated_node.kubelet_version


def failed_upgrades(cluster: ClusterState) -> dict[PoolName, Node]:
    """Return, by pool, the node with the oldest kubelet among those that were launched for a newer version."""
    oldest_nodes: dict[PoolName, Node] = {}
    for claim in cluster.snapshot.claims:
        wanted = claim.meta.annotations.get(names.KUBERNETES_VERSION)
        node = cluster.node_of(claim)
        pool = cluster.pool_of(claim)
        if not wanted or node is None or pool is None:
            continue
        if wanted != pool.meta.annotations.get(names.KUBERNETES_VERSION):
            continue
        oldest_version = oldest_nodes[pool.name].kubelet_version if pool.name in oldest_nodes else wanted
        if is_older(node.kubelet_version, oldest_version):
            oldest_nodes[pool.name] = node
    return oldest_nodes


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each pool whose new nodes have an older kubelet than they should."""
    for name, node in cluster.once(failed_upgrades).items():
        pool = cluster.pool[name]
        rebake = ""
        if _is_from_baked_image(cluster, node):
            rebake = f"then bake a new image, and wait until it is in use: `joinery bake {shell(pool.node_class)}`; "
        message = (
            f"node {node.name} was launched for Kubernetes {pool.meta.annotations[names.KUBERNETES_VERSION]}, but has "
            f"kubelet {node.kubelet_version}, so only nodes with an even older kubelet are replaced; the package "
            f"source lacks that release, or the image or the userData of EC2NodeClass {pool.node_class} brings another "
            f"one, so fix that; {rebake}to try again: `joinery upgrade-nodes {shell(name)}`"
        )
        yield Notice("NodePool", name, Reason("UpgradeFailed", message), uid=pool.meta.uid)


def _is_from_baked_image(cluster: ClusterState, node: Node) -> bool:
    claim = cluster.claim_of(node.name)
    machine = cluster.machine_of(claim) if claim is not None else None
    return machine is not None and plain_image_of(machine.image_id, machine.tags) != machine.image_id
