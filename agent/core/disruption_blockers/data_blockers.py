"""Finds the blockers that protect a node's data, and so block every removal except one that EC2 forces.

Nothing else is checked for a stopped instance, for the nodes of a deleted NodePool, or for a *fixed worker*, which is a
node that Joinery did not launch. So this module takes any Node, whereas ``node_blockers`` takes only Joinery's.

A *node pod* is one that an operator or a storage driver runs for its node, such as Longhorn's instance manager.
"""

from collections.abc import Iterator
from typing import Final

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.blocking_rules import RULES
from agent.core.disruption_blockers.candidates import as_candidate, claim_or_stand_in
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import Urgency
from agent.model.kubernetes import Meta, Node, NodePool

_DATA_RULES: Final = tuple(rule for rule in RULES if rule.max_urgency is Urgency.DATA_ONLY)
_CAUSES_THAT_END_WITH_POD: Final = frozenset({DowntimeCause.EMPTY_DIR, DowntimeCause.DATA_STORE, DowntimeCause.OVERLAP})
"""The causes that matter only while a pod runs, and so do not block the removal of a dead node."""


def find_data_blocker(cluster: ClusterState, node: Node, *, is_dead: bool = False) -> DisruptionBlocker | None:
    """Return the first of the node's ``find_data_blockers``, or None if it has none."""
    return next(find_data_blockers(cluster, node, is_dead=is_dead), None)


def find_data_blockers(cluster: ClusterState, node: Node, *, is_dead: bool = False) -> Iterator[DisruptionBlocker]:
    """Yield the blockers that protect the node's data.

    With ``is_dead``, its pods are taken to have stopped, so that only its disks count.
    """
    claim = claim_or_stand_in(cluster, node)
    empty_pool = NodePool(Meta(""), claim.node_class)  # the rules about data do not depend on the NodePool
    candidate = as_candidate(cluster, claim, node, empty_pool)

    is_working = node.ready == "True" and not is_dead
    for rule in _DATA_RULES:
        blocker = rule.find(cluster, candidate)
        if blocker is None:
            continue
        if is_dead and blocker.cause in _CAUSES_THAT_END_WITH_POD:
            continue
        if is_working and blocker.kind is BlockerKind.NODE_POD_PDB:
            continue  # the drain itself waits until the node pod's operator has moved the data away
        yield blocker
