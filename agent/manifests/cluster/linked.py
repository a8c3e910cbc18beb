"""Matches Nodes with their NodeClaims when both come from files and EC2 is not asked.

They match by provider ID, else by name if the node has the label karpenter.sh/nodepool. Such a match does not prove a
machine's identity, so the daemon does not use this module.
"""

from collections.abc import Iterable

import msgspec

from agent.core.scheduling.requirements import normalized_labels
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim
from agent.model.names import NodeName, ProviderId
from agent.model.resources import ZERO

_PRICE_LABELS = (names.INSTANCE_TYPE, names.ZONE, names.CAPACITY_TYPE)


def link_claims(nodes: Iterable[Node], claims: Iterable[NodeClaim]) -> tuple[tuple[Node, ...], tuple[NodeClaim, ...]]:
    """Return all nodes and NodeClaims, with each claim linked to its node where one matches.

    A linked pair shares a provider ID, and the claim has the node's name. The claim also takes missing values from the
    node: capacity, allocatable, and the labels that determine the price.
    """
    by_name = {node.name: node for node in nodes}
    by_provider: dict[ProviderId, NodeName] = {}
    for node in by_name.values():
        if node.provider_id is not None:
            by_provider.setdefault(node.provider_id, node.name)
    known = []
    for claim in claims:
        found = by_provider.get(claim.provider_id) if claim.provider_id is not None else None
        if found is None:
            found = next((NodeName(n) for n in (claim.node_name, claim.name) if n and _is_pool_node(by_name, n)), None)
        if found is None:
            known.append(claim)
            continue
        node = by_name[found]
        provider = claim.provider_id or node.provider_id or ProviderId(f"file:///{node.name}")
        by_name[found] = msgspec.structs.replace(node, provider_id=provider)
        known.append(_link_claim(claim, node, provider))
    return tuple(by_name.values()), tuple(known)


def _is_pool_node(by_name: dict[NodeName, Node], name: str) -> bool:
    """Return whether a node of this name exists and has a NodePool label."""
    node = by_name.get(NodeName(name))
    return node is not None and names.NODEPOOL in node.meta.labels


def _link_claim(claim: NodeClaim, node: Node, provider: ProviderId) -> NodeClaim:
    """Return the claim linked to the node, with missing resources and price labels taken from the node."""
    of_node = normalized_labels(node.meta.labels)
    labels = {k: of_node[k] for k in _PRICE_LABELS if k in of_node} | claim.meta.labels
    return msgspec.structs.replace(
        claim,
        meta=msgspec.structs.replace(claim.meta, labels=labels),
        provider_id=provider,
        node_name=node.name,
        capacity=node.capacity if claim.capacity == ZERO else claim.capacity,
        allocatable=node.allocatable if claim.allocatable == ZERO else claim.allocatable,
    )
