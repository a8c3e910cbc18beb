"""Supplies what moto lacks: on-demand prices and spot prices.

Prices come from the product's shipped table (us-east-1, on-demand Linux). For ap-northeast-2 they are multiplied by
1.25, as t3's real prices are; all other regions use them unchanged. Spot costs 35 % of on-demand, with small
differences between zones.
"""

from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Final

import msgspec

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.sim.aws.query_protocol import AwsCall, AwsResponse, document, element, json_answer

REGION_FACTORS: Final = {"ap-northeast-2": 1.25}
SPOT_SHARE: Final = 0.35
DEDICATED_FACTOR: Final = 1.06

NO_SPOT: Final = frozenset({("r7g", "c"), ("t3a", "a"), ("g5", "c")})
"""Pairs of a family and a zone's last letter for which there are no spot instances. AWS has such gaps too."""

COMMON_FAMILIES: Final = ("t3", "t3a", "t4g", "m5", "m6i", "m7g", "c5", "c6i", "c7g", "r5", "r6i", "r7g", "g4dn", "g5")
COMMON_SIZES: Final = ("nano", "micro", "small", "medium", "large", "xlarge", "2xlarge", "4xlarge", "8xlarge")


@lru_cache(maxsize=8)
def on_demand(region: str) -> dict[str, int]:
    """Return a region's on-demand prices in nano-dollars per hour, by instance type."""
    factor = REGION_FACTORS.get(region, 1.0)
    return {str(k): round(v * factor) for k, v in load_bundled_catalog().prices_nano_usd.items()}


def price(region: str, instance_type: str, zone: str, capacity_type: str) -> int:
    """Return an offering's price in nano-dollars per hour. An unknown type gets a prohibitively high price."""
    listed = on_demand(region).get(instance_type, 10**15)
    if capacity_type != "spot":
        return listed
    return round(listed * (SPOT_SHARE + 0.01 * (ord(zone[-1:] or "a") - ord("a"))))


def sells_spot(instance_type: str, zone: str) -> bool:
    """Return whether a zone sells an instance type as spot, provided that it offers the type at all."""
    return (instance_type.partition(".")[0], zone[-1:]) not in NO_SPOT


def sells_dedicated(instance_type: str) -> bool:
    """Return whether a type can have dedicated tenancy. Of the burstable families only t3 can."""
    return not instance_type.startswith(("t2.", "t3a.", "t4g."))


class PriceOverrides(msgspec.Struct):
    """Price overrides, by instance type or ``*``. They are dollars as text, so that tests can set invalid values."""

    on_demand: dict[str, str] = {}
    spot: dict[str, str] = {}


_TERMS: Final = {
    "operatingSystem": "Linux",
    "preInstalledSw": "NA",
    "capacitystatus": "Used",
    "marketoption": "OnDemand",
}
_PAGE: Final = 100


class SimulatedPrices:
    """Answers the calls for on-demand and spot prices."""

    def __init__(self, region: str) -> None:
        self._region = region
        self.written = PriceOverrides()

    def products(self, call: AwsCall) -> AwsResponse:
        """Answer the Pricing API's GetProducts with one page of up to 100 on-demand prices."""
        filters = {f["Field"]: f["Value"] for f in call.json.get("Filters", [])}
        region = filters.get("regionCode", "us-east-1")
        metal = "bare metal" in filters.get("productFamily", "")
        prices = on_demand(region)
        if filters.get("tenancy") == "Dedicated" and not metal:
            prices = {t: round(p * DEDICATED_FACTOR) for t, p in prices.items() if sells_dedicated(t)}
        listed = [(t, self._price_text(self.written.on_demand, t, prices[t])) for t in sorted(prices)]
        listed = [(t, p) for t, p in listed if (".metal" in t) == metal]
        if any(filters.get(k) != v for k, v in _TERMS.items()):
            # Without these filters AWS also lists Windows, licences and reserved capacity. Put a wrong price first.
            listed = [x for t, p in listed for x in ((t, "0.0000000001"), (t, p))]
        start = int(call.json.get("NextToken") or 0)
        page = [_product_json(t, p) for t, p in listed[start : start + _PAGE]]
        answer: dict[str, Any] = {"FormatVersion": "aws_v1", "PriceList": page}
        if start + _PAGE < len(listed):
            answer["NextToken"] = str(start + _PAGE)
        return json_answer(answer)

    def spot_history(self, offered: dict[str, set[str]], types: list[str]) -> AwsResponse:
        """Answer DescribeSpotPriceHistory with the current price of each type in each zone that sells it as spot.

        ``offered`` maps each instance type to its zones.
        """
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.000Z")
        rows = [
            element(
                "item",
                element("instanceType", text=t),
                element("productDescription", text="Linux/UNIX"),
                element("spotPrice", text=self._price_text(self.written.spot, t, price(self._region, t, z, "spot"))),
                element("timestamp", text=now),
                element("availabilityZone", text=z),
            )
            for t in types
            for z in sorted(offered.get(t, ()))
            if sells_spot(t, z)
        ]
        history = element("spotPriceHistorySet", *rows)
        return document("DescribeSpotPriceHistory", history, element("nextToken", text=""))

    def _price_text(self, written: dict[str, str], instance_type: str, nano: int) -> str:
        return written.get(instance_type) or written.get("*") or f"{nano / 1e9:.10f}"


def _product_json(instance_type: str, dollars: str) -> str:
    """Return one entry of GetProducts' price list, as JSON text."""
    dimension = {"unit": "Hrs", "pricePerUnit": {"USD": dollars}}
    return msgspec.json.encode(
        {
            "product": {"attributes": {"instanceType": instance_type}},
            "terms": {"OnDemand": {"a": {"priceDimensions": {"b": dimension}}}},
        }
    ).decode()
