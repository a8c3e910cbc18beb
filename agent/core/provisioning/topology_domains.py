"""Finds the topology domains, such as zones, in which a new node could be launched for a pod.

A pod with topology spread or pod (anti-)affinity is assigned to a domain before its node is chosen. For that,
``node_or_zone_choice`` has to know which domains have a suitable offering, and how expensive each is. This module
splits the offerings by domain, and caches the results, since many pods ask the same question.

Terms:

* A *domain* is a tuple with one label value for each topology key. For the keys (zone, capacity type), one domain is
  ``("us-east-1a", "spot")``. None stands for nodes without the label. With no keys, the only domain is ``()``.
* A *weight rank* numbers the distinct NodePool weights. 0 is the highest weight.
* A *mask* is a set of offerings, as the bits of an int.
* A *level* says which of a pod's preferences apply: level 0 has all of them, and the last level has none.
* The *alternatives* of a pod or a filter are its node affinity terms, of which a node must meet one.
"""

from collections.abc import Callable, Sequence
from itertools import product
from typing import Final, NamedTuple

import msgspec

from agent.core.provisioning.bin_packing.offering_index import ALL_OFFERINGS, OfferingIndex, OfferingMask, union
from agent.core.provisioning.bin_packing.problem import PackingProblem
from agent.core.scheduling.equivalent_pods import PodGroup, PodRules
from agent.core.scheduling.hostname_constraints import EMPTY_HOST, NO_HOST_RULE, HostRule
from agent.core.scheduling.preference_relaxation import PreferenceLevel
from agent.core.scheduling.requirements import ABSENT, Requirements, exactly
from agent.core.scheduling.topology import NodeDomains, NodeFilter
from agent.model import names
from agent.model.kubernetes import Taint
from agent.model.resources import Resources

_REFERENCE_POD: Final = Resources(cpu_milli=1000, memory_bytes=4 << 30, pods=1)
"""Domains are compared by the price of this pod, with 1 CPU and 4 GiB, so that no real pod changes what others get."""


class DomainOfferings(msgspec.Struct, frozen=True, gc=False):
    """The offerings in one domain, from the NodePools of one weight, that suit a group of pods."""

    weight_rank: int
    mask: OfferingMask
    requirements: Requirements
    """The requirements for its nodes: the pods' node affinity term, and the domain's labels."""
    relative_price: float
    """The price of the reference pod here, divided by that in the cheapest domain."""
    term_index: int = 0
    """The index of the node affinity term that the offerings meet. Earlier terms are preferred."""


class _DomainPart(NamedTuple):
    """The part of some offerings that lies in one domain."""

    values: NodeDomains
    requirements: Requirements
    """``values`` expressed as requirements."""
    mask: OfferingMask
    price: float
    """The price of the reference pod here. ``_split_by_domain`` returns it divided by that in the cheapest domain."""


_OfferingsByDomain = dict[NodeDomains, DomainOfferings]


