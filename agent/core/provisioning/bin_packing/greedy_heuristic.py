"""A greedy packing heuristic: fills one node after another with the pods that give the most value for its price.

The value of a unit of each resource comes from a linear programme that buys fractions of instances for all remaining
pods at the lowest price. A node repeatedly picks its least used resource and takes the largest fitting pod that is
dominated by it, so that no resource runs out long before the others. A few instance types are filled on trial. The one
with the most value for its price is bought, several times over if there are many such pods.

Pods that may use the fewest offerings go first, and others fill the gaps. If host rules (such as anti-affinity) force
more nodes than resources would, every node gets an equal share. Such pods are also divided among the zones in which
other pods need nodes anyway.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from math import ceil, inf
from operator import le, mul
from typing import Final, NamedTuple

import msgspec

from agent.core.provisioning.bin_packing.linear_programme import dual_prices, worth_of
from agent.core.provisioning.bin_packing.offering_index import Vector
from agent.core.provisioning.bin_packing.problem import NewNode, OpenNode, Packing
from agent.core.scheduling.hostname_constraints import HostRule

SLACK: Final = 0.03
"""A type is tried only if its price per value is within this fraction of the best type's."""
TRIED: Final = 5
"""How many types are tried for each node."""
SPARE: Final = 1.5
"""A type is tried only if it costs at most this many times the value of all remaining pods."""
REPEAT: Final = 3
"""If the remaining pods could fill n identical nodes, n divided by this number are bought at once."""
STALE: Final = 0.8
"""The demands are sorted again when the remaining pods have shrunk to this fraction."""
BLOCK: Final = 24
"""The number of demands in a block of a queue. A block is skipped if not even its smallest amounts fit."""
AHEAD: Final = 0.1
"""How far one resource may get ahead of the others in one step, as a fraction of the node's remaining room."""


def fill_nodes(packing: Packing, *, every: bool = False, least: int = 0, firsts: int = 1) -> list[NewNode]:
    """Pack the pods onto new nodes, filling one node at a time, and return the nodes.

    The pods with the narrowest choice of offerings are packed first. Pods that fit no offering are ignored.

    Args:
        packing: The pods and the offerings.
        every: Whether to try all instance types now and then. By default only the most promising types are tried.
        least: The minimum price of a node. It is ignored if all suitable types are cheaper.
        firsts: How many different pods to try as the first pod of each node.
    """
    demands, by_offerings = packing.demands, defaultdict[int, list[int]](list)
    for number, demand in enumerate(demands):
        if packing.with_room_for(demand):
            by_offerings[demand.offerings].append(number)
    turns = [[number] for numbers in by_offerings.values() for number in numbers if demands[number].host.needs]
    turns += [by_offerings[mask] for mask in sorted(by_offerings, key=lambda mask: (mask.bit_count(), mask))]
    left = [demand.count for demand in demands]
    nodes = list[NewNode]()
    for turn, served in enumerate(turns):
        mask = demands[served[0]].offerings
        reserved = _reserved_for_later_batches(packing, left, turns[turn:])
        for number, units in reserved.items():
            left[number] -= units
        sharing = [number for number, demand in enumerate(demands) if demand.offerings & mask and left[number]]
        nodes += _Filling(packing, left, sharing, frozenset(served), every, firsts).nodes(mask, least)
        for number, units in reserved.items():
            left[number] += units
    return nodes


def _reserved_for_later_batches(packing: Packing, left: Sequence[int], batches: Sequence[list[int]]) -> dict[int, int]:
    """Return how many units of each demand the first of the batches must leave for the later ones.

    Suppose that 90 pods each need a node of their own in any zone, and that each of three zones has a batch of other
    pods. If the first zone took all 90, the other zones would need further nodes. So each batch gets a share of such
    pods, in proportion to its own. ``left`` has the unplaced units of each demand.
    """
    demands = packing.demands
    # A pod that needs other pods on its node must be able to get any of them.
    if any(left[number] and demands[number].host.needs for number in batches[0]):
        return {}
    masks = [demands[batch[0]].offerings for batch in batches]
    sizes = [sum(left[number] for number in batch) for batch in batches]
    reserved: dict[int, int] = {}
    for later in range(1, len(batches)):
        if not sizes[0] or not masks[0] & masks[later]:
            continue
        capped = [number for number in batches[later] if left[number] and _limits_own_pods(demands[number].host)]
        if not capped:
            continue
        competing_units = sum(sizes[earlier] for earlier in range(later) if masks[earlier] & masks[later])
        # Many demands have a single unit, so each one's rounding error is carried over to the next.
        share = 0.0
        for number in capped:
            share += left[number] * sizes[0] / competing_units
            usable = min(left[number], ceil(share))
            share -= usable
            reserved[number] = left[number] - usable
    return reserved


