"""Finds the topology domains, such as zones, in which a new node could be launched for a pod.

A pod with topology spread or pod (anti-)affinity is assigned to a domain before its node is chosen. For that, the
scheduler has to know which domains have a suitable offering, and how expensive each is. The results are cached, since
many pods ask the same question.

Terms:

* An *offering* is an instance type in one zone with one capacity type. A *mask* is a set of them, as bits of an int.
* A *domain* is a tuple with one label value for each topology key, such as ``("us-east-1a", "spot")``.
* A *weight rank* numbers the distinct NodePool weights. 0 is the highest weight.
* A *level* says which of a pod's preferences apply: level 0 has all of them, and the last level has none.
* A *term* is one of a pod's alternative node requirements, of which a node must meet one.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import cast

import msgspec

from agent.core.provisioning.bin_packing.min_values import meets_min_values
from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.provisioning.topology_domains.domain_parts import DomainPart, split_by_domain
from agent.core.provisioning.topology_domains.offering_filters import (
    mask_of_tolerated_pools,
    mask_without_daemon_conflicts,
)
from agent.core.scheduling.equivalent_pods import PodGroup, PodRules
from agent.core.scheduling.hostname_constraints import HostRule
from agent.core.scheduling.preference_relaxation import PreferenceLevel
from agent.core.scheduling.requirements import Requirements
from agent.core.scheduling.taints import first_untolerated_taint
from agent.core.scheduling.topology.rules import NodeDomains
from agent.model.kubernetes import Taint, Toleration


class DomainOfferings(msgspec.Struct, frozen=True, gc=False):
    """The offerings in one domain, from the NodePools of one weight, that suit a group of pods."""

    weight_rank: int
    mask: OfferingMask
    requirements: Requirements
    """The requirements for its nodes: the pods' term, and the domain's labels."""
    relative_price: float
    """How expensive these offerings are, where 1.0 is the cheapest domain."""
    term_index: int = 0
    """The index of the term that the offerings meet. Earlier terms are preferred."""


OfferingsByDomain = Mapping[NodeDomains, DomainOfferings]


class _Query(msgspec.Struct, frozen=True, gc=False):
    """Which domains of one weight rank suit some pods? Groups that differ only in their requests share a query."""

    weight_rank: int
    rules: PodRules
    level_index: int
    topology_keys: tuple[str, ...]


def _cached[*Args, Result](
    method: Callable[[DomainFinder, *Args], Result],
) -> Callable[[DomainFinder, *Args], Result]:
    """Cache a method's results by its positional arguments, for the life of the finder. Callers must not edit them."""

    def cached_method(finder: DomainFinder, /, *args: *Args) -> Result:
        key = (method, args)
        if key not in finder.cache:
            finder.cache[key] = method(finder, *args)
        return cast("Result", finder.cache[key])

    return cached_method


