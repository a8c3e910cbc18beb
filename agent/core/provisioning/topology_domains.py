"""Finds the topology domains (such as zones) in which nodes could be bought for a pod, and their offerings."""

from collections.abc import Callable, Sequence
from itertools import product
from typing import Final, NamedTuple

import msgspec

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex, union
from agent.core.provisioning.bin_packing.problem import Packing
from agent.core.scheduling.equivalent_pods import PodGroup, PodRules
from agent.core.scheduling.hostname_constraints import EMPTY, FREE, HostRule
from agent.core.scheduling.preference_relaxation import Level
from agent.core.scheduling.requirements import ABSENT, Requirements, exactly
from agent.core.scheduling.topology import NodeFilter, Values
from agent.model import names
from agent.model.kubernetes import Taint
from agent.model.resources import Resources

USUAL: Final = Resources(1000, 4 << 30, 1)
"""The resources whose price is compared between domains. Fixed, so that one pod cannot change what others get."""


class DomainOfferings(msgspec.Struct, frozen=True, gc=False):
    """The offerings in one topology domain that suit a group of pods."""

    weight: int
    """The rank of its pools by weight: 0 is the highest weight."""
    offerings: int
    required: Requirements
    """The requirements for its nodes, including the domain's labels."""
    price: float
    """The lowest price of ``USUAL`` resources here, relative to the cheapest domain."""
    turn: int = 0
    """The index of the node affinity alternative that it meets."""


class _DomainPart(NamedTuple):
    """The offerings of one domain."""

    values: Values
    domain: Requirements
    """``values`` expressed as requirements."""
    offerings: int
    price: float
    """The lowest price of ``USUAL`` resources here, relative to the cheapest domain."""


