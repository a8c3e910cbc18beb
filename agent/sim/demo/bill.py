"""Adds up what the instances that the demo launches would have cost on EC2.

The demo's EC2 is simulated and sends no bill, so the demo polls it and times each instance itself. Instances are billed
by the second at their list price, for at least a minute. Disks and CPU credits are not included.

Amounts are integers in nano-dollars (10^-9 USD), and times are seconds of ``time.monotonic``.
"""

from collections.abc import Container
from typing import Final

import msgspec

from agent.sim.aws.prices import simulated_price
from agent.sim.aws.subprocess_client import REGION, ListedInstance

HOURS_PER_MONTH: Final = 730
_NANO_USD_PER_DOLLAR: Final = 10**9
_SECONDS_PER_HOUR: Final = 3600
_MIN_BILLED_SECONDS: Final = 60
"""EC2 bills Linux instances by the second, with this minimum."""


class BilledInstance(msgspec.Struct):
    """One instance on the bill."""

    instance: ListedInstance
    """The instance as it was first seen. Its ``state`` is not updated."""
    started_at: float
    """When it was first seen alive."""
    ended_at: float | None = None
    """When it was first seen no longer alive, or None until then."""

    @property
    def has_ended(self) -> bool:
        return self.ended_at is not None

    def billed_seconds(self, now: float) -> float:
        """Return how long the instance ran, or has run until ``now``, but at least EC2's minimum."""
        until = now if self.ended_at is None else self.ended_at
        return max(_MIN_BILLED_SECONDS, until - self.started_at)

    @property
    def hourly_nano(self) -> int:
        """The instance's price in nano-dollars per hour."""
        return simulated_price(REGION, self.instance.type, self.instance.zone, self.instance.capacity_type)

    def cost_nano(self, now: float) -> int:
        """Return the instance's cost so far, in nano-dollars."""
        return round(self.hourly_nano * self.billed_seconds(now) / _SECONDS_PER_HOUR)


class Bill:
    """The running cost of the launched instances. Call ``update`` after every poll of EC2."""

    def __init__(self) -> None:
        self.entries: dict[str, BilledInstance] = {}
        """Every instance that was ever seen alive, by ID, in the order of first sight."""

    def update(self, instances: list[ListedInstance], now: float) -> list[BilledInstance]:
        """Record new and ended instances, and return the entries that have ended since the last call.

        ``instances`` must include the terminated ones, because an instance that is merely missing is still billed.
        """
        newly_ended = []
        for instance in instances:
            entry = self.entries.get(instance.id)
            if entry is None:
                if instance.alive:
                    self.entries[instance.id] = BilledInstance(instance, started_at=now)
            elif not instance.alive and not entry.has_ended:
                entry.ended_at = now
                newly_ended.append(entry)
        return newly_ended

    def cost_nano(self, now: float) -> int:
        """Return the total cost so far, in nano-dollars."""
        return sum(entry.cost_nano(now) for entry in self.entries.values())

    def hourly_nano(self, instance_ids: Container[str]) -> int:
        """Return the combined price of these instances, ended or not, in nano-dollars per hour. Each counts once."""
        return sum(entry.hourly_nano for instance_id, entry in self.entries.items() if instance_id in instance_ids)


def format_dollars(nano_usd: int, digits: int = 4) -> str:
    """Format nano-dollars as dollars, such as ``$0.0520``."""
    return f"${nano_usd / _NANO_USD_PER_DOLLAR:,.{digits}f}"
