from datetime import timedelta

from agent.core.forecast.history_replay.start_times import RECENT_START_COUNT, RecordedStart, StartTimes
from agent.model.pod_wait_times import ESTIMATED_WAIT_SECONDS
from tests.build import NOW


def starts(pool, *seconds):
    return [RecordedStart(NOW + timedelta(hours=hour), pool, took) for hour, took in enumerate(seconds)]


def test_without_a_start_the_estimate_applies():
    times = StartTimes.of([])
    assert (times.is_measured, times.for_pool("web").total_seconds()) == (False, ESTIMATED_WAIT_SECONDS)


def test_each_pool_has_its_own_time_and_a_new_pool_that_of_all():
    times = StartTimes.of([*starts("web", 40, 41, 42), *starts("gpu", 300)])
    assert [times.for_pool(pool).total_seconds() for pool in ("web", "gpu", "new")] == [41, 300, 42]


def test_a_faster_image_soon_outweighs_weeks_of_slow_starts_also_if_those_are_recorded_again():
    history = starts("web", *100 * [90], *(RECENT_START_COUNT // 2 + 1) * [40])
    assert StartTimes.of([*history, *10 * history[99:100]]).default_seconds == 40
