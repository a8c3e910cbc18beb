"""A replay of recorded pods through the planner reports cost, launches, evictions and waiting times."""

import random
from collections.abc import Sequence
from datetime import timedelta
from itertools import pairwise

import msgspec
import pytest

from agent.core.forecast.history_replay.replay import replay
from agent.core.forecast.history_replay.replay_records import PodLifetime, ReplayResult
from agent.model import names
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import ClosedWindow, DisruptionBudget, Meta, Pod
from agent.model.pod_wait_times import ESTIMATED_WAIT_SECONDS
from agent.model.scheduling_constraints import HostPort, PreferredTerm, Requirement
from tests.build import NOW, amounts, pod, pool, snapshot
from tests.core.forecast.fixed_workers.removable_workers_helpers import fixed

HOUR = timedelta(hours=1)
SHAPE = pod("", cpu="1500m", memory="2Gi")
ANYWHERE = (PreferredTerm(1, (Requirement(names.ARCH, "In", ("amd64",)),)),)


def world(**fields: object) -> Snapshot:
    about = {
        "consolidation_policy": "WhenEmpty",
        "consolidate_after_seconds": 30,
        "budgets": (DisruptionBudget("100%"),),
    }
    return snapshot(pools=(pool(**about | fields),))


def day(seed: int, pods: int, hours: float = 24, shapes: Sequence[Pod] = (SHAPE,)) -> list[PodLifetime]:
    """Pods that come at any time and run for some minutes."""
    chance = random.Random(seed)
    stays = []
    for _ in range(pods):
        came = NOW + timedelta(seconds=chance.random() * hours * 3600)
        ran = came + timedelta(seconds=120)
        stays.append(PodLifetime(chance.choice(shapes), came, ran, ran + timedelta(minutes=chance.randint(5, 60))))
    return stays


def dollars(found: ReplayResult) -> float:
    return found.nano_usd / 1e9


def test_node_is_billed_from_its_launch_until_consolidate_after_has_passed() -> None:
    stay = PodLifetime(SHAPE, NOW + HOUR, NOW + HOUR + timedelta(minutes=2), NOW + 3 * HOUR)
    found = replay(world(), [stay], NOW, NOW + 24 * HOUR)
    assert (found.launch_count, found.pending_count) == (1, 0)
    price = max(price for _, price in found.price_changes) / 1e9
    assert dollars(found) == pytest.approx(2 * price, rel=0.02)
    assert found.price_changes[-1][1] == 0


def test_pods_use_free_capacity_at_once_and_wait_only_for_new_nodes() -> None:
    first = PodLifetime(msgspec.structs.replace(SHAPE, requests=amounts("500m", "1Gi")), NOW, NOW, NOW + 3 * HOUR)
    second = PodLifetime(first.pod, NOW + HOUR, NOW + HOUR, NOW + 2 * HOUR)
    found = replay(world(), [first, second], NOW, NOW + 4 * HOUR)
    assert found.launch_count == 1
    assert sorted(found.waits) == [0, ESTIMATED_WAIT_SECONDS]


def test_pool_that_may_launch_nothing_leaves_its_pods_pending() -> None:
    found = replay(world(limits={"cpu": 0}), day(1, 20), NOW, NOW + 24 * HOUR)
    assert (found.nano_usd, found.launch_count) == (0, 0)
    assert found.pending_count == 20


def test_cheaper_types_make_the_same_day_cheaper() -> None:
    stays = day(2, 100)
    dear = world(requirements=(Requirement("node.kubernetes.io/instance-type", "In", ("t3.xlarge",)),))
    assert dollars(replay(world(), stays, NOW, NOW + 24 * HOUR)) < dollars(replay(dear, stays, NOW, NOW + 24 * HOUR))


def test_replay_of_the_same_history_gives_the_same_result() -> None:
    stays = day(3, 60)
    once, again = (replay(world(), stays, NOW, NOW + 24 * HOUR) for _ in range(2))
    assert once == again


MIXED = tuple(pod("", cpu=cpu, memory=memory) for cpu, memory in (("250m", "512Mi"), ("500m", "2Gi"), ("1500m", "4Gi")))


def test_consolidation_of_underutilized_nodes_lowers_the_cost() -> None:
    stays = day(4, 100, 8, MIXED)
    moving, staying = (
        replay(world(consolidation_policy=policy), stays, NOW, NOW + 8 * HOUR)
        for policy in ("WhenEmptyOrUnderutilized", "WhenEmpty")
    )
    assert moving.eviction_count > 0
    assert dollars(moving) < 0.9 * dollars(staying)