class DomainFinder(msgspec.Struct):
    """Finds the domains in which new nodes can be launched for a pod. Build a new one when the limits have changed."""

    offering_indexes: Sequence[OfferingIndex]
    """One index for each weight rank."""
    launchable_masks: list[OfferingMask]
    """For each weight rank, the offerings that may be launched now."""
    daemon_rules: Sequence[HostRule] = ()
    """For each DaemonSet, its pods' host ports and anti-affinity, in the order of each index's ``daemon_masks``."""
    best_effort: bool = False
    """Whether the minValues policy is BestEffort."""

    # Each cache is keyed by the arguments of the method that fills it. None is ever cleared, so the fields above must
    # not change. Callers get the cached objects themselves, and must not modify them.
    _by_term_cache: dict[tuple[int, PodRules, int, tuple[str, ...]], list[_OfferingsByDomain]] = {}
    _fitting_cache: dict[tuple[int, PodRules, int, tuple[str, ...], OfferingMask], _OfferingsByDomain] = {}
    _split_cache: dict[tuple[int, OfferingMask, tuple[str, ...]], list[_DomainPart]] = {}
    _tolerated_cache: dict[tuple[int, object, bool], OfferingMask] = {}
    """By weight rank, the pods' tolerations, and whether PreferNoSchedule taints count."""

    def launchable_for(self, group: PodGroup, level: int, topology_keys: tuple[str, ...]) -> list[_OfferingsByDomain]:
        """Return, for each weight rank, the domains in which a node can be launched for a pod of the group.

        Each domain maps to the offerings of the first node affinity term that has a large enough offering there.
        Its ``mask`` still includes the offerings that are too small, so that groups of any size can share it.
        """
        domains_by_rank = []
        for rank, offerings in enumerate(self.offering_indexes):
            large_enough = offerings.mask_fitting(offerings.to_vector(group.requests)) & self.launchable_masks[rank]
            domains_by_rank.append(self._fitting_domains(rank, group.rules, level, topology_keys, large_enough))
        return domains_by_rank

    def _fitting_domains(
        self, rank: int, rules: PodRules, level: int, topology_keys: tuple[str, ...], large_enough: OfferingMask
    ) -> _OfferingsByDomain:
        """Return the domains that have suitable offerings in ``large_enough``: one, or as many as minValues asks."""
        if not large_enough:
            return {}
        key = (rank, rules, level, topology_keys, large_enough)
        if key in self._fitting_cache:
            return self._fitting_cache[key]

        # A packing problem without pods, only for its check of minValues.
        empty_problem = PackingProblem(self.offering_indexes[rank], (), best_effort=self.best_effort)
        domains: _OfferingsByDomain = {}
        for term_domains in self._domains_by_term(rank, rules, level, topology_keys):
            for values, domain_offerings in term_domains.items():
                if values in domains:
                    continue  # an earlier term of the node affinity is met there
                mask = domain_offerings.mask & large_enough
                if mask and empty_problem.narrow_to_min_values(mask, first_pod_mask=mask):
                    domains[values] = domain_offerings
        self._fitting_cache[key] = domains
        return domains

    def _domains_by_term(
        self, rank: int, rules: PodRules, level: int, topology_keys: tuple[str, ...]
    ) -> list[_OfferingsByDomain]:
        """Return, for each node affinity term, the domains that have offerings for these pods, ignoring their size."""
        key = (rank, rules, level, topology_keys)
        if key in self._by_term_cache:
            return self._by_term_cache[key]

        offerings = self.offering_indexes[rank]
        constraints = rules.levels[level]
        usable = self.launchable_masks[rank] & self.tolerated_mask(rank, rules, constraints)
        usable &= self._compatible_with_daemons(offerings, rules.host_rules[level])
        domains_by_term = []
        for term_index, term in enumerate(constraints.alternatives):
            domains: _OfferingsByDomain = {}
            for part in self._split_by_domain(rank, offerings.mask_matching(term) & usable, topology_keys):
                # An offering may leave a label open, and so match both the term and a domain that contradicts it.
                requirements = term & part.requirements
                if requirements.conflicting_key is None:
                    domains[part.values] = DomainOfferings(rank, part.mask, requirements, part.price, term_index)
            domains_by_term.append(domains)
        self._by_term_cache[key] = domains_by_term
        return domains_by_term

    def _split_by_domain(self, rank: int, mask: OfferingMask, topology_keys: tuple[str, ...]) -> list[_DomainPart]:
        """Split the offerings in ``mask`` by domain. Return the non-empty parts, priced relative to the cheapest."""
        if not mask:
            return []
        key = (rank, mask, topology_keys)
        if key in self._split_cache:
            return self._split_cache[key]

        offerings = self.offering_indexes[rank]
        # None stands for the nodes that lack the label.
        values_by_key = [[*sorted(offerings.label_values(mask, topology_key)), None] for topology_key in topology_keys]
        parts = []
        for values in product(*values_by_key):
            requirements = _as_requirements(topology_keys, values)
            part_mask = offerings.mask_matching(requirements) & mask
            if part_mask:
                price = _reference_pod_price(offerings, part_mask) if topology_keys else 1.0
                parts.append(_DomainPart(values, requirements, part_mask, price))

        # Prices are rounded, so that a difference of less than a percent does not decide between domains.
        lowest_price = min((part.price for part in parts), default=1.0) or 1.0
        self._split_cache[key] = [part._replace(price=round(part.price / lowest_price, 2)) for part in parts]
        return self._split_cache[key]

    def pods_per_node(self, domain_offerings: DomainOfferings, group: PodGroup, max_pods: int) -> int:
        """Return how many pods of the group fit on the largest of these offerings, at most ``max_pods``."""
        offerings = self.offering_indexes[domain_offerings.weight_rank]
        pod_requests = offerings.to_vector(group.requests)
        for pod_count in range(max_pods):
            requests_with_one_more = tuple([amount * (pod_count + 1) for amount in pod_requests])
            if not domain_offerings.mask & offerings.mask_fitting(requests_with_one_more):
                return pod_count
        return max_pods

    # A ``NodeFilter`` selects the nodes that a topology spread constraint counts, according to its nodeAffinityPolicy
    # and nodeTaintsPolicy. The next three methods apply it to nodes that do not exist yet.

    def possible_values(self, topology_key: str, node_filter: NodeFilter) -> frozenset[str]:
        """Return all values that the label could have on new nodes that pass the filter.

        A topology spread constraint counts these domains even while they have no node.
        """
        alternatives = node_filter.alternatives or (Requirements(),)
        possible: set[str] = set()
        for offerings in self.offering_indexes:
            tolerated = _mask_of_tolerated_pools(offerings, node_filter.tolerates)
            for alternative in alternatives:
                mask = offerings.mask_matching(alternative) & tolerated & offerings.usable_mask
                values = offerings.label_values(mask, topology_key)
                possible |= {value for value in values if alternative.get(topology_key).allows(value)}
        return frozenset(possible)

    def keys_tested_by(self, node_filter: NodeFilter) -> frozenset[str]:
        """Return the label keys that the filter's node affinity tests, apart from the host name.

        Returns an empty set if every new node would pass the filter anyway.
        """
        keys: set[str] = set()
        for alternative in node_filter.alternatives:
            keys.update(key for key, _ in alternative)
        keys.discard(names.HOSTNAME)
        if not keys:
            return frozenset()

        for offerings in self.offering_indexes:
            passing = union(map(offerings.mask_matching, node_filter.alternatives))
            if offerings.usable_mask & ~passing:
                return frozenset(keys)
        return frozenset()

    def passes_filter(self, domain_offerings: DomainOfferings, node_filter: NodeFilter) -> bool:
        """Return whether a topology spread constraint with this filter would count a new node from these offerings."""
        offerings = self.offering_indexes[domain_offerings.weight_rank]
        mask = domain_offerings.mask
        # One untolerated pool is enough to fail, whereas one offering that meets the node affinity is enough to pass.
        if node_filter.tolerations and mask & ~_mask_of_tolerated_pools(offerings, node_filter.tolerates):
            return False  # the node might come from a pool that the constraint ignores
        if not node_filter.alternatives:
            return True
        for alternative in node_filter.alternatives:
            if not alternative.overlaps(domain_offerings.requirements):
                continue
            if offerings.mask_matching(alternative & domain_offerings.requirements) & mask:
                return True
        return False

    def tolerated_mask(self, rank: int, rules: PodRules, level: PreferenceLevel) -> OfferingMask:
        """Return the offerings of the pools whose taints the pods tolerate. The level decides on PreferNoSchedule."""

        def tolerates(taints: tuple[Taint, ...]) -> bool:
            return rules.untolerated_taint(taints, soft=level.avoids_soft_taints) is None

        key = (rank, rules.tolerations, level.avoids_soft_taints)
        if key not in self._tolerated_cache:
            self._tolerated_cache[key] = _mask_of_tolerated_pools(self.offering_indexes[rank], tolerates)
        return self._tolerated_cache[key]

    def _compatible_with_daemons(self, offerings: OfferingIndex, host_rule: HostRule) -> OfferingMask:
        """Return the offerings on which no DaemonSet pod conflicts with the pod, by host ports or anti-affinity."""
        if host_rule is NO_HOST_RULE:
            return ALL_OFFERINGS
        # The pod's affinity and preferences are left out, because they are no conflicts.
        conflicts_only = HostRule(host_rule.matching_selectors, host_rule.caps)
        compatible = ALL_OFFERINGS
        for daemon_rule, daemon_mask in zip(self.daemon_rules, offerings.daemon_masks, strict=True):
            node_with_daemon = EMPTY_HOST.with_pods(daemon_rule, 1)
            if not node_with_daemon.count_fitting(conflicts_only, 1):
                compatible &= ~daemon_mask
        return compatible


