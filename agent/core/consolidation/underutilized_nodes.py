"""Chooses which sets of nodes consolidation tries to remove, and in what order.

There are too many sets to try them all, and removing one node at a time would evict the same pods again and again. So
the search aims at the final state before it takes the first step. It has three strategies:

1. Overpriced nodes: the part that their pods use costs more than these pods would cost elsewhere. The pods fill up the
   other nodes, and the cheapest new nodes are planned for the rest, as for pending pods.
2. Nodes whose pods all fit on other nodes.
3. Lightly used nodes, alone or a few together, whose pods would fit on one cheaper node.

Each strategy is tried only if the earlier ones find nothing that saves enough. Nodes with Job pods, which would have to
start again, are tried only if no other node can be removed.

Prices are in nano-dollars per hour. Of a ``Candidate``:

* ``disruption_cost`` is not money, but 1 plus about 1 per pod. So dividing by it gives an amount "per pod".
* ``job_rank`` sorts nodes with Job pods last, and ``disturbance`` breaks ties in favor of small and young pods.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Sequence
from functools import cached_property
from math import inf
from typing import Final

from agent.core.consolidation.price_on_new_nodes import NewNodePrices
from agent.core.consolidation.savings import (
    MIN_GAIN_BY_POLICY,
    MIN_SAVING_FRACTION,
    ConsolidationCommand,
    Replacement,
    SavingsPolicy,
    hourly_saving,
    total_price,
)
from agent.core.disruption_blockers.candidates import Candidate
from agent.model import names
from agent.model.kubernetes import NodePool
from agent.model.names import PoolName
from agent.model.resources import Resources

UNDERUTILIZATION_POLICIES: Final = frozenset(MIN_GAIN_BY_POLICY)
"""The values of consolidationPolicy that allow removing nodes that are not empty."""
_OVERPRICED_MARGIN: Final = 0.1
"""A node is overpriced if its used part costs more than its pods would cost elsewhere, by more than this fraction."""
_MAX_NODES_PER_MERGE: Final = 4


class ConsolidationStrategy(ABC):
    """One search for nodes to consolidate, among the nodes whose disruption nothing blocks.

    The subclass in ``find_commands`` supplies the disruption budgets, and works out where pods can run.
    """

    candidates: Sequence[Candidate]
    savings: SavingsPolicy
    new_node_prices: NewNodePrices

    @abstractmethod
    def allowed_disruptions(self, pool: NodePool) -> int:
        """Return how many nodes of the pool may be disrupted now."""

    @abstractmethod
    def utilization(self, candidate: Candidate) -> float:
        """Return the fraction of the node that its pods request, measured by the most used resource."""

    @abstractmethod
    def pod_groups(self, candidate: Candidate) -> Sequence[int]:
        """Return the group number of each pod on the node. Pods of one group have the same needs."""

    @abstractmethod
    def simulate_drains(self, ordered: Sequence[Candidate]) -> list[Candidate]:
        """Try to drain the nodes one by one, in this order. Return those whose pods fit on the remaining nodes."""

    @abstractmethod
    def plan_replacement(
        self, to_remove: Sequence[Candidate], removed_later: Collection[str], *, launch: bool
    ) -> Replacement | None:
        """Return a cheaper placement for all pods of these nodes, or None if there is none.

        Args:
            to_remove: The nodes to remove now.
            removed_later: The names of nodes that will be removed later, and so take none of the pods.
            launch: Whether new nodes may be launched for the pods.
        """

    def price_lower_bound(self, candidate: Candidate) -> float:
        """Return a lower bound for what the node's pods would cost on new nodes."""
        return self.new_node_prices.lower_bound(self.pod_groups(candidate))

    def find_command(self) -> ConsolidationCommand | None:
        """Return the first set of nodes whose removal saves enough, with its replacement, or None."""
        for with_jobs in (False, True):
            # Each list of nodes is computed only when its strategy is reached.
            command = (
                self._largest_worthwhile_set(self._overpriced_nodes, launch=True, with_jobs=with_jobs)
                or self._largest_worthwhile_set(self._drainable_nodes, launch=False, with_jobs=with_jobs)
                or self._largest_worthwhile_set(self._mergeable_nodes, launch=True, with_jobs=with_jobs)
            )
            if command is not None:
                return command
        return None

    def _largest_worthwhile_set(
        self, ranked: Sequence[Candidate], *, launch: bool, with_jobs: bool
    ) -> ConsolidationCommand | None:
        """Return the first of the ``ranked`` nodes that are worth removing together, with their replacement, or None.

        The first try takes as many nodes as the budgets allow. Each further try takes half as many. If ``with_jobs`` is
        set, only the nodes that run Job pods are tried, and otherwise only the others. ``launch`` allows new nodes.
        """
        ranked_names = {candidate.node.name for candidate in ranked}
        eligible = [candidate for candidate in ranked if candidate.has_job_pods == with_jobs]
        to_remove = list(self._within_budgets(eligible))

        def plan_for(nodes: Sequence[Candidate]) -> Replacement | None:
            # The other ranked nodes are next in line, so a pod that moved there would be evicted twice.
            removed_later = ranked_names - {candidate.node.name for candidate in nodes}
            return self.plan_replacement(nodes, removed_later, launch=launch)

        while to_remove:
            replacement = plan_for(to_remove)
            if replacement is not None:
                # Spare the nodes that would only be launched again as they are, unless that lowers the saving.
                fewer_nodes = _without_identical_replacements(to_remove, replacement)
                spares_some_nodes = 0 < len(fewer_nodes) < len(to_remove)
                alternative = plan_for(fewer_nodes) if spares_some_nodes else None
                saving = hourly_saving(to_remove, replacement)
                if alternative is not None and hourly_saving(fewer_nodes, alternative) >= saving:
                    to_remove = fewer_nodes
                    replacement = alternative
                if self.savings.accepts(to_remove, replacement):
                    return to_remove, replacement
            to_remove = to_remove[: len(to_remove) // 2]
        return None

    def _within_budgets(self, candidates: Sequence[Candidate]) -> Iterator[Candidate]:
        """Yield the first nodes of each pool, as many as its disruption budgets allow."""
        remaining_budget: dict[PoolName, int] = {}
        for candidate in candidates:
            pool = candidate.pool
            if pool.name not in remaining_budget:
                remaining_budget[pool.name] = self.allowed_disruptions(pool)
            if remaining_budget[pool.name] > 0:
                remaining_budget[pool.name] -= 1
                yield candidate

    @cached_property
    def _overpriced_nodes(self) -> list[Candidate]:
        """The nodes whose pods would be clearly cheaper on other instance types.

        A node's free capacity is left out of the comparison: a half-full node counts with half its price. The nodes
        that waste most money per pod come first. Nodes with Job pods come last.
        """
        waste_per_pod: dict[Candidate, float] = {}
        for candidate in self.candidates:
            lower_bound = self.price_lower_bound(candidate)
            waste = candidate.price * self.utilization(candidate) - lower_bound
            if waste > lower_bound * _OVERPRICED_MARGIN:
                waste_per_pod[candidate] = waste / candidate.disruption_cost
        return sorted(waste_per_pod, key=lambda node: (node.job_rank, -waste_per_pod[node], node.disturbance))

    @cached_property
    def _drainable_nodes(self) -> list[Candidate]:
        """The nodes whose pods fit on the others. Those with the highest price per pod get the first chance.

        This must stay cached, because ``simulate_drains`` can run only once per search.
        """
        ordered = sorted(
            self.candidates, key=lambda node: (node.job_rank, -node.price / node.disruption_cost, node.disturbance)
        )
        return self.simulate_drains(ordered)

    @cached_property
    def _mergeable_nodes(self) -> list[Candidate]:
        """The nodes that could be replaced by one cheaper node, either singly or in small groups.

        The nodes are sorted by utilization, and only neighbors in that order are merged. The result does not keep the
        groups apart: they only show which nodes are worth trying, and the scheduler then packs the pods anew.
        """
        wasteful = []
        for candidate in self.candidates:
            max_saving = candidate.price - self.price_lower_bound(candidate)
            if max_saving > candidate.price * MIN_SAVING_FRACTION:
                wasteful.append(candidate)
        wasteful.sort(key=lambda node: (node.job_rank, self.utilization(node), node.disturbance))

        mergeable: list[Candidate] = []
        start = 0
        while start < len(wasteful):
            saving, merged = self._best_merge(wasteful[start : start + _MAX_NODES_PER_MERGE])
            if saving > MIN_SAVING_FRACTION * total_price(merged) and self.savings.has_enough_gain(merged, saving):
                mergeable += merged
                start += len(merged)
            else:
                start += 1
        return mergeable

    def _best_merge(self, candidates: Sequence[Candidate]) -> tuple[float, Sequence[Candidate]]:
        """Find how many of the leading ``candidates`` are best replaced by one new node.

        Returns the saving and those nodes. The best choice is the one that saves most per node. The saving is minus
        infinity if no new node fits.
        """
        best_saving = -inf
        best_nodes = candidates[:1]
        current_price = 0.0
        lower_bound = 0.0
        pod_groups: list[int] = []
        for node_count, candidate in enumerate(candidates, 1):
            current_price += candidate.price
            lower_bound += self.price_lower_bound(candidate)
            pod_groups += self.pod_groups(candidate)

            best_saving_per_node = best_saving / len(best_nodes)
            # The lower bound is cheap to compute, and rules most sets out before their real price is needed.
            if (current_price - lower_bound) / node_count > best_saving_per_node:
                saving = current_price - self.new_node_prices.single_node_price(pod_groups)
                if saving / node_count > best_saving_per_node:
                    best_saving = saving
                    best_nodes = candidates[:node_count]
        return best_saving, best_nodes


def has_few_long_running_pods(candidate: Candidate) -> bool:
    """Return whether the long-running pods (restartPolicy Always) need at most a quarter of the node.

    The search does not use this. ``disruption.consolidation_targets`` does.
    """
    requests = Resources.total(pod.requests for pod in candidate.pods if pod.restart_policy == "Always")
    four_times_requests = Resources.total([requests] * 4)
    return four_times_requests.fits_in(candidate.node.allocatable)


def _without_identical_replacements(to_remove: Sequence[Candidate], replacement: Replacement) -> list[Candidate]:
    """Return ``to_remove`` without the nodes that would only be replaced by an identical node with the same pods."""
    # A match requires ``Launch.pods`` to be sorted, like ``pod_keys`` below.
    launched = {(*launch.pods, str(launch.instance_type), str(launch.capacity_type)) for launch in replacement.launches}

    def is_launched_again(candidate: Candidate) -> bool:
        labels = candidate.claim.meta.labels
        pod_keys = sorted(pod.key for pod in candidate.pods)
        return (*pod_keys, labels.get(names.INSTANCE_TYPE, ""), labels.get(names.CAPACITY_TYPE, "")) in launched

    return [candidate for candidate in to_remove if not is_launched_again(candidate)]
