"""A quick replay shortens its period when the history has too many pod starts and terminations."""

from datetime import timedelta

from agent.core.forecast.history_replay.quick_period import (
    DEFAULT_WORK_BUDGET,
    PODS_AT_HALF_SPEED,
    choose_quick_period_start,
)
from agent.core.forecast.history_replay.replay_records import PodLifetime
from tests.build import NOW, pod

DAY = timedelta(days=1)
ENDED = NOW + 30 * DAY
POD = pod()


def jobs(per_day):
    pause = DAY / per_day
    return [PodLifetime(POD, NOW + n * pause, ended_at=NOW + (n + 0.5) * pause) for n in range(30 * per_day)]


def test_month_with_little_churn_is_replayed_in_full_however_many_pods_run():
    assert choose_quick_period_start([PodLifetime(POD, NOW)] * 50_000, NOW, ENDED) == NOW
    assert choose_quick_period_start(jobs(10), NOW, ENDED) == NOW


def test_month_with_much_churn_is_shortened_to_whole_days():
    assert choose_quick_period_start(jobs(DEFAULT_WORK_BUDGET * 2 // 7), NOW, ENDED) == ENDED - 3 * DAY


def test_many_long_running_pods_shorten_the_period_further():
    steady = [PodLifetime(POD, NOW)] * (2 * PODS_AT_HALF_SPEED)
    assert choose_quick_period_start([*steady, *jobs(DEFAULT_WORK_BUDGET * 2 // 7)], NOW, ENDED) == ENDED - DAY


def test_one_large_rollout_does_not_shorten_the_period():
    at = ENDED - DAY / 24
    assert (
        choose_quick_period_start(
            [PodLifetime(POD, NOW, ended_at=at), PodLifetime(POD, at)] * DEFAULT_WORK_BUDGET, NOW, ENDED
        )
        == NOW
    )


def test_if_one_day_has_too_many_pods_only_its_last_hours_are_replayed():
    assert DAY * 0.49 < ENDED - choose_quick_period_start(jobs(2 * DEFAULT_WORK_BUDGET), NOW, ENDED) < DAY * 0.51
