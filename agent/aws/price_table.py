"""The ``PriceTable``, which holds a region's prices, whether they are bundled with Joinery or were read from AWS.

``bundled_price_table`` returns the table that applies until AWS has responded. ``agent.aws.prices`` starts from it, and
replaces its prices with the ones that it reads.

Prices are in nano-dollars (10^-9 USD) per hour. An *offering* is an instance type in one zone with one capacity type.

Do not import boto3 here: the import is slow, and planning from files does not need it.
"""

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Final

import msgspec

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.core.provisioning.instance_types import MarketData
from agent.model.ec2 import offering_key
from agent.model.inputs.snapshot import Snapshot
from agent.model.names import InstanceTypeName, Zone

DEDICATED_SURCHARGE_PERCENT: Final = 10
"""An estimate of how much more dedicated tenancy costs than shared tenancy."""
_TYPES_WITHOUT_DEDICATED_TENANCY: Final = re.compile(r"(t[12]|t3a|t4g|[^.]*-flex)\.")
"""An assumption that applies only until the prices for dedicated tenancy have been read from AWS."""


class PriceTable(msgspec.Struct, frozen=True):
    """The hourly prices of one region in nano-dollars, and where they come from."""

    region: str
    date: str
    """The date of the on-demand prices: a month for bundled ones, else the day they were read."""
    source: str
    exact: bool
    """False if these are prices of another region, which rank types well but are off by 10 to 50 %."""
    on_demand: dict[InstanceTypeName, int] = {}
    spot: dict[tuple[InstanceTypeName, Zone], int] = {}
    on_demand_at: datetime | None = None
    """When the on-demand prices were last read from AWS, or None if never."""
    spot_at: datetime | None = None
    """When the spot prices were last read from AWS, or None if never."""
    dedicated: dict[InstanceTypeName, int] = {}
    """On-demand prices with dedicated tenancy. Empty until read from AWS; ``market`` estimates them meanwhile."""

    def price(self, instance_type: InstanceTypeName, zone: Zone, capacity_type: str) -> int | None:
        """Return the offering's hourly price in nano-dollars, or None if it is unknown.

        An offering without a price must not be launched. Until spot prices have been read, spot gets the on-demand
        price, as in Karpenter: AWS never charges more. Afterwards, a missing spot price means that the zone does not
        offer the type as spot.
        """
        if capacity_type != "spot" or self.spot_at is None:
            return self.on_demand.get(instance_type)
        return self.spot.get((instance_type, zone))

    def market(self, zones: Mapping[InstanceTypeName, tuple[Zone, ...]]) -> MarketData:
        """Return these prices in the form that provisioning uses, given the zones that offer each instance type.

        Prices for dedicated tenancy are estimated if they have not been read from AWS.
        """
        spot_prices = {}
        for name, offering_zones in zones.items():
            for zone in offering_zones:
                price = self.price(name, zone, "spot")
                if price is not None:
                    spot_prices[name, zone] = price
        return MarketData(
            zones=zones,
            on_demand=self.on_demand,
            spot=spot_prices,
            region=self.region,
            dedicated=self.dedicated or _estimate_dedicated_prices(self.on_demand),
        )


def _estimate_dedicated_prices(shared_prices: Mapping[InstanceTypeName, int]) -> dict[InstanceTypeName, int]:
    dedicated_prices = {}
    for name, price in shared_prices.items():
        if _TYPES_WITHOUT_DEDICATED_TENANCY.match(name):
            continue
        if ".metal" in name:  # bare metal is always dedicated, so there is no surcharge
            dedicated_prices[name] = price
        else:
            dedicated_prices[name] = price * (100 + DEDICATED_SURCHARGE_PERCENT) // 100
    return dedicated_prices


def bundled_price_table(region: str) -> PriceTable:
    """Return the bundled prices as a table for this region.

    The bundled prices come from a single region. For any other region, the table is marked as inexact.
    """
    bundled = load_bundled_catalog()
    is_exact = region == bundled.region
    source = bundled.source
    if not is_exact:
        source = f"{bundled.source}; prices of {bundled.region} are used for {region}"
    return PriceTable(
        region=region,
        date=bundled.date,
        source=source,
        exact=is_exact,
        on_demand=dict(bundled.prices_nano_usd),
    )


def with_running_prices(snapshot: Snapshot, table: PriceTable) -> Snapshot:
    """Return a copy of the cluster's snapshot that has the prices of the offerings that are in use.

    An offering is in use if a NodeClaim or an instance has it. Without a spot price, it gets the on-demand price.
    If the table's prices are borrowed from another region, ``fallback_price_region`` names that region.
    """
    offering_keys = {offering_key(claim.meta.labels) for claim in snapshot.claims}
    for instance in snapshot.instances or ():
        # The format must be that of ``offering_key``, by which the prices are looked up.
        offering_keys.add(f"{instance.instance_type}/{instance.zone}/{instance.capacity_type}")

    prices: dict[str, int] = {}
    for key in sorted(offering_keys):
        type_name, zone, capacity_type = key.split("/", 2)
        instance_type = InstanceTypeName(type_name)
        price = table.price(instance_type, Zone(zone), capacity_type) or table.on_demand.get(instance_type)
        if price:
            prices[key] = price

    borrowed_from_region = "" if table.exact else load_bundled_catalog().region
    return msgspec.structs.replace(snapshot, running_prices=prices, fallback_price_region=borrowed_from_region)


def currency(region: str) -> str:
    """Return the currency code of the region's price list."""
    return "CNY" if region.startswith("cn-") else "USD"
