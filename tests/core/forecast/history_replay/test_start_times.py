"""A replay takes node startup times from recent recorded launches, or else from an estimate."""

from datetime import timedelta

from agent.core.forecast.history_replay.start_times import RECENT_START_COUNT, RecordedStart, StartTimes
from agent.model.pod_wait_times import ESTIMATED_WAIT_SECONDS
from tests.build import NOW


def starts(pool, *seconds):
    return [RecordedStart(NOW + timedelta(hours=hour), pool, took) for hour, took in enumerate(seconds)]


def test_estimate_applies_if_no_node_startup_was_recorded():
    times = StartTimes.of([])
    assert (times.is_measured, times.for_pool("web").total_seconds()) == (False, ESTIMATED_WAIT_SECONDS)


def test_each_pool_uses_its_own_startup_time_and_a_new_pool_the_overall_one():
    times = StartTimes.of([*starts("web", 40, 41, 42), *starts("gpu", 300)])
    assert [times.for_pool(pool).total_seconds() for pool in ("web", "gpu", "new")] == [41, 300, 42]


def test_recent_fast_startups_outweigh_older_slow_ones_even_if_those_are_recorded_again():
    history = starts("web", *100 * [90], *(RECENT_START_COUNT // 2 + 1) * [40])
    assert StartTimes.of([*history, *10 * history[99:100]]).default_seconds == 40
