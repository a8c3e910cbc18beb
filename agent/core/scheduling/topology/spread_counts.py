"""Defines the pod counts of a topology spread constraint, and which nodes they include."""

import msgspec

from agent.core.scheduling.existing_nodes.node import ExistingNode
from agent.core.scheduling.node_affinity import node_affinity, without_redundant_alternatives
from agent.core.scheduling.preference_relaxation import SpreadConstraint
from agent.core.scheduling.requirements import Requirements, normalize_label_key
from agent.core.scheduling.taints import tolerates
from agent.model import names
from agent.model.kubernetes import Pod, Taint, Toleration

DomainCounts = dict[str, int]
"""Pod counts, by the domains of one topology key. For example, ``{"us-east-1a": 2, "us-east-1b": 1}``."""


class NodeFilter(msgspec.Struct, frozen=True):
    """Selects the nodes that count for a spread constraint, following its nodeAffinityPolicy and nodeTaintsPolicy."""

    alternatives: tuple[Requirements, ...] = ()
    """The node must meet one of these, which are the pod's node affinity. If there are none, any labels will do."""
    tolerations: tuple[Toleration, ...] | None = None
    """The pod's tolerations, or None if taints are ignored."""
    keys: tuple[str, ...] = ()
    """The labels that the node must have: the topology keys of the pod's other DoNotSchedule spread constraints.

    The hostname is left out, because every node has one.
    """

    def tolerates(self, taints: tuple[Taint, ...]) -> bool:
        """Return whether the filter can include a node with these taints."""
        return self.tolerations is None or tolerates(self.tolerations, taints)

    def includes(self, node: ExistingNode) -> bool:
        """Return whether the filter includes the node, or may include it once all its labels are known."""
        if not self.tolerates(node.taints):
            return False
        lacks_topology_key = any(node.is_domain_settled(key) and node.domain(key) is None for key in self.keys)
        if lacks_topology_key:
            return False
        if not self.alternatives:
            return True
        return any(node.labels.incompatible_key(alternative) is None for alternative in self.alternatives)


class SpreadCounts(msgspec.Struct, eq=False):
    """The pod counts for the spread constraints that have the same topology key, selector and node filter."""

    key: str
    selector: int
    """The number that ``SelectorRegistry`` has given to the pod selector."""
    filter: NodeFilter
    counts: DomainCounts = {}
    max_skew: int = 1 << 30
    """The smallest maxSkew of these constraints. It starts as practically unlimited."""
    deciding_keys: frozenset[str] = frozenset()
    """The label keys that differ between nodes and decide whether the filter includes a node."""
    _is_included_by_node: dict[str, bool] = {}

    def includes_node(self, node: ExistingNode) -> bool:
        """Return whether the pods on this node are counted. The result is cached."""
        if node.name not in self._is_included_by_node:
            self._is_included_by_node[node.name] = self.filter.includes(node)
        return self._is_included_by_node[node.name]

    def global_minimum(self, min_domains: int) -> int:
        """Return the pod count of the emptiest domain, which Kubernetes calls the global minimum."""
        # With fewer domains than minDomains, the global minimum is 0. That forces pods into new domains.
        if len(self.counts) < max(min_domains, 1):
            return 0
        return min(self.counts.values())


def node_filter_of(constraint: SpreadConstraint, pod: Pod) -> NodeFilter:
    """Return the filter for the nodes that one of the pod's spread constraints counts."""
    spec = constraint.spec
    # Equivalent affinities are reduced to one form, so that their pods share a table.
    alternatives = without_redundant_alternatives(node_affinity(pod)) if spec.honor_affinity else ()
    restricts_labels = any(alternative.by_key for alternative in alternatives)
    # kube-scheduler skips a node that lacks the topology key of any of the pod's DoNotSchedule constraints.
    required_keys = (
        {normalize_label_key(spread.topology_key) for spread in pod.spread if spread.hard} if spec.hard else set()
    )
    return NodeFilter(
        alternatives=alternatives if restricts_labels else (),
        tolerations=pod.tolerations if spec.honor_taints else None,
        keys=tuple(sorted(required_keys - {constraint.key, names.HOSTNAME})),
    )
