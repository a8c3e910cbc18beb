"""Finds the topology domains (such as zones) in which nodes could be bought for a pod, and their offerings."""

from collections.abc import Sequence
from itertools import product
from typing import Final, NamedTuple

import msgspec

from agent.core.provisioning.offerings import OfferingIndex, union
from agent.core.provisioning.packing import Packing
from agent.core.scheduling.host_rules import EMPTY, FREE, HostRule
from agent.core.scheduling.pod_groups import PodGroup, PodRules
from agent.core.scheduling.preferences import Level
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
        holding = [offerings.with_room_for(offerings.vector(group.requests)) for offerings in self.offerings]
        return [
            self._domains_with_room(weight, group.rules, level, keys, holding[weight] & mask)
            for weight, mask in enumerate(self.open)
        ]

    def _domains_with_room(
        self, weight: int, rules: PodRules, level: int, keys: tuple[str, ...], holding: int
    ) -> dict[Values, DomainOfferings]:
        """Return the domains in which a large enough node can be launched for the pod, each with its offerings.

        ``holding`` is the mask of the offerings that are large enough. A domain is left out if too few of them remain
        to meet minValues.
        """
        key = (weight, rules, level, keys, holding)
        if key not in self._with_room:
            packing = Packing(self.offerings[weight], (), best_effort=self.best_effort)
            domains: dict[Values, DomainOfferings] = {}
            for alternative in self._domains_by_alternative(weight, rules, level, keys) if holding else ():
                for values, where in alternative.items():
                    mask = where.offerings & holding
                    if values not in domains and mask and packing.meeting_min_values(mask, mask):
                        domains[values] = where
            self._with_room[key] = domains
        return self._with_room[key]

    def _domains_by_alternative(
        self, weight: int, rules: PodRules, level: int, keys: tuple[str, ...]
    ) -> list[dict[Values, DomainOfferings]]:
        """Return the domains in which these pods could get a new node, ignoring the pods' size.

        The result has one mapping for each of the pods' node affinity terms.
        """
        key = (weight, rules, level, keys)
        if key not in self._by_alternative:
            offerings, terms = self.offerings[weight], rules.levels[level]
            usable = self.open[weight] & self.tolerated(weight, rules, terms)
            usable &= self._compatible_with_daemons(offerings, rules.hosts[level])
            self._by_alternative[key] = [
                {
                    part.values: DomainOfferings(weight, part.offerings, both, part.price, turn)
                    for part in self._split_by_domain(weight, offerings.select(alternative) & usable, keys)
                    # An offering may leave a label open, and so match both although they conflict with each other.
                    if (both := alternative & part.domain).conflict is None
                }
                for turn, alternative in enumerate(terms.alternatives)
            ]
        return self._by_alternative[key]

    def _split_by_domain(self, weight: int, mask: int, keys: tuple[str, ...]) -> list[_DomainPart]:
        """Split the offerings in ``mask`` by the values of the topology keys; return the non-empty parts."""
        key = (weight, mask, keys)
        if key not in self._parts:
            offerings, parts = self.offerings[weight], []
            for values in product(*([*sorted(offerings.values(mask, k)), None] for k in keys)) if mask else ():
                pairs = zip(keys, values, strict=True)
                domain = Requirements({k: ABSENT if value is None else exactly(value) for k, value in pairs})
                if there := offerings.select(domain) & mask:
                    parts.append(_DomainPart(values, domain, there, _usual_price(offerings, there) if keys else 1.0))
            least = min((part.price for part in parts), default=1.0) or 1.0
            self._parts[key] = [part._replace(price=round(part.price / least, 2)) for part in parts]
        return self._parts[key]

    def pods_per_node(self, where: DomainOfferings, group: PodGroup, limit: int) -> int:
        """Return how many pods of the group fit on one new node in the domain ``where``, at most ``limit``."""
        offerings = self.offerings[where.weight]
        amounts = offerings.vector(group.requests)
        count = 0
        while count < limit and where.offerings & offerings.with_room_for(tuple([a * (count + 1) for a in amounts])):
            count += 1
        return count

    def universe(self, key: str, node_filter: NodeFilter) -> frozenset[str]:
        """Return all values that the label ``key`` could have on new nodes that pass the filter.

        A topology spread constraint counts these domains even while they have no node.
        """
        domains: set[str] = set()
        for offerings in self.offerings:
            templates = enumerate(offerings.templates)
            masks = (
                offerings.mask_of_template(number) for number, t in templates if node_filter.tolerates(t.pool.taints)
            )
            tolerated = union(masks)
            for alternative in node_filter.alternatives or (Requirements(),):
                values = offerings.values(offerings.select(alternative) & tolerated & offerings.every, key)
                domains |= {value for value in values if alternative.get(key).allows(value)}
        return frozenset(domains)

    def deciding_keys(self, node_filter: NodeFilter) -> frozenset[str]:
        """Return the label keys that the filter's node affinity tests, apart from the host name.

        Returns an empty set if every new node would pass the filter anyway.
        """
        keys = frozenset(key for alternative in node_filter.alternatives for key, _ in alternative) - {names.HOSTNAME}
        passing = (
            (offerings, union(offerings.select(alternative) for alternative in node_filter.alternatives))
            for offerings in self.offerings
        )
        return keys if keys and any(offerings.every & ~mask for offerings, mask in passing) else frozenset()

    def counts(self, node_filter: NodeFilter, where: DomainOfferings) -> bool:
        """Return whether a topology spread constraint would count new nodes in the domain ``where``.

        ``node_filter`` holds the constraint's conditions on node taints and node affinity.
        """
        offerings = self.offerings[where.weight]
        pools = (
            {offerings.listed[n].template for n in range(len(offerings.listed)) if where.offerings >> n & 1}
            if node_filter.tolerations
            else ()
        )
        if not all(node_filter.tolerates(offerings.templates[number].pool.taints) for number in pools):
            return False
        return not node_filter.alternatives or any(
            alternative.overlaps(where.required) and offerings.select(alternative & where.required) & where.offerings
            for alternative in node_filter.alternatives
        )

    def tolerated(self, weight: int, rules: PodRules, level: Level) -> int:
        """Return the mask of the offerings of pools whose taints the pods tolerate."""

        def repelled(taints: tuple[Taint, ...]) -> bool:
            return rules.repelled_by(taints, soft=level.minds_soft_taints) is not None

        offerings, key = self.offerings[weight], (weight, (rules.example.tolerations, level.minds_soft_taints))
        if key not in self._tolerated:
            templates = enumerate(offerings.templates)
            masks = (offerings.mask_of_template(number) for number, t in templates if not repelled(t.pool.taints))
            self._tolerated[key] = union(masks)
        return self._tolerated[key]

    def _compatible_with_daemons(self, offerings: OfferingIndex, rule: HostRule) -> int:
        """Return a mask of the offerings on which the pod does not conflict with a DaemonSet pod.

        Conflicts come from host ports or anti-affinity.
        """
        if rule is FREE:
            return -1
        alone = HostRule(rule.matches, rule.caps)
        clashes = (not EMPTY.plus(daemon, 1).room(alone, 1) for daemon in self.daemons)
        return ~union(running for running, clash in zip(offerings.running, clashes, strict=True) if clash)


def _usual_price(offerings: OfferingIndex, mask: int) -> float:
    """Return the lowest price of one core with 4 GiB of memory, among the offerings in ``mask``.

    The price is that pod's share of a node that is filled with such pods.
    """
    amounts = offerings.vector(USUAL)
    rooms = ((offerings.listed[n].price, offerings.free[n]) for n in offerings.efficient(mask, amounts))
    return min(price * max(a / max(free[d], 1) for d, a in enumerate(amounts) if a) for price, free in rooms)