def _limits_own_pods(rule: HostRule) -> bool:
    """Return whether the rule limits how many of its own pods share a node, as anti-affinity among replicas does."""
    return any(selector in rule.matches for selector, _ in (*rule.caps, *rule.wishes))


class _Type(NamedTuple):
    offering: int
    price: int
    free: Vector

    def holds(self, amounts: Iterable[float]) -> bool:
        return all(map(le, amounts, self.free))


class _Filling(msgspec.Struct):
    """Fills new nodes with one batch of pods, all of which may use the same offerings.

    A demand is a set of identical pods, given by its index in ``packing.demands``. The parameter ``total`` is the sum
    of the requests of the pods that are still unplaced.
    """

    packing: Packing
    left: list[int]
    """For each demand, the units that have no node yet."""
    sharing: list[int]
    """All demands that may use some of these offerings, most valuable first."""
    served: frozenset[int]
    """The demands of this batch. Each node starts with one of them; the others in ``sharing`` only fill gaps."""
    every: bool
    firsts: int
    prices: tuple[float, ...] = ()
    """The value of one unit of each resource."""
    scale: tuple[float, ...] = ()
    """For each resource, 1 divided by the total capacity that the linear programme buys."""
    bought: tuple[int, ...] = ()
    """The types that the linear programme last bought."""
    forced: bool = False
    """Whether host rules force more nodes than resources would."""
    capped_guests: list[int] = []
    """The demands of later batches whose host rule forces the number of nodes. Empty unless ``forced`` is set."""
    types: list[_Type] = []
    """The types worth trying, best first."""
    queues: list[list[int]] = []
    """For each resource, the demands for which it is the dominant resource, largest first."""
    negated: list[list[int]] = []
    """The amounts of that resource in each queue, negated so that they ascend and allow a binary search."""
    block_least: list[list[Vector]] = []
    """For each block of each queue, the smallest amount of each resource among its demands."""

    def nodes(self, mask: int, least: int) -> Iterator[NewNode]:
        """Yield new nodes until all pods of this batch are placed, and subtract the placed pods from ``self.left``.

        Only the offerings in ``mask`` are used. Types cheaper than ``least`` are avoided if possible.
        """
        demands, offerings = self.packing.demands, self.packing.offerings
        amounts = ([a * self.left[n] for a in demands[n].amounts] for n in self.sharing)
        total = tuple(map(sum, zip(*amounts, strict=True)))
        types = [_Type(n, offerings.listed[n].price, self.packing.usable(n)) for n in offerings.efficient(mask, total)]
        types = [t for t in types if t.price >= least] or types
        scale, before = self.scale, inf
        while firsts := list(islice((n for n in self.sharing if self.left[n] and n in self.served), self.firsts)):
            if sum(map(mul, total, scale)) <= before * STALE:
                self._sort_demands(total, types)
                scale, before = self.scale, sum(map(mul, total, self.scale))
            elif not self.forced:
                self._update_prices(total, types)
            node = self._best_node(total, types, firsts)
            if node is None:
                return
            times = max(1, min(self.left[n] // units for n, units in node.content.items()) // REPEAT)
            for n, units in node.content.items():
                self.left[n] -= units * times
                total = tuple([t - a * units * times for t, a in zip(total, demands[n].amounts, strict=True)])
            yield from [node.done()] * times

    def _update_prices(self, total: Vector, types: list[_Type]) -> float:
        """Solve the linear programme, then update the resource prices and the instance types worth trying.

        Returns the number of nodes in the solution, which may be fractional.
        """
        optimum = dual_prices(total, [(t.price, t.free) for t in types], self.bought)
        self.bought = tuple(optimum.bought)
        capacity = [sum(y * types[i].free[d] for i, y in optimum.bought.items()) for d in range(len(total))]
        self.prices, self.scale = optimum.prices, tuple([1.0 / amount if amount else 0.0 for amount in capacity])
        if not (self.every and self.types):
            rates = sorted((t.price / (worth_of(t.free, optimum.prices) or 1.0), t) for t in types)
            self.types = [t for rate, t in rates if rate <= rates[0][0] * (1 + SLACK) or self.every]
        return sum(optimum.bought.values())

    def _sort_demands(self, total: Vector, types: list[_Type]) -> None:
        """Prepare to fill the next nodes: update the resource prices, and sort the remaining demands by value.

        Also sorts each demand into the queue of the resource that it needs most.

        If anti-affinity forces the pods onto many nodes, ``self.types`` is narrowed to types that fit an even share of
        the pods.
        """
        demands, self.types = self.packing.demands, []
        self.sharing = [n for n in self.sharing if self.left[n]]
        by_resources = self._update_prices(total, types)
        apart, by_rules = self._tightest_cap()
        self.forced = by_rules > max(1.0, by_resources)
        if self.forced:
            at = next((i for i, t in enumerate(types) if t.holds([a / by_rules for a in total])), len(types) - 1)
            self.types = types[max(0, at - 1) : at + 1]
        self.sharing.sort(key=lambda n: (n not in self.served, n not in apart, -self._unit_value(n), n))
        self.capped_guests = [n for n in self.sharing if n in apart and n not in self.served] if self.forced else []
        self.queues = [[] for _ in total]
        for n in self.sharing:
            shares = list(map(mul, demands[n].amounts, self.scale))
            self.queues[shares.index(max(shares))].append(n)
        for d, queue in enumerate(self.queues):
            queue.sort(key=lambda n: -demands[n].amounts[d])
        self.negated = [[-demands[n].amounts[d] for n in queue] for d, queue in enumerate(self.queues)]
        self.block_least = [
            [
                tuple(map(min, zip(*(demands[n].amounts for n in queue[at : at + BLOCK]), strict=True)))
                for at in range(0, len(queue), BLOCK)
            ]
            for queue in self.queues
        ]

    def _unit_value(self, number: int) -> float:
        """Return the value of one unit of the demand."""
        if self.every:
            return self.packing.cost(number)
        return worth_of(self.packing.demands[number].amounts, self.prices)

    def _tightest_cap(self) -> tuple[set[int], float]:
        """Find the per-node pod limit, such as an anti-affinity, that forces the largest number of nodes.

        Returns (demands under that limit, number of nodes). Without any such limit, the result is (empty set, 0).
        """
        capped: defaultdict[tuple[int, int], dict[int, int]] = defaultdict(dict)
        for n in self.sharing:
            host = self.packing.demands[n].host
            for selector, cap in (*host.caps, *host.wishes):
                if selector in host.matches and cap:
                    capped[selector, cap][n] = self.left[n] * self.packing.demands[n].size
        most = max(capped, key=lambda k: (sum(capped[k].values()) / k[1], k), default=None)
        return (set(capped[most]), sum(capped[most].values()) / most[1]) if most is not None else (set(), 0.0)

    def _best_node(self, total: Vector, types: Sequence[_Type], firsts: Sequence[int]) -> OpenNode | None:
        """Fill one trial node for each of a few instance types, and return the best value for money, or None.

        The types tried are those in ``self.types``, plus the cheapest of ``types`` that holds all remaining pods. Each
        demand in ``firsts`` is tried as the first pod.

        If ``self.every`` is set, ``self.types`` is narrowed to the best few afterwards.
        """
        need = worth_of(total, self.prices)
        chosen = [t for t in self.types if t.price <= need * SPARE or self.forced]
        if not self.forced:
            chosen = (chosen if self.every else chosen[:TRIED]) + [t for t in types if t.holds(total)][:1]
        amounts = self.packing.demands[firsts[0]].amounts
        fitting = [t for t in chosen if t.holds(amounts)] or [t for t in types if t.holds(amounts)][:1]
        nodes = [node for t in fitting for n in firsts if (node := self._fill_node(t, n, total)).content]
        nodes.sort(key=self._price_per_value)
        if self.every and not self.forced:
            best = {node.offering for node in nodes[:TRIED]}
            self.types = [t for t in self.types if t.offering in best]
        return nodes[0] if nodes else None

    def _price_per_value(self, node: OpenNode) -> float:
        """Return the node's price divided by the value of its pods; lower is better."""
        price = self.packing.offerings.price(node.mask & self.packing.offerings.with_room_for(node.used))
        if self.every:
            return price / (sum(self.packing.cost(n) * units for n, units in node.content.items()) or 1.0)
        return price / (worth_of(node.used, self.prices) or 1.0)

    def _fill_node(self, kind: _Type, first: int, total: Vector) -> OpenNode:
        """Return a trial node of this type, filled with pods so that its resources are used evenly.

        Filling starts with the demand ``first``. The node is empty if that demand cannot go on it.
        """
        node, demands = OpenNode(self.packing, kind.offering, kind.free), self.packing.demands
        if not self._add_first_unit(node, first, frozenset()):
            return OpenNode(self.packing, kind.offering, kind.free)
        self._add_capped_guest(node)
        # The amount of each resource that this node would use in the linear programme's solution.
        aim = [a * s * room for a, s, room in zip(total, self.scale, kind.free, strict=True)]
        part = [1.0 / a if a else 0.0 for a in aim]
        at = [0] * len(self.queues)
        waiting = [d for d, queue in enumerate(self.queues) if queue]
        while waiting:
            d = min(waiting, key=lambda d: node.used[d] * part[d])
            at[d], number = self._next_fitting_demand(node, d, at[d])
            if number < 0:
                waiting.remove(d)
                continue
            share = node.used[d] * part[d]
            ahead = min([node.used[o] * part[o] for o in waiting if o != d], default=1.0)
            lag = ahead - share + AHEAD * max(0.0, 1.0 - share)
            units = 1 + max(0, int(lag / (demands[number].amounts[d] * part[d] or 1.0)))
            if not node.add(number, min(units, self.left[number] - node.content.get(number, 0))):
                at[d] += 1
        return node

    def _add_capped_guest(self, node: OpenNode) -> None:
        """Add one unit of ``capped_guests`` to the node before other pods fill it, if one fits.

        Each such unit that this batch leaves behind needs a further node later.
        """
        for number in self.capped_guests:
            is_waiting = self.left[number] > node.content.get(number, 0)
            if is_waiting and all(map(le, self.packing.demands[number].amounts, node.free)):
                node.add(number, 1)
                return

    def _add_first_unit(self, node: OpenNode, first: int, above: frozenset[int]) -> bool:
        """Add one unit of the demand ``first`` to the node, and return whether it fit.

        If the unit has affinity to other pods, those pods are added before it, recursively. ``above`` holds the demands
        that outer calls are adding, which prevents cycles.
        """
        demands = self.packing.demands
        for selector in demands[first].host.needs:
            if not node.host.counts.get(selector) and not any(
                selector in demand.host.matches
                and n != first
                and n not in above
                and self.left[n] > node.content.get(n, 0)
                and self._add_first_unit(node, n, above | {first})
                for n, demand in enumerate(demands)
            ):
                return False
        return node.add(first, 1) > 0

    def _next_fitting_demand(self, node: OpenNode, dimension: int, at: int) -> tuple[int, int]:
        """Find the next demand that fits on the node, in the queue of the resource with the index ``dimension``.

        The search starts at position ``at``. Returns (position in the queue, index of the demand). The index is -1 if
        nothing fits.
        """
        queue, demands, free = self.queues[dimension], self.packing.demands, node.free
        at = bisect_left(self.negated[dimension], -free[dimension], at)
        while at < len(queue):
            end = (at // BLOCK + 1) * BLOCK
            if all(map(le, self.block_least[dimension][at // BLOCK], free)):
                for place, number in enumerate(queue[at:end], at):
                    demand = demands[number]
                    waits = self.left[number] > node.content.get(number, 0) and id(demand.host) not in node.closed
                    if waits and all(map(le, demand.amounts, free)):
                        return place, number
            at = end
        return len(queue), -1
