"""NodeOverlays: an operator's corrections to the prices and capacities that AWS reports."""

import msgspec

from agent.model.devices import Device
from agent.model.kubernetes import Condition, Meta
from agent.model.resources import ZERO, Resources
from agent.model.scheduling_constraints import Requirement


class NodeOverlay(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A NodeOverlay (``karpenter.sh/v1alpha1``). An overlay with ``faults`` has no effect."""

    meta: Meta
    requirements: tuple[Requirement, ...] = ()
    """Selects the instance types and offerings that it applies to."""
    weight: int = 0
    price_nano_usd: int | None = None
    """US dollars per hour times 10^9, in place of the list price."""
    price_change_nano_usd: int | None = None
    """Added to the price; may be negative."""
    price_change_ppm: int | None = None
    """Millionths of the price, added to it: -100,000 is ten percent less."""
    capacity: Resources = ZERO
    """Extended resources that nodes have, replacing the instance type's amounts."""
    faults: tuple[str, ...] = ()
    conflicts: bool = False
    """Whether the fault is a conflict with another overlay of the same weight."""
    conditions: tuple[Condition, ...] = ()
    """As they were last written."""
    devices: tuple[Device, ...] = ()
    """What a driver publishes for each physical device that ``capacity`` counts: one device, or its partitions."""

    def price(self, listed: int) -> int:
        """Apply this overlay to the list price ``listed`` and return the result, which is never negative.

        Prices are in nano-dollars per hour.
        """
        if self.price_nano_usd is not None:
            return self.price_nano_usd
        changed = listed + (self.price_change_nano_usd or 0) + listed * (self.price_change_ppm or 0) // 1_000_000
        return max(0, changed)

    @property
    def has_price(self) -> bool:
        """Whether the overlay sets or adjusts the price."""
        return any(p is not None for p in (self.price_nano_usd, self.price_change_nano_usd, self.price_change_ppm))
