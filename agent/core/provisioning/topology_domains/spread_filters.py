"""Decides which nodes that do not exist yet would count for a topology spread constraint.

A constraint's nodeAffinityPolicy and nodeTaintsPolicy select the nodes that it counts. ``NodeFilter`` holds that
selection and tests existing nodes. This module applies it to the *offerings* from which nodes can be launched: instance
types, each in one zone with one capacity type, from one NodePool.

A *mask* is a set of offerings, as the bits of an int. The *alternatives* of a filter are node affinity terms, of which
a node must meet one. A filter without alternatives accepts any labels.

A pod is counted before its node is chosen from a set of *candidate* offerings. Labels and taints differ in that:

* The scheduler splits the candidates by the labels that ``keys_tested_by`` returns, such as the architecture. Those of
  one part agree in these labels, so it is enough that any one of them meets the filter.
* They are not split by taints, so the filter must tolerate all of them.
"""

from collections.abc import Sequence

import msgspec

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import union
from agent.core.provisioning.topology_domains.finder import DomainOfferings
from agent.core.provisioning.topology_domains.offering_filters import mask_of_tolerated_pools
from agent.core.scheduling.requirements import Requirements
from agent.core.scheduling.topology.spread_counts import NodeFilter
from agent.model import names


class FutureNodes(msgspec.Struct, frozen=True):
    """All nodes that the NodePools could launch, regardless of limits and capacity errors."""

    offering_indexes: Sequence[OfferingIndex]
    """One index for each distinct NodePool weight, highest first."""

    def possible_values(self, topology_key: str, node_filter: NodeFilter) -> frozenset[str]:
        """Return all values that the label could have on new nodes that pass the filter.

        A topology spread constraint counts these domains even while they have no node.
        """
        alternatives = node_filter.alternatives or (Requirements(),)
        possible: set[str] = set()
        for offerings in self.offering_indexes:
            tolerated = mask_of_tolerated_pools(offerings, node_filter.tolerates) & offerings.usable_mask
            for alternative in alternatives:
                values = offerings.label_values(offerings.mask_matching(alternative) & tolerated, topology_key)
                # An offering may leave a label open, such as ``team In [a, b]``, and match with only some values.
                possible |= {value for value in values if alternative.get(topology_key).allows(value)}
        return frozenset(possible)

    def keys_tested_by(self, node_filter: NodeFilter) -> frozenset[str]:
        """Return the label keys that the filter's node affinity tests, apart from the host name.

        Returns an empty set if every new node would meet that affinity anyway.
        """
        keys: set[str] = set()
        for alternative in node_filter.alternatives:
            keys.update(key for key, _ in alternative)
        keys.discard(names.HOSTNAME)  # a new node has none yet, so offerings cannot be split by it
        if not keys or self._all_offerings_meet(node_filter.alternatives):
            return frozenset()
        return frozenset(keys)

    def includes_new_node(self, candidates: DomainOfferings, node_filter: NodeFilter) -> bool:
        """Return whether a constraint with this filter would count a new node from one of the ``candidates``."""
        offerings = self.offering_indexes[candidates.weight_rank]
        if _may_have_untolerated_taint(offerings, candidates, node_filter):
            return False
        if not node_filter.alternatives:
            return True
        return any(_any_candidate_meets(offerings, candidates, alternative) for alternative in node_filter.alternatives)

    def _all_offerings_meet(self, alternatives: Sequence[Requirements]) -> bool:
        for offerings in self.offering_indexes:
            matching = union(map(offerings.mask_matching, alternatives))
            if offerings.usable_mask & ~matching:
                return False
        return True


def _may_have_untolerated_taint(offerings: OfferingIndex, candidates: DomainOfferings, node_filter: NodeFilter) -> bool:
    """Return whether any candidate is from a pool that the filter rejects."""
    if node_filter.tolerations is None:  # taints are ignored
        return False
    return bool(candidates.mask & ~mask_of_tolerated_pools(offerings, node_filter.tolerates))


def _any_candidate_meets(offerings: OfferingIndex, candidates: DomainOfferings, alternative: Requirements) -> bool:
    if not alternative.overlaps(candidates.requirements):
        return False
    return bool(offerings.mask_matching(alternative & candidates.requirements) & candidates.mask)
