"""Simulates on-demand and spot prices. Joinery chooses instances by price, and moto has no usable ones.

On-demand prices come from the table that is bundled with Joinery (us-east-1, Linux). For the sandbox's region they are
scaled up; all other regions use them unchanged. Spot costs a fixed fraction of on-demand, with small differences
between zones. Tests can override single prices through the admin path ``/_prices``.

Prices are integers in nano-dollars per hour, until they are formatted as dollars for a response.
"""

from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Final

import msgspec

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.sim.aws.query_protocol import AwsCall, AwsResponse, element, json_response, text_elements, xml_response

_PRICE_FACTOR_BY_REGION: Final = {"ap-northeast-2": 1.25}
"""Relative to us-east-1. The factor is that of t3's real prices."""
_DEDICATED_TENANCY_FACTOR: Final = 1.06
_SPOT_FRACTION: Final = 0.35
"""The spot price in zone ``a``, as a fraction of the on-demand price."""
_SPOT_FRACTION_STEP: Final = 0.01
"""Added for each further zone letter, so that zones differ in price: 0.36 in zone ``b``, 0.37 in zone ``c``."""
_UNKNOWN_TYPE_PRICE: Final = 10**15
"""So high that an unknown type sorts after all others."""
_WITHOUT_SPOT: Final = frozenset({("r7g", "c"), ("t3a", "a"), ("g5", "c")})
"""Pairs of a family and a zone's last letter for which there are no spot instances. AWS has such gaps too."""

_REQUIRED_FILTERS: Final = {
    "operatingSystem": "Linux",
    "preInstalledSw": "NA",
    "capacitystatus": "Used",
    "marketoption": "OnDemand",
}
"""Without these filters, AWS's GetProducts also lists the prices of Windows, licenses and reserved capacity."""
_DECOY_PRICE: Final = "0.0000000001"
_PAGE_SIZE: Final = 100


@lru_cache(maxsize=8)
def simulated_on_demand_prices(region: str) -> dict[str, int]:
    """Return a region's on-demand prices in nano-dollars per hour, by instance type. Do not modify the result."""
    factor = _PRICE_FACTOR_BY_REGION.get(region, 1.0)
    bundled_prices = load_bundled_catalog().prices_nano_usd
    return {str(instance_type): round(nano_usd * factor) for instance_type, nano_usd in bundled_prices.items()}


def simulated_price(region: str, instance_type: str, zone: str, capacity_type: str) -> int:
    """Return an offering's price in nano-dollars per hour, without any ``PriceOverrides``."""
    on_demand_price = simulated_on_demand_prices(region).get(instance_type, _UNKNOWN_TYPE_PRICE)
    if capacity_type != "spot":
        return on_demand_price
    zone_letter = zone[-1] if zone else "a"
    zone_index = ord(zone_letter) - ord("a")
    return round(on_demand_price * (_SPOT_FRACTION + _SPOT_FRACTION_STEP * zone_index))


def is_sold_as_spot(instance_type: str, zone: str) -> bool:
    """Return whether a zone sells an instance type as spot, provided that it offers the type at all."""
    family = instance_type.partition(".")[0]
    return (family, zone[-1:]) not in _WITHOUT_SPOT


def supports_dedicated_tenancy(instance_type: str) -> bool:
    # Of the burstable families, only t3 does.
    return not instance_type.startswith(("t2.", "t3a.", "t4g."))


class PriceOverrides(msgspec.Struct):
    """The body of ``POST /_prices``: dollars per hour, by instance type or ``*`` for all.

    The prices are text, so that tests can set invalid ones. They change what is reported, not what a fleet chooses.
    """

    on_demand: dict[str, str] = {}
    spot: dict[str, str] = {}


class SimulatedPrices:
    """Handles the calls for on-demand and spot prices."""

    def __init__(self, region: str) -> None:
        self._region = region
        self.overrides = PriceOverrides()

    def get_products(self, call: AwsCall) -> AwsResponse:
        """Handle the Pricing API's GetProducts, for the region in its filters. A page token is an index."""
        filters = {term["Field"]: term["Value"] for term in call.json.get("Filters", [])}
        entries = self._price_list(filters)

        start = int(call.json.get("NextToken") or 0)
        end = start + _PAGE_SIZE
        page = [_product_json(instance_type, dollars) for instance_type, dollars in entries[start:end]]
        body: dict[str, Any] = {"FormatVersion": "aws_v1", "PriceList": page}
        if end < len(entries):
            body["NextToken"] = str(end)
        return json_response(body)

    def _price_list(self, filters: dict[str, str]) -> list[tuple[str, str]]:
        """Return the instance types that match the filters of GetProducts, each with its price in dollars."""
        # AWS lists bare metal as a product family of its own.
        wants_metal = "bare metal" in filters.get("productFamily", "")
        prices = simulated_on_demand_prices(filters.get("regionCode", "us-east-1"))
        if filters.get("tenancy") == "Dedicated" and not wants_metal:
            prices = {
                instance_type: round(nano_usd * _DEDICATED_TENANCY_FACTOR)
                for instance_type, nano_usd in prices.items()
                if supports_dedicated_tenancy(instance_type)
            }

        lacks_required_filter = any(filters.get(field) != value for field, value in _REQUIRED_FILTERS.items())
        entries = []
        for instance_type in sorted(prices):
            is_metal = ".metal" in instance_type
            if is_metal != wants_metal:
                continue
            if lacks_required_filter:
                # List a wrong price first, so that tests notice the missing filter.
                entries.append((instance_type, _DECOY_PRICE))
            dollars = _format_price(self.overrides.on_demand, instance_type, prices[instance_type])
            entries.append((instance_type, dollars))
        return entries

    def describe_spot_price_history(self, zones_by_type: dict[str, set[str]], instance_types: list[str]) -> AwsResponse:
        """Return the current price of each of ``instance_types``, in each zone that offers it as spot."""
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.000Z")
        items = []
        for instance_type in instance_types:
            for zone in sorted(zones_by_type.get(instance_type, ())):
                if not is_sold_as_spot(instance_type, zone):
                    continue
                nano_usd = simulated_price(self._region, instance_type, zone, "spot")
                fields = {
                    "instanceType": instance_type,
                    "productDescription": "Linux/UNIX",
                    "spotPrice": _format_price(self.overrides.spot, instance_type, nano_usd),
                    "timestamp": now,
                    "availabilityZone": zone,
                }
                items.append(element("item", *text_elements(fields)))
        history = element("spotPriceHistorySet", *items)
        return xml_response("DescribeSpotPriceHistory", history, element("nextToken", text=""))


def _format_price(overrides: dict[str, str], instance_type: str, nano_usd: int) -> str:
    """Return the price to report, in dollars: the type's override if it has one, else ``nano_usd``."""
    return overrides.get(instance_type) or overrides.get("*") or f"{nano_usd / 1e9:.10f}"


def _product_json(instance_type: str, dollars: str) -> str:
    """Return one entry of GetProducts' price list. As in AWS, each entry is a string that contains JSON."""
    dimension = {"unit": "Hrs", "pricePerUnit": {"USD": dollars}}
    product = {
        "product": {"attributes": {"instanceType": instance_type}},
        # "a" and "b" stand for the codes that AWS generates for an offer and its rate.
        "terms": {"OnDemand": {"a": {"priceDimensions": {"b": dimension}}}},
    }
    return msgspec.json.encode(product).decode()
