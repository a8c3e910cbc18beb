"""Prices are exact if AWS provides them, flagged if they come from another region, and never zero."""

import json
import math
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.aws import errors
from agent.aws.price_table import bundled_price_table
from agent.aws.prices import RegionPrices, parse_nano_dollars
from agent.aws.session import AwsSession, pricing_region
from agent.model.names import InstanceTypeName, Zone
from tests.loopback import Loopback
from tests.sim.aws.server import REGION, ZONE_A, ZONE_C, World

MEDIUM = InstanceTypeName("t3.medium")
NOW = datetime(2026, 11, 25, 9, 0, tzinfo=UTC)


@pytest.mark.parametrize(
    "text", ["", "0", "0.0000000000", "-1", "NaN", "Infinity", "-Infinity", "free", "1e30", "1e-30"]
)
def test_implausible_price_is_rejected(text: str) -> None:
    assert parse_nano_dollars(text) is None


@given(st.integers(1, 10**13))
def test_price_round_trips_through_text_exactly(nano: int) -> None:
    assert parse_nano_dollars(f"{nano // 10**9}.{nano % 10**9:09d}") == nano


@given(st.text())
def test_any_text_parses_to_positive_price_or_none(text: str) -> None:
    price = parse_nano_dollars(text)
    assert price is None or (price > 0 and math.isfinite(price))


def test_region_without_bundled_prices_uses_us_east_1_prices_and_says_so() -> None:
    home, borrowed = bundled_price_table("us-east-1"), bundled_price_table(REGION)
    assert home.exact
    assert not borrowed.exact
    assert "us-east-1 are used for ap-northeast-2" in borrowed.source
    assert borrowed.price(MEDIUM, Zone(ZONE_A), "on-demand") == home.on_demand[MEDIUM]
    assert borrowed.price(InstanceTypeName("zz.large"), Zone(ZONE_A), "on-demand") is None


def test_regional_on_demand_prices_replace_fallback_prices(world: World) -> None:
    prices = RegionPrices(world.session, lambda: NOW)
    table = prices.refresh_on_demand()
    assert (table.exact, table.date, table.on_demand_at) == (True, "2026-11-25", NOW)
    assert table.on_demand[MEDIUM] == 52_000_000
    assert prices.table() is table
    assert {c["json"]["Filters"][0]["Value"] for c in world.server.calls("GetProducts")} == {REGION}


def test_spot_price_is_on_demand_price_until_first_refresh_then_zonal_price(world: World) -> None:
    prices = RegionPrices(world.session, lambda: NOW)
    before = prices.table()
    assert before.price(MEDIUM, Zone(ZONE_A), "spot") == before.on_demand[MEDIUM]
    table = prices.refresh_spot()
    a, c = (table.price(MEDIUM, Zone(z), "spot") for z in (ZONE_A, ZONE_C))
    assert a is not None
    assert c is not None
    assert 0 < a < c < 52_000_000
    assert table.spot_at == NOW
    assert table.price(MEDIUM, Zone("ap-northeast-2x"), "spot") is None


def test_known_prices_are_kept_when_refresh_fails(world: World) -> None:
    prices = RegionPrices(world.session, lambda: NOW)
    learnt = (prices.refresh_on_demand(), prices.refresh_spot())[1]
    world.server.fault("GetProducts", code="AccessDeniedException", status=400, times=-1)
    world.server.fault("DescribeSpotPriceHistory", code="InternalError", status=500, times=-1)
    with pytest.raises(errors.Denied, match="pricing:GetProducts"):
        prices.refresh_on_demand()
    with pytest.raises(errors.Retryable):
        prices.refresh_spot()
    assert prices.table() is learnt


def test_response_without_usable_price_changes_nothing(world: World) -> None:
    prices = RegionPrices(world.session)
    before = prices.table()
    world.server.ask("/_prices", {"on_demand": {"*": "0.0000000000"}, "spot": {"*": "NaN"}})
    with pytest.raises(errors.Retryable, match="keeps using the last known prices"):
        prices.refresh_on_demand()
    with pytest.raises(errors.Retryable, match="returned no usable spot price"):
        prices.refresh_spot()
    assert prices.table() is before


def test_invalid_price_of_one_type_keeps_its_last_known_price(world: World) -> None:
    prices = RegionPrices(world.session)
    good = prices.refresh_on_demand().on_demand[MEDIUM]
    world.server.ask("/_prices", {"on_demand": {"t3.medium": "0.0000000000", "t3.large": "0.5"}})
    table = prices.refresh_on_demand()
    assert table.on_demand[MEDIUM] == good
    assert table.on_demand[InstanceTypeName("t3.large")] == 500_000_000


class ChinesePriceList(BaseHTTPRequestHandler):
    """GetProducts as it answers for China."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        terms = {"OnDemand": {"a": {"priceDimensions": {"b": {"unit": "Hrs", "pricePerUnit": {"CNY": "0.3930"}}}}}}
        product = {"product": {"attributes": {"instanceType": "t3.medium"}}, "terms": terms}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"PriceList": [json.dumps(product)]}).encode())

    def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002 - as it is overridden
        pass


@pytest.mark.usefixtures("world")
def test_the_price_list_of_china_is_in_yuan(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Loopback(ChinesePriceList)
    monkeypatch.setenv("AWS_ENDPOINT_URL", service.url)
    session = AwsSession("cn-north-1")
    try:
        table = RegionPrices(session, lambda: NOW).refresh_on_demand()
    finally:
        session.close()
        service.close()
    assert (table.on_demand, table.exact) == ({MEDIUM: 393_000_000}, True)


@pytest.mark.parametrize(
    ("region", "endpoint"),
    [
        ("us-west-2", "us-east-1"),
        ("ap-northeast-2", "ap-south-1"),
        ("eu-west-1", "eu-central-1"),
        ("cn-north-1", "cn-northwest-1"),
        ("eusc-de-east-1", "eusc-de-east-1"),
        ("eu-isoe-west-1", "eu-isoe-west-1"),
        ("us-iso-west-1", "us-iso-east-1"),
        ("us-isob-east-1", "us-isob-east-1"),
        ("us-isof-east-1", "us-isof-south-1"),
    ],
)
def test_pricing_api_endpoint_is_chosen_by_region(region: str, endpoint: str) -> None:
    assert pricing_region(region) == endpoint


def test_govcloud_keeps_bundled_prices_and_error_explains_why(world: World) -> None:
    prices = RegionPrices(AwsSession("us-gov-west-1"))
    with pytest.raises(errors.Invalid, match="GovCloud has no Pricing API"):
        prices.refresh_on_demand()
    assert prices.table().on_demand
    assert world.server.calls("GetProducts") == []


def test_dedicated_prices_are_estimated_until_fetched_from_aws(world: World) -> None:
    prices, large = RegionPrices(world.session), InstanceTypeName("m5.large")
    assert prices.table().market({}).dedicated[large] == 105_600_000
    told = prices.refresh_on_demand().market({})
    assert (told.on_demand[large], told.dedicated[large]) == (120_000_000, 127_200_000)
    assert "t4g.large" not in told.dedicated