def test_closed_window_outside_the_period_does_not_change_the_result() -> None:
    plain, closing = (
        replay(
            world(consolidation_policy="WhenEmptyOrUnderutilized", closed=closed),
            day(1, 40, 4, MIXED),
            NOW,
            NOW + 4 * HOUR,
        )
        for closed in ((), (ClosedWindow("0 0 1 7 *", 3600),))
    )
    assert plain.eviction_count > 0
    assert closing == plain


def test_replay_reports_its_progress() -> None:
    shown = list[int]()
    replay(world(), [PodLifetime(SHAPE, NOW + HOUR, NOW + HOUR, NOW + 3 * HOUR)], NOW, NOW + 4 * HOUR, shown.append)
    assert shown == sorted(set(shown))
    assert {0, 25} < set(shown) < set(range(100))


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_preference_that_every_node_meets_changes_no_bill(seed: int) -> None:
    preferring = [msgspec.structs.replace(shape, preferred_terms=ANYWHERE) for shape in MIXED]
    plain, particular = (
        replay(world(consolidation_policy="WhenEmptyOrUnderutilized"), stays, NOW, NOW + 4 * HOUR)
        for stays in (day(seed, 60, 4, MIXED), day(seed, 60, 4, preferring))
    )
    assert dollars(particular) == pytest.approx(dollars(plain), rel=0.01)


@pytest.mark.parametrize("seconds", [3600, 7200])
def test_rescheduled_pod_is_not_evicted_again_for_move_again_after_seconds(seconds: int) -> None:
    """Two neighbours leave, 20 minutes apart. Each time, a smaller node would do."""
    shape = pod("", cpu="500m", memory="2Gi")
    large = msgspec.structs.replace(shape, requests=amounts("500m", "7Gi"))
    stays = [
        PodLifetime(shape, NOW, NOW),
        PodLifetime(shape, NOW, NOW, NOW + HOUR / 2),
        PodLifetime(large, NOW, NOW, NOW + HOUR / 6),
    ]
    limits = DecisionSettings(move_again_after_seconds=seconds)
    resting = msgspec.structs.replace(world(consolidation_policy="WhenEmptyOrUnderutilized"), settings=limits)
    found = replay(resting, stays, NOW, NOW + 4 * HOUR)
    first, second = (at for (_, before), (at, price) in pairwise(found.price_changes) if price < before)
    assert seconds < (second - first).total_seconds() < seconds + 300


def test_current_pause_does_not_apply_to_the_replay() -> None:
    keeping = world(expire_after_seconds=3600)
    paused, stays = (
        msgspec.structs.replace(keeping, configmap=StateConfigMap(paused=True)),
        [PodLifetime(SHAPE, NOW, NOW)],
    )
    assert replay(paused, stays, NOW, NOW + 3 * HOUR) == replay(keeping, stays, NOW, NOW + 3 * HOUR)


def test_a_node_that_has_reached_expire_after_is_replaced() -> None:
    found = replay(world(expire_after_seconds=3600), [PodLifetime(SHAPE, NOW, NOW, None)], NOW, NOW + 3 * HOUR)
    assert (found.launch_count, found.eviction_count, found.pending_count) == (3, 2, 0)


def test_disruption_budget_of_zero_blocks_consolidation() -> None:
    budgets = (DisruptionBudget("0", reasons=("Underutilized",)), DisruptionBudget("100%"))
    stays = day(4, 100, 8, MIXED)
    found = replay(world(consolidation_policy="WhenEmptyOrUnderutilized", budgets=budgets), stays, NOW, NOW + 8 * HOUR)
    assert found.eviction_count == 0


def test_a_cap_that_is_never_reached_changes_no_bill() -> None:
    free, stays = world(consolidation_policy="WhenEmptyOrUnderutilized"), day(1, 60, 4, MIXED)
    capped = msgspec.structs.replace(free, settings=DecisionSettings(max_price_nano_usd=100 * 10**9))
    assert dollars(replay(capped, stays, NOW, NOW + 4 * HOUR)) == dollars(replay(free, stays, NOW, NOW + 4 * HOUR))


@pytest.mark.parametrize(
    ("hand_over", "annotation", "peak_hours", "moved"),
    [(False, "", 1, 0), (True, "", 1, 1), (True, "false", 1, 0), (True, "", 25, 0), (True, "true", 25, 1)],
)
def test_single_replica_is_evicted_only_where_the_daemon_would_hand_it_over(hand_over, annotation, peak_hours, moved):
    about = Meta("", "default", labels={names.RECORDED_WORKLOAD: "0a"}, annotations={names.HAND_OVER: annotation})
    single, peak = pod("", cpu="200m", memory="1Gi", meta=about), pod("", cpu="3", memory="1Gi")
    stays = [PodLifetime(single, NOW, NOW), PodLifetime(peak, NOW, NOW, NOW + peak_hours * HOUR)]
    cluster = world(consolidation_policy="WhenEmptyOrUnderutilized")
    cluster = msgspec.structs.replace(cluster, settings=DecisionSettings(hand_over=hand_over))
    assert replay(cluster, stays, NOW, NOW + 30 * HOUR).eviction_count == moved


