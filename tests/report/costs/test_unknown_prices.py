"""An unknown price is never shown as $0, and permissions that a new installation still lacks raise no alert."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.cli.commands.history import history_table
from agent.core.forecast.history_replay.replay_records import ReplayResult
from agent.report.costs import cost_text
from agent.report.problems.daemon_problems import token_renewal_problem
from agent.report.records.history_record import HistoryLine
from agent.report.records.period_costs import sum_period_costs
from agent.report.records.replay_comparison import BeforeAndAfter, comparison_table
from agent.report.serving.status_page import build_hourly_cost_curve
from agent.report.status import status_text
from agent.report.status_document import DaemonStatus, NodeChange, PoolCost
from agent.report.status_problems import problems_needing_attention, status_and_headline
from tests.build import NOW, snapshot
from tests.report.fleets import drawn, world
from tests.report.serving.metrics_helpers import of, samples
from tests.report.serving.page_helpers import draw

MINUTE = timedelta(minutes=1)
UNPRICED = world(instance_types={}, pods=())
DENIED = ("EC2 cannot be read: not allowed; allow it", "the catalogue cannot be read: not allowed; allow it")


def entry(minutes_ago, dollars, unpriced=0, **fields):
    return HistoryLine(
        NOW - minutes_ago * MINUTE, (PoolCost("", "on-demand", 18, dollars, 0),), unpriced_nodes=unpriced, **fields
    )


def test_status_pools_and_the_page_show_no_amount():
    bought = NodeChange(NOW, "bought", "workers-1", "workers", "t3.large", "spot", 0, "for a pod")
    fleet, screen = replace(drawn(UNPRICED)[2], changes=(bought,)), status_text.Screen()
    assert "The cost is not known" in status_text.format_status(fleet, screen)
    for text in (
        status_text.format_status(fleet, screen),
        status_text.format_pool_table(fleet, screen),
        draw(fleet).words,
    ):
        assert "$" not in text


def test_the_metrics_have_no_cost_but_count_the_nodes():
    found = samples(of(UNPRICED))
    assert not [name for name, _ in found if "dollars" in name]
    assert found["joinery_unpriced_nodes", ()] == 4


def test_last_day_cost_curve_omits_the_time_without_prices():
    found = build_hourly_cost_curve([entry(50, 0, 18), entry(40, 0.1, 17), entry(30, 2)], NOW)
    assert (found.least, found.since) == (2, NOW - 30 * MINUTE)


def test_a_past_period_says_for_how_long_it_lacks_prices():
    assert "For 10m of this time, some nodes had no known price" in cost_text.format_past_cost(
        sum_period_costs([entry(20, 0, 18), entry(10, 6)], None, NOW)
    )
    assert "$" not in cost_text.format_past_cost(sum_period_costs([entry(10, 0, 18)], None, NOW))


def test_the_history_shows_no_amount():
    gone = NodeChange(
        NOW, "removed", "workers-1", "workers", "t3.large", "spot", 0, "empty", launched_at=NOW - 9 * MINUTE
    )
    text = history_table([entry(0, 0, 18, changes=(gone,))], NOW - MINUTE)
    assert "it ran for 9m" in text
    assert "$" not in text


def test_replacing_fixed_nodes_without_a_price_is_not_called_more_expensive():
    about = {"launch_count": 0, "eviction_count": 0, "arrivals": (), "pending_count": 0, "price_changes": ()}
    before = ReplayResult(began=NOW - timedelta(days=1), ended=NOW, daily_costs=(), **about)
    after = ReplayResult(began=before.began, ended=NOW, daily_costs=((NOW, 10**9),), **about)
    text = comparison_table(before, after, BeforeAndAfter(0, 0), BeforeAndAfter(18, 1))
    assert "$1.00+?" in text
    assert text.endswith("The difference in cost is not known, since no price was found for 17 fixed nodes.\n")


def without_rights(seen, faults=DENIED, *, is_denied=True):
    fleet = drawn(replace(seen, instances=None, instances_listed_at=NOW))[2]
    daemon = DaemonStatus("1", faults=faults, is_denied=is_denied)
    return replace(fleet, daemon=daemon, trouble=(*fleet.trouble, token_renewal_problem("not allowed")))


def test_missing_permissions_of_a_new_installation_are_a_next_step_not_an_alert():
    fleet = without_rights(snapshot(pools=(), classes=(), instance_types={}))
    assert (problems_needing_attention(fleet), status_and_headline(fleet)) == (
        (),
        (True, "The daemon has no AWS permissions yet"),
    )
    for text in (status_text.format_status(fleet, status_text.Screen()), draw(fleet).words):
        assert text.count("not allowed") == 1
        assert text.index("not allowed") < text.index("there is no NodePool")


@pytest.mark.parametrize(
    "fleet",
    [
        pytest.param(without_rights(snapshot()), id="a pool"),
        pytest.param(without_rights(world(pools=(), pods=())), id="nodes of a deleted pool"),
        pytest.param(without_rights(snapshot(pools=()), is_denied=False), id="EC2 is down"),
    ],
)
def test_any_other_daemon_that_cannot_read_ec2_alarms(fleet):
    assert status_and_headline(fleet)[1].startswith("EC2 cannot be read")


def test_api_server_problem_alerts_even_before_aws_permissions_are_granted():
    fleet = without_rights(snapshot(pools=()), (*DENIED, "the API server cannot be read: timeout"))
    assert status_and_headline(fleet) == (False, "The API server cannot be read")
