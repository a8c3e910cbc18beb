"""Finds the nodes with taints that their NodeClaim does not declare, and the pods that those taints keep off."""

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Final, NamedTuple

from agent.core.scheduling.taints import (
    first_untolerated_taint,
    has_just_joined,
    is_ephemeral,
    is_startup_taint,
)
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Node, NodeClaim, NodePool, Pod, Taint
from agent.model.names import PodKey

_NODE_STATE_TAINT_PREFIXES: Final = (
    "node.kubernetes.io/",
    "node.cloudprovider.kubernetes.io/",
    "joinery.sh/",
    "karpenter.sh/",
)
"""These taints say that one node is unhealthy, starting or being removed. The next node may well be fine."""


class RepelledPod(NamedTuple):
    """A pod that an undeclared taint keeps off the node that was launched for it."""

    pod: PodKey
    claim: NodeClaim
    node: Node
    taint: Taint


class TaintedNode(NamedTuple):
    """A node with its undeclared taints."""

    claim: NodeClaim
    node: Node
    taints: tuple[Taint, ...]

    def repelled_among(self, keys: Iterable[PodKey], pod_by_key: Mapping[PodKey, Pod]) -> Iterator[RepelledPod]:
        """Yield the pods with these keys that do not tolerate the taints. Keys without a pod are skipped."""
        for key in keys:
            if key not in pod_by_key:
                continue
            taint = first_untolerated_taint(pod_by_key[key].tolerations, self.taints)
            if taint is not None:
                yield RepelledPod(key, self.claim, self.node, taint)


def find_tainted_nodes(cluster: ClusterState) -> list[TaintedNode]:
    """Return the nodes of NodeClaims that have undeclared taints."""
    tainted_nodes = []
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is None or not node.taints:
            continue
        if taints := _undeclared_node_taints(claim, node, cluster.snapshot.now):
            tainted_nodes.append(TaintedNode(claim, node, taints))
    return tainted_nodes


def _undeclared_node_taints(claim: NodeClaim, node: Node, now: datetime) -> tuple[Taint, ...]:
    """Return the taints that the node has but its NodeClaim does not declare; none if the node is being removed.

    Taints about the node's state, such as not-ready, are ignored. So are well-known startup taints, unless they are
    still there on an initialized node that is no longer new.
    """
    if claim.meta.deleted_at is not None or node.is_disrupted:
        return ()
    should_have_started = claim.is_true("Initialized") and not has_just_joined(node, now)
    taints = []
    for taint in node.taints:
        if is_declared(taint, claim) or taint.key.startswith(_NODE_STATE_TAINT_PREFIXES):
            continue
        is_overdue = should_have_started and is_startup_taint(taint.key)
        if is_overdue or not is_ephemeral(taint):  # ephemeral taints, which include startup taints, go by themselves
            taints.append(taint)
    return tuple(taints)


def is_declared(taint: Taint, owner: NodeClaim | NodePool) -> bool:
    """Return whether the owner has a taint or startup taint with the same key and effect."""
    declared_taints = (*owner.taints, *owner.startup_taints)
    return any(declared.key == taint.key and declared.effect == taint.effect for declared in declared_taints)
