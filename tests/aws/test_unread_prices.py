"""Prices that could not be read are a trouble, and are asked for again within minutes."""

from datetime import UTC, datetime, timedelta

from agent.daemon.price_poller import Market
from tests.sim.aws.server import World


def test_prices_that_were_denied_are_asked_for_again_within_two_minutes(world: World) -> None:
    now = datetime.now(UTC)
    market = Market(world.session, lambda: now)
    world.server.fault("GetProducts", code="AccessDeniedException", status=400, times=-1)
    market.refresh()
    [trouble] = (one for one in market.troubles() if "on-demand prices cannot be read" in one.message)
    assert "go by those of us-east-1" in trouble.message
    assert not market.prices().exact

    world.server.ask("/_faults", method="DELETE")
    market.refresh()
    assert not market.prices().exact, "not at every cycle"

    now += timedelta(minutes=2)
    market.refresh()
    assert market.prices().exact
    assert trouble not in market.troubles()
