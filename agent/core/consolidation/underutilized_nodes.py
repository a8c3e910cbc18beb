"""Finds nodes that are not worth their price, to move their pods to other nodes or to cheaper new ones.

The search aims at the final state before it takes the first step, so that pods move only once. It tries to remove:

1. Overpriced nodes: the part that their pods use costs more than these pods would cost elsewhere. The pods fill up the
   other nodes, and the cheapest new nodes are planned for the rest, as for pending pods.
2. Nodes whose pods all fit on other nodes.
3. Little-used nodes, alone or a few together, whose pods would fit on one cheaper node.

Each step is tried only if the earlier ones find nothing, and must save enough to justify the pods that it moves. Nodes
that only wait for a budget before they are removed take no pods. Nodes with Job pods, which would have to start again,
are tried only if no other node can be removed.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from math import inf
from typing import Final

from agent.core.consolidation.price_on_new_nodes import NewNodePrices
from agent.core.consolidation.savings import LEAST_SAVING, Command, Replacement, Savings, saved
from agent.core.disruption_blockers.candidates import Candidate
from agent.model import names
from agent.model.kubernetes import NodePool
from agent.model.names import PoolName
from agent.model.resources import Resources

POLICIES: Final = frozenset({"WhenEmptyOrUnderutilized", "Balanced"})
DEAR: Final = 0.1
"""A node is overpriced if its used part costs more than its pods would cost elsewhere, by at least this fraction."""
TOGETHER: Final = 4
"""At most this many nodes are considered for merging into one."""


class Consolidation(ABC):
    """One search for nodes to consolidate, among the nodes whose disruption nothing blocks.

    Subclasses work out where pods can go.
    """

    candidates: Sequence[Candidate]
    savings: Savings
    elsewhere: NewNodePrices
    """Estimates what pods would cost on new nodes."""

    @abstractmethod
    def allowed(self, pool: NodePool) -> int:
        """Return how many nodes of the pool may be disrupted now."""

    @abstractmethod
    def used(self, candidate: Candidate) -> float:
        """Return the fraction of the node that its pods use, measured by the most used resource."""

    @abstractmethod
    def groups(self, candidate: Candidate) -> Sequence[int]:
        """Return the group number of each pod on the node. Pods of one group have the same needs."""

    def least(self, candidate: Candidate) -> float:
        """Return a lower bound for what the node's pods would cost on new nodes, in nano-dollars per hour."""
        return self.elsewhere.least(self.groups(candidate))

    @abstractmethod
    def emptied(self, costliest: Sequence[Candidate]) -> list[Candidate]:
        """Try to empty the nodes one by one, in this order. Return those whose pods fit on the remaining nodes."""

    @abstractmethod
    def replaced(self, going: Sequence[Candidate], later: Collection[str], *, launch: bool) -> Replacement | None:
        """Return a cheaper placement for all pods of the ``going`` nodes, or None if there is none.

        Args:
            going: The nodes to remove.
            later: Names of nodes that will be removed later, and so take none of the pods.
            launch: Whether new nodes may be launched for the pods.
        """

    def step(self) -> Command | None:
        """Return the first set of nodes whose removal saves enough, with its replacement, or None."""
        # Each search runs only when it is first needed, and its result serves both rounds.
        ways = (
            (cache(self._overpriced_nodes), True),
            (cache(self._nodes_to_empty), False),
            (cache(self._nodes_to_merge), True),
        )
        for jobs in (False, True):
            for find_nodes, launch in ways:
                command = self._largest_worthwhile(find_nodes(), launch=launch, jobs=jobs)
                if command is not None:
                    return command
        return None

    def _largest_worthwhile(self, found: Sequence[Candidate], *, launch: bool, jobs: bool) -> Command | None:
        """Find nodes in ``found`` that are worth removing. Return them with their replacement, or None.

        The first try takes as many nodes as the budgets allow. Each further try takes half as many.

        With ``jobs``, only nodes that run Job pods are tried. Without it, only the other nodes are. ``launch`` allows
        new nodes as the replacement.
        """
        every = {c.node.name for c in found}
        going = list(self._within_budgets([c for c in found if (c.job_rank > -inf) == jobs]))

        def replaced(going: Sequence[Candidate]) -> Replacement | None:
            return self.replaced(going, every - {c.node.name for c in going}, launch=launch)

        while going:
            replacement = replaced(going)
            if replacement is not None and (less := _without_like_for_like(going, replacement)):
                other = replaced(less)
                if other is not None and saved(less, other) >= saved(going, replacement):
                    going = less
                    replacement = other
            if replacement is not None and self.savings.justify(going, replacement):
                return going, replacement
            going = going[: len(going) // 2]
        return None

    def _within_budgets(self, going: Sequence[Candidate]) -> Iterator[Candidate]:
        """Yield the first nodes of each pool, as many as its budgets allow."""
        left = dict[PoolName, int]()
        for candidate in going:
            pool = candidate.pool
            if pool.name not in left:
                left[pool.name] = self.allowed(pool)
            if left[pool.name] > 0:
                left[pool.name] -= 1
                yield candidate

    def _overpriced_nodes(self) -> list[Candidate]:
        """Return the nodes whose pods would be clearly cheaper on other instance types.

        A node's unused room is left out of the comparison: a half-full node counts with half its price. The nodes that
        waste most money per pod come first. Nodes with Job pods come last.
        """
        wasted = list[tuple[float, Candidate]]()
        for candidate in self.candidates:
            least = self.least(candidate)
            if (waste := candidate.price * self.used(candidate) - least) > least * DEAR:
                wasted.append((-waste / candidate.cost, candidate))
        return [c for _, c in sorted(wasted, key=lambda found: (found[1].job_rank, found[0], found[1].disturbance))]

    def _nodes_to_empty(self) -> list[Candidate]:
        return self.emptied(sorted(self.candidates, key=lambda c: (c.job_rank, -c.price / c.cost, c.disturbance)))

    def _nodes_to_merge(self) -> list[Candidate]:
        """Return the nodes that could be replaced by one cheaper node, either singly or in small groups."""
        merged = list[Candidate]()
        at = 0
        wasteful = (c for c in self.candidates if c.price - self.least(c) > c.price * LEAST_SAVING)
        order = sorted(wasteful, key=lambda c: (c.job_rank, self.used(c), c.disturbance))
        while at < len(order):
            most, going = self._best_merge(order[at : at + TOGETHER])
            if most > LEAST_SAVING * sum(c.price for c in going) and self.savings.are_worth(going, most):
                merged += going
                at += len(going)
            else:
                at += 1
        return merged

    def _best_merge(self, nodes: Sequence[Candidate]) -> tuple[float, Sequence[Candidate]]:
        """Find how many of the leading ``nodes`` are best replaced by one new node.

        Returns the saving and those nodes. The best choice is the one that saves most per node.
        """
        most = -inf
        best = nodes[:1]
        price = least = 0.0
        groups = list[int]()
        for size, candidate in enumerate(nodes, 1):
            price = price + candidate.price
            least = least + self.least(candidate)
            groups += self.groups(candidate)
            # The lower bound is cheap to compute, and rules most sets out before their real price is needed.
            if (price - least) / size > most / len(best):
                saving = price - self.elsewhere.in_one(groups)
                if saving / size > most / len(best):
                    most = saving
                    best = nodes[:size]
        return most, best


def has_few_servers(candidate: Candidate) -> bool:
    """Return whether the pods that run for ever need at most a quarter of the node."""
    servers = Resources.total(pod.requests for pod in candidate.pods if pod.restart_policy == "Always")
    return Resources.total([servers] * 4).fits_in(candidate.node.allocatable)


def _without_like_for_like(going: Sequence[Candidate], replacement: Replacement) -> list[Candidate]:
    """Return ``going`` without the nodes that would only be replaced by an identical node with the same pods.

    Returns an empty list if there are no such nodes, to tell the caller that nothing has changed.
    """
    bought = {(*launch.pods, str(launch.instance_type), str(launch.capacity_type)) for launch in replacement.launches}

    def is_bought_again(candidate: Candidate) -> bool:
        labels = candidate.claim.meta.labels
        pods = sorted(pod.key for pod in candidate.pods)
        return (*pods, labels.get(names.INSTANCE_TYPE, ""), labels.get(names.CAPACITY_TYPE, "")) in bought

    less = [c for c in going if not is_bought_again(c)]
    return less if len(less) < len(going) else []
