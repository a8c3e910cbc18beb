"""Prices that could not be read are reported as a problem and requested again within minutes."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler

import pytest

from agent.aws.session import AwsSession
from agent.daemon.price_poller import FIRST_PRICES_TIMEOUT, PricingProvider
from tests.loopback import Loopback
from tests.sim.aws.server import World


def test_denied_price_request_is_retried_within_two_minutes(world: World) -> None:
    now = datetime.now(UTC)
    market = PricingProvider(world.session, lambda: now)
    world.server.fault("GetProducts", code="AccessDeniedException", status=400, times=-1)
    market.refresh()
    [trouble] = (one for one in market.problems() if "on-demand prices cannot be read" in one.message)
    assert "are based on the prices of us-east-1" in trouble.message
    assert not market.prices().exact

    world.server.ask("/_faults", method="DELETE")
    market.refresh()
    assert not market.prices().exact, "not at every cycle"

    now += timedelta(minutes=2)
    market.refresh()
    assert market.prices().exact
    assert trouble not in market.problems()


class Proxy(BaseHTTPRequestHandler):
    """Answers with a page, once ``answers`` is set."""

    asked, answers = threading.Event(), threading.Event()

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.asked.set()
        self.answers.wait(30)
        self.send_response(200)
        self.send_header("Content-Length", "7")
        self.end_headers()
        self.wfile.write(b"<html/>")

    def log_message(self, *_: object) -> None:
        pass


def test_slow_or_invalid_price_response_does_not_block_launches(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    now = datetime.now(UTC)
    with closing(Loopback(Proxy)) as proxy, ThreadPoolExecutor(1) as pool:
        monkeypatch.setenv("AWS_ENDPOINT_URL_PRICING", proxy.url)
        with closing(AwsSession(world.session.region)) as session:
            market = PricingProvider(session, lambda: now)
            refreshed = pool.submit(market.refresh)
            assert Proxy.asked.wait(30)
            assert not market.ready(), "the first nodes are chosen by AWS's prices, if these come soon"
            now += FIRST_PRICES_TIMEOUT
            assert market.ready()
            Proxy.answers.set()
            refreshed.result()
    assert any("is not in the format of the AWS API" in one.message and not one.handled for one in market.problems())
