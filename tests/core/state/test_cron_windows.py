"""The time windows that result from the schedule and duration of a disruption budget."""

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.core.state.cron_windows import is_window_open, upcoming_windows
from agent.model.kubernetes import DisruptionBudget

NOON = datetime(2026, 11, 25, 12, 0, tzinfo=UTC)
"""A Wednesday."""
HOUR = 3600


def at(day: int, hour: int) -> datetime:
    return datetime(2026, 11, day, hour, tzinfo=UTC)


def test_a_schedule_without_overlap_has_a_window_for_each_hit() -> None:
    found = upcoming_windows(DisruptionBudget("0", "0 9 * * mon-fri", 8 * HOUR), NOON)
    assert found is not None
    assert [(w.starts_at, w.ends_at, w.hit_count) for w in found] == [
        (at(25, 9), at(25, 17), 1),
        (at(26, 9), at(26, 17), 1),
        (at(27, 9), at(27, 17), 1),
    ]


def test_a_schedule_that_hits_every_working_hour_for_eight_hours_blocks_until_one_at_night() -> None:
    found = upcoming_windows(DisruptionBudget("0", "0 9-17 * * mon-fri", 8 * HOUR), NOON)
    assert found is not None
    assert (found[0].starts_at, found[0].ends_at, found[0].hit_count) == (at(25, 9), at(26, 1), 9)


def test_windows_are_those_of_the_pools_time_zone() -> None:
    found = upcoming_windows(DisruptionBudget("0", "0 9 * * *", HOUR), NOON, "Asia/Seoul")
    assert found is not None
    assert (found[0].starts_at, found[0].ends_at) == (at(26, 0), at(26, 1))


def test_window_that_has_ended_is_not_listed() -> None:
    found = upcoming_windows(DisruptionBudget("0", "0 9 * * *", HOUR), NOON)
    assert found is not None
    assert found[0].starts_at == at(26, 9)


@pytest.mark.parametrize(("schedule", "seconds"), [("* * * * *", 120), ("@daily", 24 * HOUR)])
def test_schedule_that_is_always_active_has_one_endless_window(schedule: str, seconds: int) -> None:
    found = upcoming_windows(DisruptionBudget("0", schedule, seconds), NOON)
    assert found is not None
    assert [(w.starts_at, w.ends_at) for w in found] == [(None, None)]


def test_budget_without_schedule_has_no_windows_and_invalid_schedule_returns_none() -> None:
    assert upcoming_windows(DisruptionBudget("0"), NOON) == ()
    assert upcoming_windows(DisruptionBudget("0", "0 9 * *", HOUR), NOON) is None
    assert upcoming_windows(DisruptionBudget("0", "0 9 * * *", HOUR), NOON, "Nowhere/City") is None


@settings(deadline=None)
@given(
    st.sampled_from(("0 9-17 * * mon-fri", "30 */5 * * *", "0 0 * * sat,sun", "15 3 1,25 * *")),
    st.integers(1, 30),
    st.integers(0, 14 * 24 * 60),
)
def test_first_window_is_open_exactly_when_the_budget_is_active(schedule: str, hours: int, minutes: int) -> None:
    budget, now = DisruptionBudget("0", schedule, hours * HOUR), NOON + timedelta(minutes=minutes)
    found = upcoming_windows(budget, now)
    assert found
    first = found[0]
    assert is_window_open(budget, now) is (first.starts_at is None or first.starts_at <= now)
    if first.ends_at is not None:
        assert is_window_open(budget, first.ends_at - timedelta(seconds=1)) is True
        assert is_window_open(budget, first.ends_at) is (len(found) > 1 and found[1].starts_at == first.ends_at)