class DomainFinder(msgspec.Struct, frozen=True):
    """Finds the domains in which new nodes can be launched for a pod. Build a new one when the limits have changed."""

    offering_indexes: Sequence[OfferingIndex]
    """One index for each weight rank."""
    launchable_masks: Sequence[OfferingMask]
    """For each weight rank, the offerings that may be launched now."""
    daemon_rules: Sequence[HostRule] = ()
    """For each DaemonSet, its pods' host ports and anti-affinity, in the order of each index's ``daemon_masks``."""
    best_effort: bool = False
    """Whether the minValues policy is BestEffort."""
    cache: dict[Hashable, object] = msgspec.field(default_factory=dict)
    """The results of the ``_cached`` methods."""

    def launchable_for(
        self, group: PodGroup, level_index: int, topology_keys: tuple[str, ...]
    ) -> list[OfferingsByDomain]:
        """Return, for each weight rank, the domains in which a node can be launched for a pod of the group.

        Each domain maps to the offerings of the first term that has a large enough offering there. Its ``mask`` still
        includes the offerings that are too small, so that groups of any size can share it.
        """
        domains_by_rank: list[OfferingsByDomain] = []
        for rank, offerings in enumerate(self.offering_indexes):
            large_enough = offerings.mask_fitting(offerings.to_vector(group.requests)) & self.launchable_masks[rank]
            query = _Query(rank, group.rules, level_index, topology_keys)
            domains_by_rank.append(self._fitting_domains(query, large_enough) if large_enough else {})
        return domains_by_rank

    def pods_per_node(self, domain_offerings: DomainOfferings, group: PodGroup, max_pods: int) -> int:
        """Return how many pods of the group fit on the largest of these offerings, at most ``max_pods``."""
        offerings = self.offering_indexes[domain_offerings.weight_rank]
        pod_requests = offerings.to_vector(group.requests)
        for pod_count in range(max_pods):
            requests_with_one_more = tuple([amount * (pod_count + 1) for amount in pod_requests])
            if not domain_offerings.mask & offerings.mask_fitting(requests_with_one_more):
                return pod_count
        return max_pods

    def tolerated_mask(self, rank: int, rules: PodRules, level: PreferenceLevel) -> OfferingMask:
        """Return the offerings of the pools whose taints the pods tolerate. The level decides on PreferNoSchedule."""
        return self._mask_tolerated_by(rank, rules.tolerations, level.avoids_soft_taints)

    @_cached
    def _fitting_domains(self, query: _Query, large_enough: OfferingMask) -> OfferingsByDomain:
        """Return the domains that have suitable offerings in ``large_enough``: one, or as many as minValues asks."""
        domains: dict[NodeDomains, DomainOfferings] = {}
        for term_domains in self._domains_by_term(query):
            for domain, domain_offerings in term_domains.items():
                if domain in domains:
                    continue  # an earlier term is met there
                mask = domain_offerings.mask & large_enough
                if mask and self._meets_min_values(query.weight_rank, mask):
                    domains[domain] = domain_offerings
        return domains

    @_cached
    def _domains_by_term(self, query: _Query) -> Sequence[OfferingsByDomain]:
        """Return, for each of the pods' terms, the domains that have offerings for them, ignoring their size."""
        rank = query.weight_rank
        offerings = self.offering_indexes[rank]
        level = query.rules.levels[query.level_index]
        host_rule = query.rules.host_rules[query.level_index]
        allowed = self.launchable_masks[rank] & self.tolerated_mask(rank, query.rules, level)
        allowed &= mask_without_daemon_conflicts(offerings, self.daemon_rules, host_rule)

        domains_by_term = []
        for term_index, term in enumerate(level.alternatives):
            domains: dict[NodeDomains, DomainOfferings] = {}
            for part in self._split(rank, offerings.mask_matching(term) & allowed, query.topology_keys):
                # An offering may leave a label open, and so match both the term and a domain that contradicts it.
                requirements = term & part.requirements
                if requirements.conflicting_key is None:
                    domains[part.domain] = DomainOfferings(
                        rank, part.mask, requirements, part.relative_price, term_index
                    )
            domains_by_term.append(domains)
        return domains_by_term

    @_cached
    def _split(self, rank: int, mask: OfferingMask, topology_keys: tuple[str, ...]) -> Sequence[DomainPart]:
        return split_by_domain(self.offering_indexes[rank], mask, topology_keys)

    @_cached
    def _meets_min_values(self, rank: int, mask: OfferingMask) -> bool:
        return meets_min_values(self.offering_indexes[rank], mask, best_effort=self.best_effort)

    @_cached
    def _mask_tolerated_by(
        self, rank: int, tolerations: tuple[Toleration, ...], avoids_soft_taints: bool
    ) -> OfferingMask:
        def tolerates(taints: tuple[Taint, ...]) -> bool:
            return first_untolerated_taint(tolerations, taints, soft=avoids_soft_taints) is None

        return mask_of_tolerated_pools(self.offering_indexes[rank], tolerates)
