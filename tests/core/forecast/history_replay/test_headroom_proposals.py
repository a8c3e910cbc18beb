"""Headroom in a replay, and the headroom that is proposed from recorded pods."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.core.forecast.history_replay.headroom_proposals import propose_headroom, replay_with_warm_up
from agent.core.forecast.history_replay.replay_records import PodLifetime
from agent.core.forecast.history_replay.start_times import StartTimes
from agent.manifests.kinds.headroom_annotation import parse_headroom
from agent.model import names
from agent.model.kubernetes import ClosedWindow, DisruptionBudget, Headroom
from agent.report.records import headroom_text
from tests.build import NOW, meta, pod, pool, snapshot

MIDNIGHT = NOW.replace(hour=0, minute=0)
HOUR = timedelta(hours=1)
SERVER = pod("", cpu="1500m", memory="2Gi", owner_kind="ReplicaSet")
RUNNER = replace(SERVER, owner_kind="Job", restart_policy="Never")


def world(**fields):
    usual = {
        "consolidation_policy": "WhenEmpty",
        "consolidate_after_seconds": 600,
        "budgets": (DisruptionBudget("100%"),),
    }
    return snapshot(pools=(pool(**usual | fields),))


def stay(first_hour, last_hour, shape=SERVER):
    return PodLifetime(shape, *(MIDNIGHT + hour * HOUR for hour in (first_hour, first_hour, last_hour)))


def mornings(days=2, hour=8):
    """Four replicas that always run, and six that come within two hours of each day."""
    ramps = [stay(24 * day + hour + n / 3, 24 * day + hour + 10) for day in range(days) for n in range(6)]
    return [*4 * [stay(0, 99)], *ramps]


def played(cluster, stays):
    return replay_with_warm_up(cluster, stays, MIDNIGHT, MIDNIGHT + 60 * HOUR)


def proposals(cluster, stays, **options):
    return list(propose_headroom(cluster, stays, played(cluster, stays), **options))


@pytest.mark.parametrize(
    "fields", [{}, {"consolidation_policy": "WhenEmptyOrUnderutilized"}, {"closed": (ClosedWindow("0 0 1 7 *", 60),)}]
)
def test_headroom_that_a_pod_has_used_is_provisioned_again(fields):
    without = played(world(**fields), mornings(days=1))
    with_room = played(world(headroom=(Headroom(1, SERVER.requests),), **fields), mornings(days=1))
    assert without.wait_stats.waited >= 4
    assert with_room.wait_stats.waited == 0
    assert with_room.nano_usd > without.nano_usd


def test_scheduled_headroom_is_paid_for_only_during_its_window():
    found = played(world(headroom=(Headroom(1, SERVER.requests, "0 8 * * *", 7200),)), [])
    assert [(at - MIDNIGHT) / HOUR for at, _ in found.price_changes[1:]] == [8, 10, 32, 34, 56, 58]


@pytest.mark.parametrize(
    ("hour", "zone", "schedule"), [(8, "", "55 7 * * *"), (23, "", "55 22 * * *"), (8, "Asia/Seoul", "55 16 * * *")]
)
def test_daily_ramp_gets_scheduled_headroom_in_the_time_zone_of_the_pool(hour, zone, schedule):
    shown = []
    cluster = world(meta=meta("workers", annotations={names.TIME_ZONE: zone}))
    [proposal] = proposals(cluster, mornings(hour=hour), show=shown.append)
    assert proposal.best.headroom == Headroom(1, SERVER.requests, schedule, 7500)
    assert proposal.best.result.wait_stats.waited == 0
    assert shown == ["trying headroom in NodePool workers: size 1 of 1"]


def test_ramp_on_a_single_morning_gets_no_schedule():
    [proposal] = proposals(world(), mornings(days=1))
    assert proposal.trials[0].headroom.schedule is None


def test_proposed_annotation_preserves_the_existing_headroom_of_the_pool():
    sale = Headroom(40, SERVER.requests, "0 8 1 7 *", 36000)
    [proposal] = proposals(world(headroom=(sale,)), mornings())
    room = proposal.best.headroom
    assert parse_headroom(headroom_text.format_headroom_annotation(proposal.pool, room)) == ((sale, room), ())


def test_headroom_for_bursts_of_short_jobs_is_reported_as_expensive_and_not_proposed():
    stays = [stay(hour, hour + 0.2, RUNNER) for hour in range(1, 48, 7) for _ in range(8)]
    said = "\n".join(headroom_text.format_headroom_lines(played(world(), stays), proposals(world(), stays)))
    assert "Headroom is expensive for these pods, so none is proposed." in said
    assert names.HEADROOM not in said


def test_headroom_is_proposed_for_nodes_that_take_far_longer_than_the_estimate():
    before = replay_with_warm_up(world(), mornings(), MIDNIGHT, MIDNIGHT + 60 * HOUR, StartTimes({"workers": 400}, 400))
    [proposal] = propose_headroom(world(), mornings(), before)
    assert before.wait_stats.longest_seconds == 400
    assert proposal.best.result.start_times == before.start_times


def test_a_few_waits_get_no_proposal():
    assert proposals(world(), mornings()[:7]) == []


def test_the_runs_of_a_frequent_job_do_not_hide_that_servers_wait():
    job = pod("", cpu="50m", memory="64Mi", owner_kind="Job", restart_policy="Never")
    [proposal] = proposals(world(), [*mornings(), *(stay(n / 12, n / 12 + 0.01, job) for n in range(720))])
    assert proposal.best.headroom == Headroom(1, SERVER.requests, "55 7 * * *", 7500)


def test_pods_blocked_by_a_limit_count_as_waiting_but_get_no_proposal():
    cluster = world(limits={"cpu": 0})
    assert played(cluster, mornings()).wait_stats.waited == 12
    assert proposals(cluster, mornings()) == []
