"""NodeOverlays: the user's corrections to the prices and capacities that AWS reports.

For example, an overlay can account for a discount, or declare an extended resource that a device plugin will add to
nodes. ``core.provisioning.node_overlays`` applies them. Prices are in nano-dollars (10^-9 USD) per hour.
"""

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
    """Where several overlays apply, the one with the highest weight wins."""
    price_nano_usd: int | None = None
    """Replaces the list price. Validation allows at most one of the three price fields."""
    price_change_nano_usd: int | None = None
    """Added to the list price. It may be negative."""
    price_change_ppm: int | None = None
    """Added to the list price, in millionths of it: -100,000 is ten percent less."""
    capacity: Resources = ZERO
    """The extended resources that nodes have. They replace the instance type's amounts."""
    faults: tuple[str, ...] = ()
    """One message for each validation error."""
    conflicts: bool = False
    """Whether ``faults`` describes a conflict with another overlay of the same weight."""
    conditions: tuple[Condition, ...] = ()
    """The status conditions as they were last written."""
    devices: tuple[Device, ...] = ()
    """What a DRA driver publishes for each physical device that ``capacity`` counts: one device, or its partitions."""

    def adjusted_price(self, list_price: int) -> int:
        """Apply this overlay to the list price and return the result, which is never negative."""
        if self.price_nano_usd is not None:
            return self.price_nano_usd
        absolute_change = self.price_change_nano_usd or 0
        relative_change = list_price * (self.price_change_ppm or 0) // 1_000_000
        return max(0, list_price + absolute_change + relative_change)

    @property
    def has_price(self) -> bool:
        """Whether the overlay sets or adjusts the price."""
        price_fields = (self.price_nano_usd, self.price_change_nano_usd, self.price_change_ppm)
        return any(value is not None for value in price_fields)
