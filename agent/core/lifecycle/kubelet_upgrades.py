"""Decides below which kubelet version `joinery upgrade-nodes` replaces a NodePool's nodes.

That command stores the requested version in an annotation of the NodePool, and nodes with an older kubelet then drift.
But new nodes may not get that version, for example if the package repository lacks the patch release. They would then
be replaced too, without end. So each NodeClaim records the version that it was launched for. If its node turns out
older, only nodes that are older still are replaced, and the user gets a warning.

For example, 1.36.3 is requested, but a new node joins with 1.36.2. Nodes with 1.36.1 are replaced; those with 1.36.2
are not.
"""

import re
from collections.abc import Iterator
from typing import Final

from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.baking.inventory import base_image_of
from agent.model.kubernetes import Node, NodePool
from agent.model.messages.quoting import shell_quote
from agent.model.names import PoolName
from agent.model.plan import Notice
from agent.model.reasons import Reason

_VERSION: Final = re.compile(r"v?(\d{1,9})\.(\d{1,9})(?:\.(\d{1,9}))?")


def _parse_version(version: str) -> tuple[int, ...]:
    """Return the numbers of a Kubernetes version, such as (1, 36, 3) or (1, 36); empty if it cannot be parsed."""
    match = _VERSION.match(version)
    if match is None:
        return ()
    return tuple(int(number) for number in match.groups() if number is not None)


def release_of(version: str) -> str:
    """Return a version without prefix and suffix, such as 1.36.3 for v1.36.3+vendor; "" if it cannot be parsed."""
    return ".".join(str(number) for number in _parse_version(version))


def parse_major_minor(version: str) -> tuple[int, int] | None:
    """Return the major and minor number of a Kubernetes version, or None if it cannot be parsed."""
    numbers = _parse_version(version)
    return (numbers[0], numbers[1]) if numbers else None


def requested_version_of(pool: NodePool, join_version: str) -> str:
    """Return the version that `joinery upgrade-nodes` has requested for the pool, or "" if no upgrade applies.

    ``join_version`` is the version that new nodes are told to install. If it is older than the requested one,
    replacing nodes cannot reach the goal, so the result is "" too.
    """
    requested = pool.meta.annotations.get(names.KUBERNETES_VERSION, "")
    if not _parse_version(requested) or is_older(join_version, requested):
        return ""
    return requested


def is_older(version: str, other_version: str) -> bool:
    """Return whether ``version`` is the older one. False if either cannot be parsed.

    A version without a patch number comes before all its patch releases: 1.36 is older than 1.36.0.
    """
    numbers = _parse_version(version)
    return bool(numbers) and numbers < _parse_version(other_version)


def reachable_version_of(cluster: ClusterState, pool: NodePool) -> str:
    """Return the kubelet version below which the pool's nodes are replaced, or "" if no upgrade applies.

    That is the requested version, or the version that new nodes really get if that has turned out to be older.
    """
    requested = requested_version_of(pool, cluster.snapshot.join_version)
    if not requested:
        return ""
    outdated_node = cluster.once(_outdated_new_nodes).get(pool.name)
    return requested if outdated_node is None else outdated_node.kubelet_version


def _outdated_new_nodes(cluster: ClusterState) -> dict[PoolName, Node]:
    """Return, by pool, a node that was launched for the requested version but has an older kubelet.

    Of several such nodes, the one with the oldest kubelet is chosen. Pools without such a node have no entry.
    """
    oldest_nodes: dict[PoolName, Node] = {}
    for claim in cluster.snapshot.claims:
        launched_for = claim.meta.annotations.get(names.KUBERNETES_VERSION)
        node = cluster.node_of(claim)
        pool = cluster.pool_of(claim)
        if not launched_for or node is None or pool is None:
            continue
        requested_now = pool.meta.annotations.get(names.KUBERNETES_VERSION)
        if launched_for != requested_now:
            continue  # the node belongs to an earlier upgrade
        if not is_older(node.kubelet_version, launched_for):
            continue
        oldest = oldest_nodes.get(pool.name)
        if oldest is None or is_older(node.kubelet_version, oldest.kubelet_version):
            oldest_nodes[pool.name] = node
    return oldest_nodes


def notices(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each pool whose new nodes have an older kubelet than was requested."""
    for pool_name, node in cluster.once(_outdated_new_nodes).items():
        pool = cluster.pools_by_name[pool_name]
        # A baked image is an AMI that Joinery has built with the kubelet installed, so it has to be rebuilt too.
        bake_advice = ""
        if _is_from_baked_image(cluster, node):
            bake_command = f"joinery bake --again {shell_quote(pool.node_class)}"
            bake_advice = f"then bake a new image, and wait until it is in use: `{bake_command}`; "
        requested = pool.meta.annotations[names.KUBERNETES_VERSION].removeprefix("v")
        message = (
            f"new node {node.name} has kubelet {node.kubelet_version}, not the requested v{requested}; Joinery has "
            f"stopped upgrading nodes at {node.kubelet_version} or later, because their replacements would be no "
            "newer; make sure that the package repository has the requested release, and that the image and "
            f"userData of EC2NodeClass {pool.node_class} install no other kubelet; "
            f"{bake_advice}to try again: `joinery upgrade-nodes {shell_quote(pool_name)}`"
        )
        yield Notice("NodePool", pool_name, Reason("UpgradeFailed", message), uid=pool.meta.uid)


def _is_from_baked_image(cluster: ClusterState, node: Node) -> bool:
    claim = cluster.claim_of(node.name)
    instance = cluster.instance_of_claim(claim) if claim is not None else None
    return instance is not None and base_image_of(instance.image_id, instance.tags) != instance.image_id