class Domains(msgspec.Struct):
    """Finds the topology domains, such as zones, in which new nodes can be launched for a pod.

    A domain is a tuple with one label value for each topology key. A mask is an int with one bit for each offering. The
    parameter ``weight`` is an index that selects all NodePools of one weight; 0 is the highest weight.
    """

    offerings: Sequence[OfferingIndex]
    open: list[int]
    """For each weight, the mask of the offerings that may be bought now."""
    daemons: Sequence[HostRule] = ()
    """The host rule of each DaemonSet's pods."""
    best_effort: bool = False
    _by_alternative: dict[tuple[int, PodRules, int, tuple[str, ...]], list[dict[Values, DomainOfferings]]] = {}
    _with_room: dict[tuple[int, PodRules, int, tuple[str, ...], int], dict[Values, DomainOfferings]] = {}
    _parts: dict[tuple[int, int, tuple[str, ...]], list[_DomainPart]] = {}
    _tolerated: dict[tuple[int, object], int] = {}

    def of(self, group: PodGroup, level: int, keys: tuple[str, ...]) -> list[dict[Values, DomainOfferings]]:
        """Return the domains in which a node can be launched for a pod of the group, one mapping per NodePool weight.

        Each domain maps to its suitable offerings. They meet the first node affinity term that leaves room for the pod.
        """
        by_weight = []
        for weight, offerings in enumerate(self.offerings):
            large_enough = offerings.with_room_for(offerings.vector(group.requests)) & self.open[weight]
            by_weight.append(self._domains_with_room(weight, group.rules, level, keys, large_enough))
        return by_weight

    def _domains_with_room(
        self, weight: int, rules: PodRules, level: int, keys: tuple[str, ...], holding: int
    ) -> dict[Values, DomainOfferings]:
        """Return the domains in which a large enough node can be launched for the pod, each with its offerings.

        ``holding`` is the mask of the offerings that are large enough. A domain is left out if too few of them remain
        to meet minValues.
        """
        if not holding:
            return {}
        key = (weight, rules, level, keys, holding)
        if key in self._with_room:
            return self._with_room[key]
        packing = Packing(self.offerings[weight], (), best_effort=self.best_effort)
        domains = dict[Values, DomainOfferings]()
        for alternative in self._domains_by_alternative(weight, rules, level, keys):
            for values, domain in alternative.items():
                if values in domains:
                    continue  # an earlier term of the node affinity is met there
                mask = domain.offerings & holding
                if mask and packing.meeting_min_values(mask, mask):
                    domains[values] = domain
        self._with_room[key] = domains
        return domains

    def _domains_by_alternative(
        self, weight: int, rules: PodRules, level: int, keys: tuple[str, ...]
    ) -> list[dict[Values, DomainOfferings]]:
        """Return the domains in which these pods could get a new node, ignoring the pods' size.

        The result has one mapping for each of the pods' node affinity terms.
        """
        key = (weight, rules, level, keys)
        if key in self._by_alternative:
            return self._by_alternative[key]
        offerings = self.offerings[weight]
        terms = rules.levels[level]
        usable = self.open[weight] & self.tolerated(weight, rules, terms)
        usable &= self._compatible_with_daemons(offerings, rules.hosts[level])
        by_alternative = []
        for position, alternative in enumerate(terms.alternatives):
            domains = dict[Values, DomainOfferings]()
            for part in self._split_by_domain(weight, offerings.select(alternative) & usable, keys):
                # An offering may leave a label open, and so match both although they conflict with each other.
                required = alternative & part.domain
                if required.conflict is None:
                    domains[part.values] = DomainOfferings(weight, part.offerings, required, part.price, position)
            by_alternative.append(domains)
        self._by_alternative[key] = by_alternative
        return by_alternative

    def _split_by_domain(self, weight: int, mask: int, keys: tuple[str, ...]) -> list[_DomainPart]:
        """Split the offerings in ``mask`` by the values of the topology keys; return the non-empty parts."""
        if not mask:
            return []
        key = (weight, mask, keys)
        if key in self._parts:
            return self._parts[key]
        offerings = self.offerings[weight]
        # None stands for the nodes that lack the label.
        values_by_key = [[*sorted(offerings.values(mask, label)), None] for label in keys]
        parts = list[_DomainPart]()
        for values in product(*values_by_key):
            domain = _as_requirements(keys, values)
            in_domain = offerings.select(domain) & mask
            if in_domain:
                price = _usual_price(offerings, in_domain) if keys else 1.0
                parts.append(_DomainPart(values, domain, in_domain, price))
        # Prices are rounded, so that a difference of less than a percent does not decide between domains.
        cheapest = min((part.price for part in parts), default=1.0) or 1.0
        self._parts[key] = [part._replace(price=round(part.price / cheapest, 2)) for part in parts]
        return self._parts[key]

    def pods_per_node(self, where: DomainOfferings, group: PodGroup, limit: int) -> int:
        """Return how many pods of the group fit on one new node in the domain ``where``, at most ``limit``."""
        offerings = self.offerings[where.weight]
        amounts = offerings.vector(group.requests)
        for count in range(limit):
            with_one_more = tuple([amount * (count + 1) for amount in amounts])
            if not where.offerings & offerings.with_room_for(with_one_more):
                return count
        return limit

    def universe(self, key: str, node_filter: NodeFilter) -> frozenset[str]:
        """Return all values that the label ``key`` could have on new nodes that pass the filter.

        A topology spread constraint counts these domains even while they have no node.
        """
        domains: set[str] = set()
        for offerings in self.offerings:
            tolerated = _of_tolerated_pools(offerings, node_filter.tolerates)
            for alternative in node_filter.alternatives or (Requirements(),):
                values = offerings.values(offerings.select(alternative) & tolerated & offerings.every, key)
                domains |= {value for value in values if alternative.get(key).allows(value)}
        return frozenset(domains)

    def deciding_keys(self, node_filter: NodeFilter) -> frozenset[str]:
        """Return the label keys that the filter's node affinity tests, apart from the host name.

        Returns an empty set if every new node would pass the filter anyway.
        """
        keys = frozenset(key for alternative in node_filter.alternatives for key, _ in alternative) - {names.HOSTNAME}
        if not keys:
            return keys
        for offerings in self.offerings:
            passing = union(map(offerings.select, node_filter.alternatives))
            if offerings.every & ~passing:
                return keys
        return frozenset()

    def counts(self, node_filter: NodeFilter, where: DomainOfferings) -> bool:
        """Return whether a topology spread constraint would count new nodes in the domain ``where``.

        ``node_filter`` holds the constraint's conditions on node taints and node affinity.
        """
        offerings = self.offerings[where.weight]
        if node_filter.tolerations and where.offerings & ~_of_tolerated_pools(offerings, node_filter.tolerates):
            return False  # the node might come from a pool that the constraint ignores
        if not node_filter.alternatives:
            return True
        for alternative in node_filter.alternatives:
            if not alternative.overlaps(where.required):
                continue
            if offerings.select(alternative & where.required) & where.offerings:
                return True
        return False

    def tolerated(self, weight: int, rules: PodRules, level: Level) -> int:
        """Return the mask of the offerings of pools whose taints the pods tolerate."""

        def tolerates(taints: tuple[Taint, ...]) -> bool:
            return rules.repelled_by(taints, soft=level.minds_soft_taints) is None

        key = (weight, (rules.example.tolerations, level.minds_soft_taints))
        if key not in self._tolerated:
            self._tolerated[key] = _of_tolerated_pools(self.offerings[weight], tolerates)
        return self._tolerated[key]

    def _compatible_with_daemons(self, offerings: OfferingIndex, rule: HostRule) -> int:
        """Return a mask of the offerings on which the pod does not conflict with a DaemonSet pod.

        Conflicts come from host ports or anti-affinity.
        """
        compatible = -1  # all bits are set
        if rule is FREE:
            return compatible
        conflicts_only = HostRule(rule.matches, rule.caps)
        for daemon, runs_on in zip(self.daemons, offerings.running, strict=True):
            if not EMPTY.plus(daemon, 1).room(conflicts_only, 1):
                compatible &= ~runs_on
        return compatible


def _as_requirements(keys: tuple[str, ...], values: Values) -> Requirements:
    """Return the requirements that select the nodes of one domain."""
    labels = zip(keys, values, strict=True)
    return Requirements({key: ABSENT if value is None else exactly(value) for key, value in labels})


def _of_tolerated_pools(offerings: OfferingIndex, tolerates: Callable[[tuple[Taint, ...]], bool]) -> int:
    """Return the mask of the offerings of the pools whose taints are tolerated."""
    mask = 0
    for number, template in enumerate(offerings.templates):
        if tolerates(template.pool.taints):
            mask |= offerings.mask_of_template(number)
    return mask


def _usual_price(offerings: OfferingIndex, mask: int) -> float:
    """Return the lowest price of one core with 4 GiB of memory, among the offerings in ``mask``.

    The price is that pod's share of a node that is filled with such pods.
    """
    amounts = offerings.vector(USUAL)
    prices = []
    for number in offerings.efficient(mask, amounts):
        free = offerings.free[number]
        share = max(amount / max(free[resource], 1) for resource, amount in enumerate(amounts) if amount)
        prices.append(offerings.listed[number].price * share)
    return min(prices)