def _as_requirements(topology_keys: tuple[str, ...], values: NodeDomains) -> Requirements:
    """Return the requirements that select the nodes of one domain."""
    labels = zip(topology_keys, values, strict=True)
    return Requirements({key: ABSENT if value is None else exactly(value) for key, value in labels})


def _mask_of_tolerated_pools(offerings: OfferingIndex, tolerates: Callable[[tuple[Taint, ...]], bool]) -> OfferingMask:
    mask = 0
    for template_index, template in enumerate(offerings.templates):
        if tolerates(template.pool.taints):
            mask |= offerings.mask_of_template(template_index)
    return mask


def _reference_pod_price(offerings: OfferingIndex, mask: OfferingMask) -> float:
    """Return the lowest price of the reference pod among the offerings in ``mask``, in nano-dollars per hour.

    The price is that pod's share of a node that is filled with such pods. The scarcest resource decides: on a node with
    4 CPUs and 8 GiB free, it is memory, and the share is 1/2.
    """
    requests = offerings.to_vector(_REFERENCE_POD)
    prices = []
    for bit in offerings.non_dominated(mask, requests):
        capacity = offerings.free_capacity[bit]
        share = max(amount / max(capacity[dimension], 1) for dimension, amount in enumerate(requests) if amount)
        prices.append(offerings.by_price[bit].price * share)
    return min(prices)
