"""Finds the nodes and the domains over which a topology spread constraint spreads its pods.

A *domain* is one value of a topology key, such as one zone. A domain without pods lowers the minimum from which the
skew is measured. So it matters which domains count: those that keep a suitable node, and those that could get one.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.requirements import Requirements
from agent.core.scheduling.taints import tolerates
from agent.core.verification.planned_nodes import PlannedNode
from agent.model import names
from agent.model.catalog import InstanceTypeCatalog
from agent.model.kubernetes import NodePool, Toleration
from agent.model.labels import LABELS_SET_AT_LAUNCH

_OFFERING_KEYS: Final = frozenset({names.ZONE, names.ZONE_ID, names.CAPACITY_TYPE})
"""The topology keys whose possible values are known from EC2's offerings."""


class NodeInclusionPolicy(NamedTuple):
    """Which nodes a spread constraint takes into account."""

    topology_keys: frozenset[str]
    """The keys of all the pod's hard spread constraints. A node must have every one of them."""
    node_affinity: tuple[Requirements, ...] | None
    """The pod's node affinity terms. None if it has none, or with ``nodeAffinityPolicy: Ignore``."""
    tolerations: tuple[Toleration, ...] | None
    """The pod's tolerations. None with ``nodeTaintsPolicy: Ignore``."""

    def accepts(self, node: PlannedNode) -> bool:
        """Return whether the constraint takes the node into account."""
        if any(map(node.lacks_label, self.topology_keys)):
            return False
        if self.tolerations is not None and not node.is_tolerated(self.tolerations):
            return False
        return self.node_affinity is None or any(map(node.may_satisfy, self.node_affinity))


class SpreadDomains:
    """Finds the nodes and domains for a ``NodeInclusionPolicy``, and caches them."""

    def __init__(self, inputs: SchedulingInput, nodes: Mapping[str, PlannedNode]) -> None:
        self._nodes = nodes
        self._pools = inputs.pools
        self._instance_types = inputs.instance_types
        self._eligible_nodes_cache: dict[NodeInclusionPolicy, frozenset[str]] = {}
        self._domains_cache: dict[tuple[str, NodeInclusionPolicy], frozenset[str]] = {}

    def eligible_nodes(self, node_filter: NodeInclusionPolicy) -> frozenset[str]:
        """Return the names of the nodes that pass the filter."""
        if node_filter not in self._eligible_nodes_cache:
            node_names = frozenset(node.name for node in self._nodes.values() if node_filter.accepts(node))
            self._eligible_nodes_cache[node_filter] = node_names
        return self._eligible_nodes_cache[node_filter]

    def domains(self, topology_key: str, node_filter: NodeInclusionPolicy) -> frozenset[str]:
        """Return the domains that have an eligible node that is not being disrupted, or that could get a new node."""
        cache_key = (topology_key, node_filter)
        if cache_key not in self._domains_cache:
            domains = self._launchable_domains(topology_key, node_filter)
            for name in self.eligible_nodes(node_filter):
                node = self._nodes[name]
                if not node.is_disrupting and (domain := node.label_value(topology_key)) is not None:
                    domains.add(domain)
            self._domains_cache[cache_key] = frozenset(domains)
        return self._domains_cache[cache_key]

    def _launchable_domains(self, topology_key: str, node_filter: NodeInclusionPolicy) -> set[str]:
        """Return the zones, zone IDs or capacity types in which a NodePool could launch a node that passes the filter.

        The result is empty for any other topology key.
        """
        if topology_key not in _OFFERING_KEYS:
            return set()
        domains: set[str] = set()
        for pool in self._pools:
            pool_requirements = Requirements.of(pool.requirements) & Requirements.from_labels(pool.labels)
            if _can_launch_for(pool, pool_requirements, node_filter):
                catalog = InstanceTypeCatalog.of(self._instance_types.get(pool.node_class, ()))
                offered = catalog.offered_label_values[topology_key]
                domains |= {domain for domain in offered if pool_requirements.get(topology_key).allows(domain)}

        terms = node_filter.node_affinity
        if not terms:
            return domains
        return {domain for domain in domains if any(term.get(topology_key).allows(domain) for term in terms)}


def _can_launch_for(pool: NodePool, pool_requirements: Requirements, node_filter: NodeInclusionPolicy) -> bool:
    """Return whether the pool could launch a node that passes the filter's node affinity and tolerations."""
    is_static = pool.replicas is not None  # it keeps a fixed number of nodes, and launches none for pods
    if is_static or pool_requirements.conflicting_key is not None:
        return False
    if node_filter.tolerations is not None and not tolerates(node_filter.tolerations, pool.taints):
        return False
    terms = node_filter.node_affinity
    # The pool need not define the ``LABELS_SET_AT_LAUNCH``, because each instance brings them.
    return not terms or any(pool_requirements.incompatible_key(term, LABELS_SET_AT_LAUNCH) is None for term in terms)
