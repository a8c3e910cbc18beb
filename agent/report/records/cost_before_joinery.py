"""The fixed machines that a cluster had before Joinery launched its first node. Savings are measured against them.

Each control-plane node keeps its own record, so a new one compares with the fixed machines that are left.
"""

from collections.abc import Iterable
from datetime import datetime
from typing import Protocol

import msgspec

from agent.report.status_document import Share


class Baseline(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """The fixed machines at one moment. Known prices never change afterwards, so no mistake can enlarge a saving."""

    at: datetime
    nodes: int
    per_hour: float
    unpriced_nodes: int = 0
    """How many of the nodes ``per_hour`` lacks."""
    is_estimate: bool = False
    """Whether ``per_hour`` has another region's prices. Such a baseline is replaced once the prices are known."""

    def saves_per_hour(self, per_hour: float, unpriced_nodes: int) -> float:
        """Return how much less the cluster costs at this hourly price; negative if it costs more.

        While further nodes lack a price, they may cost the whole difference, so nothing counts as saved.
        """
        less = self.per_hour - per_hour
        return min(less, 0) if unpriced_nodes > self.unpriced_nodes else less


class Costs(Protocol):
    """What a cluster's nodes cost at one moment."""

    @property
    def at(self) -> datetime:
        """The moment."""

    @property
    def shares(self) -> tuple[Share, ...]:
        """The cost by pool and capacity type."""

    @property
    def unpriced_nodes(self) -> int:
        """The number of nodes that the shares' prices lack."""

    @property
    def is_estimate(self) -> bool:
        """Whether some of the prices are those of another region."""


def baseline_of(moments: Iterable[Costs]) -> Baseline | None:
    """Return the fixed machines of these moments, or None if there were none with a price.

    The cheapest moment counts, because machines that came and went were not fixed. Moments with more known prices come
    before that. Of those with as many machines only the latest counts, because the first prices may be estimates.
    """
    latest = dict[tuple[int, int], Baseline]()
    for moment in moments:
        fixed = [share for share in moment.shares if not share.node_pool]
        if price := sum(share.price_per_hour for share in fixed):
            nodes = sum(share.nodes for share in fixed)
            latest[nodes, moment.unpriced_nodes] = Baseline(
                moment.at, nodes, price, moment.unpriced_nodes, moment.is_estimate
            )
    return min(latest.values(), key=lambda one: (one.is_estimate, one.unpriced_nodes, one.per_hour), default=None)
