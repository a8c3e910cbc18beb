"""The baseline against which Joinery's savings are measured: what the cluster cost before its first launch.

At that time the cluster had only fixed nodes, which are those that Joinery did not launch. Where there is a choice,
this module understates the saving.

Each control-plane node keeps its own history. So the baseline on a control-plane node that is added later has only the
fixed nodes that are left by then.
"""

from collections.abc import Iterable
from datetime import datetime
from typing import Protocol

import msgspec

from agent.report.status_document import PoolCost


class CostBaseline(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """The fixed nodes at one moment. Unless it is an estimate it is final, so no later mistake can inflate a saving."""

    at: datetime
    nodes: int
    per_hour: float
    """Their hourly cost, in dollars."""
    unpriced_nodes: int = 0
    """How many of the nodes have no known price, and are left out of ``per_hour``."""
    is_estimate: bool = False
    """Whether ``per_hour`` has another region's prices. Such a baseline is replaced once the prices are known."""

    def saves_per_hour(self, per_hour: float, unpriced_nodes: int) -> float:
        """Return the dollars per hour that the cluster saves if it costs ``per_hour``; negative if it costs more."""
        saving = self.per_hour - per_hour
        if unpriced_nodes > self.unpriced_nodes:
            # The additional nodes without a price may cost the whole difference, so nothing counts as saved.
            return min(saving, 0)
        return saving


class ClusterCosts(Protocol):
    """What a cluster's nodes cost at one moment."""

    @property
    def at(self) -> datetime:
        """When the costs applied."""

    @property
    def shares(self) -> tuple[PoolCost, ...]:
        """The cost by pool and capacity type."""

    @property
    def unpriced_nodes(self) -> int:
        """The number of nodes that have no known price."""

    @property
    def is_estimate(self) -> bool:
        """Whether some of the prices are those of another region."""


def choose_baseline(samples: Iterable[ClusterCosts]) -> CostBaseline | None:
    """Choose the baseline from samples of the cluster's costs, oldest first. None if no fixed node had a price."""
    # Of the samples with the same node counts, only the latest is a candidate, because early prices may be estimates.
    candidates: dict[tuple[int, int], CostBaseline] = {}
    for sample in samples:
        fixed_costs = [share for share in sample.shares if not share.node_pool]
        per_hour = sum(share.price_per_hour for share in fixed_costs)
        if not per_hour:
            continue
        node_count = sum(share.nodes for share in fixed_costs)
        baseline = CostBaseline(sample.at, node_count, per_hour, sample.unpriced_nodes, sample.is_estimate)
        candidates[node_count, sample.unpriced_nodes] = baseline
    return min(candidates.values(), key=_preference, default=None)


def _preference(baseline: CostBaseline) -> tuple[bool, int, float]:
    """Return a sort key that puts the best known prices first, and then the lowest cost.

    The cheapest sample wins because a node that was there only for a while is not part of the permanent fleet.
    """
    return baseline.is_estimate, baseline.unpriced_nodes, baseline.per_hour