def test_pause_between_searches_does_not_delay_rate_limited_or_budgeted_actions() -> None:
    """A server keeps a node that is searched in vain. Then five Jobs come that need a node each."""
    job = msgspec.structs.replace(pod("", cpu="1500m"), host_ports=(HostPort(80),))
    soon = NOW + HOUR / 4
    stays = [PodLifetime(job, NOW, NOW), *5 * [PodLifetime(job, soon, soon, soon + HOUR / 3)]]
    cluster = world(consolidation_policy="WhenEmptyOrUnderutilized", budgets=(DisruptionBudget("1"),))
    cluster = msgspec.structs.replace(cluster, settings=DecisionSettings(launches_per_minute=1))

    played = replay(cluster, stays, NOW, NOW + 3 * HOUR, search_pause=2 * HOUR)

    assert played.pending_count == 0
    assert sorted(played.waits) == [ESTIMATED_WAIT_SECONDS + later for later in (0, 0, 60, 120, 180, 240)]
    (_, first_price), (last_change, last_price) = played.price_changes[1], played.price_changes[-1]
    assert last_price == first_price
    assert last_change < NOW + HOUR


def test_single_replica_created_during_a_job_does_not_block_removing_the_jobs_large_node() -> None:
    job = pod("", cpu="3", owner_kind="Job", restart_policy="Never")
    database = pod("", cpu="200m", owner_kind="StatefulSet")
    database = msgspec.structs.replace(database, meta=Meta("", "default", labels={names.RECORDED_WORKLOAD: "db"}))
    stays = [PodLifetime(job, NOW, NOW, NOW + HOUR), PodLifetime(database, NOW + HOUR / 2, NOW + HOUR / 2)]

    played = replay(world(), stays, NOW, NOW + 3 * HOUR)

    assert played.launch_count == 2
    assert played.price_changes[-1][1] < played.price_changes[1][1]


def test_a_frequent_job_beside_a_server_does_not_restart_consolidate_after() -> None:
    cluster = world(consolidation_policy="WhenEmptyOrUnderutilized", consolidate_after_seconds=600)
    servers = [PodLifetime(pod("", cpu="3", memory="8Gi"), NOW, NOW, NOW + HOUR), PodLifetime(MIXED[0], NOW, NOW)]
    job = pod("", cpu="50m", memory="64Mi", owner_kind="Job", restart_policy="OnFailure")
    starts = [NOW + timedelta(minutes=minute) for minute in range(5, 6 * 60, 5)]
    jobs = [PodLifetime(job, start, start, start + timedelta(seconds=30)) for start in starts]

    alone, with_jobs = (replay(cluster, stays, NOW, NOW + 6 * HOUR) for stays in (servers, servers + jobs))
    assert alone.eviction_count == 1
    assert dollars(with_jobs) == pytest.approx(dollars(alone), rel=0.05)


def server(workload, cpu):
    return pod("", cpu=cpu, memory="256Mi", meta=Meta("", "default", labels={names.RECORDED_WORKLOAD: workload}))


def replay_two_replicas_on_a_worker(other_stay, *, hand_over=True):
    """Replay a fixed worker that runs both replicas of one Service, and has no capacity for the other pod."""
    worker = fixed("worker", **{names.HOSTNAME: "worker"})
    cluster = world(consolidation_policy="WhenEmptyOrUnderutilized")
    cluster = msgspec.structs.replace(cluster, nodes=(worker,), settings=DecisionSettings(hand_over=hand_over))
    stays = [PodLifetime(server("web", "700m"), NOW, NOW), PodLifetime(server("web", "700m"), NOW, NOW), other_stay]
    return replay(cluster, stays, NOW, NOW + 6 * HOUR)


def test_a_replay_pays_once_for_the_node_that_separates_replicas():
    api = PodLifetime(server("api", "1500m"), NOW + HOUR, NOW + HOUR)
    together = replay_two_replicas_on_a_worker(api, hand_over=False)
    separated = replay_two_replicas_on_a_worker(api)
    assert (together.launch_count, together.eviction_count) == (1, 0)
    assert (separated.launch_count, separated.eviction_count) == (2, 1)
    assert separated.price_changes[-1][1] > together.price_changes[-1][1]


def test_a_replay_returns_a_separated_replica_to_the_only_worker_after_a_burst():
    burst = PodLifetime(server("api", "1500m"), NOW + HOUR, NOW + HOUR, NOW + 3 * HOUR)
    played = replay_two_replicas_on_a_worker(burst)
    assert played.eviction_count == 2
    assert played.price_changes[-1][1] == 0
