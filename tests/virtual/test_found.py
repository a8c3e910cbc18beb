"""Faults that random histories have found, each as its steps. The longer histories stand in `found.py`."""

import pytest

from tests.virtual import found
from tests.virtual.checks.history import Evicted, Launched, PodDeleted, Said, Terminated
from tests.virtual.claims import is_true, reason_of
from tests.virtual.histories import History, play, step
from tests.virtual.models.api_server import CLAIMS, PODS
from tests.virtual.models.cloud import ZONES

FIRST_FIT = step(0, "scheduler_spreads", value=False)


def violations(seconds, *steps):
    return [str(violation) for violation in play(History(1, seconds, list(steps))).violations]


def test_each_drifted_node_that_a_cap_keeps_is_named():
    steps = [step(0, "maxNodes", value=5), step(10, "web", replicas=5, cpu="1500m"), step(300, "drift")]
    assert violations(2400, *steps) == []


def test_a_drifted_node_whose_pods_have_room_goes_although_a_cap_keeps_an_older_one():
    steps = [step(0, "maxNodes"), step(10, "burst", cpu="1500m", seconds=7200), step(100, "web", replicas=2, cpu="1")]
    steps += [step(200, "slow_shutdown", seconds=7200), step(300, "web", cpu="1"), step(400, "drift")]
    assert "Drifted" in play(History(1, 900, steps), until="nodes-go").reasons


def test_the_budget_of_a_node_pod_keeps_a_silent_node_from_repair():
    steps = [step(0, "longhorn", guards="the last replica"), step(10, "web"), step(300, "node_is_silent")]
    assert violations(3600, *steps) == []


@pytest.mark.parametrize("how", ["stopped", "impaired"])
def test_the_budget_of_a_node_pod_keeps_a_stopped_or_dead_machine(how):
    steps = [step(0, "longhorn", guards="the last replica"), step(10, "web"), step(300, "instance_dies", how=how)]
    assert violations(1800, *steps) == []


def test_a_node_that_has_room_for_the_pods_of_a_hanging_drain_is_still_repaired():
    steps = [step(10, "guarded", replicas=1, rule={"minAvailable": 1}), step(200, "deleted_by_hand")]
    assert violations(4200, *steps, step(600, "node_reports_a_fault", node=1)) == []


def test_pods_that_wait_for_a_static_pool_may_use_a_node_that_only_waits_for_its_work():
    assert violations(2700, step(0, "static_pool"), step(200, "work"), step(300, "drift"), step(600, "web")) == []


def test_a_pod_that_comes_to_a_draining_node_is_not_deleted_again_and_again():
    steps = [FIRST_FIT, step(0, "grace_period", period="5m"), step(114, "website", replicas=3, service="Local")]
    steps += [
        step(410, "website", replicas=1, service="Local", quota=1),
        step(620, "tolerant", replicas=1, unavailable=0),
    ]
    assert violations(1500, *steps) == []


def test_a_surplus_static_node_that_would_get_the_pods_of_another_counts_against_the_budget():
    steps = [step(0, "static_pool", replicas=3), step(845, "web")]
    steps += [step(7764, "web", replicas=3, cpu="1500m"), step(29017, "static_pool_is_scaled")]
    assert play(History(1049, 30818, steps)).violations == []


def test_a_replacement_is_not_kept_for_a_pod_that_ends_for_hours():
    assert violations(4800, step(10, "slow_shutdown"), step(400, "drift")) == []


def test_a_rebuilt_claim_has_drifted_if_the_lost_one_had():
    steps = [step(0, "pool_budget", nodes="1"), step(10, "web", replicas=3, cpu="1500m"), step(300, "drift")]
    assert violations(4800, *steps, step(310, "claims_vanish", which="all", seconds=120)) == []


def test_a_launch_counts_against_the_rate_before_its_claim_is_written():
    assert [
        one
        for one in play(found.LAUNCH_BEFORE_ITS_CLAIM, until="launch-rate").violations
        if one.invariant == "launch-rate"
    ] == []


@pytest.mark.parametrize("replicas", [1, 3])
def test_headroom_that_expendable_pods_fill_is_not_bought_again_and_again(replicas):
    steps = [step(0, "headroom", replicas=replicas), step(100, "expendable", replicas=4)]
    assert play(History(1, 3000, steps)).counts["evictions"] == 0
    assert violations(3600, *steps, step(900, "drift"), step(1800, "web")) == []


def test_closing_time_removes_an_expired_node_that_waits_for_its_replacement():
    steps = [step(0, "closing_time", hour=7, hours=8), step(0, "expiry", after="1h"), step(0, "maxNodes", value=1)]
    steps += [step(10, "work", seconds=5400), step(10, "web", replicas=1, cpu="300m")]
    assert violations(9000, *steps) == []


def test_the_last_replica_keeps_a_node_that_recovers_without_its_instance_manager():
    steps = [step(0, "expiry"), step(0, "longhorn", guards="the last replica"), step(217, "airflow_worker")]
    assert play(History(700189, 25766, [*steps, step(2363, "zone_fails", old_nodes_too=True)])).violations == []


def test_a_clock_that_is_behind_makes_no_pod_look_pinned():
    assert violations(3960, step(740, "website"), step(886, "drift"), step(891, "clock_steps", by=-240)) == []


def test_replicas_that_come_back_are_evicted_ever_more_rarely():
    played = play(
        History(1, 4 * 3600, [FIRST_FIT, step(10, "tolerant", replicas=2), step(300, "drift")]), until="drains-end"
    )
    assert played.violations == []
    assert played.counts["evictions"] <= 16


def test_a_drift_moves_both_replicas_of_typha_and_ends():
    history = History(1, 1800, [step(10, "typha", replicas=2), step(300, "drift")])
    happened = records_of((Evicted, Terminated), history, "drains-end")
    assert len({record.pod for record in happened if isinstance(record, Evicted)}) == 2
    assert len({record.instance for record in happened if isinstance(record, Terminated)}) == 2


def test_a_silent_node_is_no_room_for_a_pod_that_tolerates_everything():
    assert violations(6120, step(0, "static_pool"), step(680, "node_is_silent"), step(811, "tolerant")) == []


def test_claims_that_cannot_be_deleted_count_against_the_limits():
    steps = [
        step(93, "new_nodes_report_a_fault"),
        step(837, "call_is_refused", action="DELETE nodeclaims", seconds=14400),
    ]
    assert violations(5672, *steps, step(3751, "provisioning_request")) == []


def test_a_node_without_claim_and_tags_counts_against_the_limits():
    steps = [step(0, "limits", cpu=4), step(10, "web", replicas=3, cpu="1500m")]
    steps += [step(300, "tag_vanishes", node=0, tag="joinery.sh/cluster-uid", seconds=3600)]
    assert violations(1500, *steps, step(600, "claims_vanish", which="all", seconds=120), step(700, "burst")) == []


def test_a_replacement_that_expendable_pods_fill_is_not_bought_again():
    steps = [step(10, "web"), step(200, "expendable", replicas=4), step(400, "drift")]
    played = play(History(1, 1800, steps), until="purchases-end")
    assert (played.violations, played.counts["launches"]) == ([], 2)


@pytest.mark.release
def test_a_budget_that_is_about_to_open_does_not_let_a_second_node_go():
    assert play(found.BUDGET_ABOUT_TO_OPEN, until="budget-kept").violations == []


@pytest.mark.release
def test_a_failed_join_counts_for_the_successors_of_the_pods_that_it_was_for():
    assert play(found.FAILED_JOIN_AND_SUCCESSORS, until="pauses-kept").violations == []


@pytest.mark.release
def test_a_budget_that_keeps_a_node_until_its_maintenance_is_a_warning():
    steps = [step(10, "guarded", rule={"maxUnavailable": 0}), step(300, "maintenance")]
    assert violations(50 * 3600, *steps) == []


@pytest.mark.release
def test_work_that_keeps_a_node_from_its_maintenance_for_days_is_a_warning():
    steps = [step(10, "work", owner="", seconds=3 * 86400, cpu="1500m"), step(300, "maintenance")]
    assert violations(50 * 3600, *steps) == []


def test_longhorn_is_asked_to_let_go_of_a_silent_node():
    assert play(found.LONGHORN_ON_A_SILENT_NODE, until="nodes-go").violations == []


def test_a_silent_node_whose_claim_is_rebuilt_keeps_its_last_replica():
    assert play(found.REBUILT_CLAIM_WITH_LAST_REPLICA, until="data-stays").violations == []


def test_a_pod_that_a_statefulset_makes_again_after_an_outage_has_not_just_moved():
    assert play(found.MEMBER_AFTER_AN_OUTAGE, until="moves-once").violations == []


@pytest.mark.release
def test_a_drain_may_be_long_for_a_slow_pod_that_was_on_the_node_for_a_minute():
    assert play(found.SLOW_POD_FOR_A_MINUTE, until="drains-end").violations == []


def test_a_job_with_retries_that_has_run_for_long_may_keep_a_large_node():
    assert play(found.LONG_JOB_ON_A_LARGE_NODE, until="bill-is-near-a-fresh-packing").violations == []


def test_a_replica_without_a_place_serves_until_one_that_was_pending_has_started():
    assert play(found.REPLICA_WITHOUT_A_PLACE, until="workloads-keep-a-ready-pod").violations == []


def test_an_expired_node_goes_although_a_gang_would_use_up_the_cap():
    assert play(found.GANG_AT_THE_CAP, until="nodes-go").violations == []


def test_an_operator_is_asked_for_an_expiry_although_the_brake_forbids_a_repair():
    assert play(found.EXPIRY_UNDER_THE_BRAKE, until="nodes-go").violations == []


def test_no_saving_begins_a_drain_that_returning_replicas_would_never_end():
    assert play(found.SAVING_WITH_RETURNING_REPLICAS, until="moves-once").violations == []


@pytest.mark.parametrize("event", [step(900, "drift"), step(900, "node_is_silent"), step(900, "instance_dies")])
def test_a_static_pool_replaces_a_node_in_the_zone_of_its_volumes(event):
    elsewhere = step(0, "capacity_runs_out", zone=ZONES[0], seconds=400)
    steps = [step(0, "static_pool", spare=1), elsewhere, step(200, "ebs_volume"), event]
    daemons = []
    played = play(History(1, 4200, steps), until="nodes-go", prepare=daemons.append)
    assert (played.violations, played.counts["launches"], daemons[0].world.pending()) == ([], 2, ())


def test_a_spot_notice_from_before_a_claim_was_rebuilt_counts_once():
    steps = [step(0, "spot", fallback=False), step(0, "quick_cycles"), step(10, "web", replicas=5, cpu="1500m")]
    steps += [step(200, "claims_vanish", which="all", seconds=120)]
    assert violations(900, *steps, step(295, "spot_notice", node=0, notice="interruption")) == []


def test_a_node_that_loses_a_tag_while_it_starts_takes_its_pods():
    steps = [step(0, "not_ready_at_first", seconds=200), step(10, "web")]
    steps += [step(150, "tag_vanishes", node=0, tag="joinery.sh/cluster", seconds=3600)]
    assert play(History(1, 3000, steps), until="pods-run").violations == []


def test_a_static_pool_with_min_values_fills_beside_a_reservation():
    steps = [step(0, "min_values"), step(0, "reservation", kind="t3.xlarge", fallback=True), step(0, "static_pool")]
    played = play(History(1, 2400, steps), until="static-pools-fill")
    assert (played.violations, played.counts["launches"]) == ([], 1)


def test_a_back_off_is_not_forgotten_while_its_failed_claim_cannot_be_deleted():
    assert play(found.UNDELETABLE_FAILED_CLAIM, until="pauses-kept").violations == []


def test_the_unnamed_pods_of_a_merged_pod_set_do_not_go_to_an_earlier_request():
    assert play(found.MERGED_POD_SET, until="requests-are-bought-once").violations == []


@pytest.mark.release
def test_an_expired_node_gets_another_type_if_the_only_one_under_the_cap_was_sold_out():
    assert play(found.SOLD_OUT_UNDER_THE_CAP, until="nodes-go").violations == []


def test_a_builder_keeps_the_last_place_if_the_waiting_pod_needs_a_full_reservation():
    steps = [step(0, "maxNodes", value=2), step(0, "reservation", kind="t3.large", fallback=False)]
    steps += [step(0, "baked_images"), step(401, "web", replicas=5, cpu="1")]
    assert play(History(1500581, 41_460, steps)).violations == []


@pytest.mark.parametrize("goes_first", [True, False])
def test_a_silent_node_in_a_full_reservation_goes_only_if_it_may_go_first(goes_first):
    steps = [step(0, "terminateFirst", value=goes_first), step(0, "reservation", fallback=False)]
    steps += [step(10, "ebs_volume"), step(700, "node_is_silent")]
    happened = []

    def prepare(daemon):
        daemon.world.record.listeners.append(happened.append)

    assert play(History(1600189, 6000, steps), until="nodes-go", prepare=prepare).violations == []
    assert any(isinstance(one, Terminated) and one.at < 6000 for one in happened) == goes_first


@pytest.mark.parametrize(
    ("event", "earliest", "latest"),
    [
        (step(1500, "instance_dies", node=1, how="impaired"), 1620, 1655),  # EC2 is polled every 30 s
        (step(1500, "spot_notice", node=1, notice="interruption"), 1590, 1595),  # the instance ends at 1620
    ],
)
def test_a_drain_for_a_saving_gets_a_deadline_when_its_machine_is_lost(event, earliest, latest):
    steps = [step(0, "spot", fallback=True), step(0, "spotToSpotConsolidation", value=True)]
    steps += [step(0, "consolidation", policy="WhenEmptyOrUnderutilized", after="30s")]
    steps += [step(10, "burst", replicas=6, cpu="1500m", seconds=600)]
    steps += [step(10, "guarded", replicas=3, rule={"minAvailable": 1})]
    steps += [step(300, "webhook_refuses_evictions", code=400, seconds=7200), event]
    happened = []

    def prepare(daemon):
        daemon.world.stretch_seconds = 0
        daemon.world.record.listeners.append(happened.append)

    played = play(History(1, 1700, steps), until="budgets-get-their-time", prepare=prepare)
    [deleted] = (one for one in happened if isinstance(one, PodDeleted))
    assert played.violations == []
    assert earliest <= deleted.at <= latest


def records_of(kind, history, until, prepare_world=lambda _: None):
    """Play the history, which must keep its promises, and return its records of one kind."""
    happened = []

    def prepare(daemon):
        daemon.world.record.listeners.append(happened.append)
        prepare_world(daemon.world)

    played = play(history, until=until, prepare=prepare)
    assert played.violations == []
    return [one for one in happened if isinstance(one, kind) and one.at < history.seconds]


def spare_room_beside_a_spot_pool(*more):
    steps = [*more, step(0, "consolidation", policy="WhenEmptyOrUnderutilized", after="5m")]
    steps += [step(0, "second_pool", weight=0, capacity="spot"), step(0, "one_type", only="t3.large")]
    return History(1700341, 9000, [*steps, step(0, "headroom", replicas=3), step(400, "web", replicas=5, cpu="1")])


def test_moved_pods_take_their_replacement_and_not_the_spare_room():
    history = spare_room_beside_a_spot_pool()
    happened = records_of((Launched, Evicted), history, "purchases-end")
    assert sum(isinstance(one, Evicted) for one in happened) == 4
    assert max(one.at for one in happened) < 1200


def test_pods_that_twice_leave_their_replacement_empty_are_not_moved_a_third_time():
    """This scheduler takes the first node that fits, whatever its soft taints."""
    evicted = records_of(Evicted, spare_room_beside_a_spot_pool(FIRST_FIT), "purchases-end")
    assert [int(one.at // 3600) for one in evicted] == [0, 0, 1, 1]


DEAD_INSTANCE = "i-00000000000000007"
"""The instance that dies in ``dead_node_without_repair``."""


def dead_node_without_repair(*more):
    steps = [*more, step(0, "repair", value=False), step(420, "web", replicas=3, cpu="1500m"), step(464, "ebs_volume")]
    return History(1700036, 5000, [*steps, step(1135, "instance_dies", how="impaired")])


def test_status_names_a_dead_node_that_is_not_repaired():
    daemons = []
    assert play(dead_node_without_repair(), until="kept-nodes-are-named", prepare=daemons.append).violations == []
    stuck, trouble = daemons[-1].world.processes[-1].status().trouble
    assert stuck.title == f"pods are stuck on {DEAD_INSTANCE}"
    assert stuck.topic != trouble.topic  # whoever counts on the repair must hear that it does not come
    assert trouble.code == "NodeRepairBlocked"
    assert f"node {DEAD_INSTANCE} is not ready, and the settings turn repair off" in trouble.message


def test_a_dead_node_that_expires_at_the_price_cap_goes_first():
    history = dead_node_without_repair(step(0, "maxPricePerHour", value=0.16), step(0, "expiry", after="1h"))
    assert [one.instance for one in records_of(Terminated, history, "nodes-go")] == [DEAD_INSTANCE]


def test_a_dead_node_that_is_not_repaired_goes_when_its_claim_is_deleted():
    history = dead_node_without_repair(step(3200, "deleted_by_hand", what="nodeclaim"))
    assert [one.instance for one in records_of(Terminated, history, "nodes-go")] == [DEAD_INSTANCE]


@pytest.mark.parametrize("repair", [True, False])
def test_an_expired_node_at_the_price_cap_outlasts_a_brief_silence(repair):
    steps = [step(0, "repair", value=repair), step(0, "maxPricePerHour", value=0.16), step(0, "expiry", after="1h")]
    steps += [step(420, "web", replicas=3, cpu="1500m"), step(4300, "node_is_silent", seconds=200)]
    assert records_of((Evicted, Terminated), History(1700036, 5000, steps), "nodes-go") == []


def test_a_drain_whose_only_pod_came_back_and_may_be_spared_uses_no_budget():
    steps = [step(493, "website", service="NodePort"), step(1018, "tolerant", replicas=2)]
    steps += [step(1115, "burst", replicas=3, cpu="1500m", seconds=7200), step(1263, "upgrade")]
    assert play(History(1700153, 1800, steps), until="budget-kept").violations == []


def test_a_claim_is_marked_as_drifted_before_it_is_disrupted():
    is_marked = []

    def prepare(daemon):
        def look(_):
            claims = daemon.world.cluster.items(CLAIMS)
            is_marked.extend(is_true(claim, "Drifted") for claim in claims if reason_of(claim) == "Drifted")

        daemon.world.record.listeners.append(look)

    play(History(1, 600, [step(10, "web"), step(300, "drift")]), until="nodes-go", prepare=prepare)
    assert is_marked
    assert all(is_marked)


def test_a_restarted_daemon_removes_the_node_of_an_instance_that_ec2_has_forgotten():
    steps = [step(0, "spot"), step(0, "static_pool"), step(94, "call_is_refused", action="PATCH nodes", seconds=14400)]
    steps += [step(563, "call_is_refused", action="GET nodes", seconds=14400), step(866, "spot_notice")]
    assert play(History(1810331, 14460, [*steps, step(7818, "daemon_is_killed")])).violations == []


def test_spare_room_keeps_no_expired_node_in_a_pool_that_is_over_its_limit():
    steps = [step(0, "headroom", replicas=3), step(0, "expiry", after="1h"), step(0, "one_type", only="t3.medium")]
    played = play(History(1820539, 7200, [*steps, step(600, "limits", cpu=2)]), until="nodes-go")
    # The check of limits holds the launches of the first minute against the limit that was set later.
    assert [(one.invariant, one.at < 600) for one in played.violations] == [("within-limits", True)]


@pytest.mark.release
def test_a_dearer_type_may_be_replaced_when_the_cheaper_one_is_no_longer_avoided():
    assert play(found.AVOIDANCE_THAT_ENDS).violations == []


def test_a_replica_that_is_cut_off_and_has_no_place_holds_up_no_other_drain():
    assert play(found.CUT_OFF_REPLICA, until="drains-end").violations == []


def test_spare_room_keeps_no_drifted_node_in_a_full_reservation():
    steps = [step(0, "reservation", kind="t3.large", size=1, fallback=False), step(0, "headroom", replicas=3)]
    history = History(1840125, 1800, [*steps, step(600, "drift")])
    assert [one.at > 600 for one in records_of(Launched, history, "nodes-go")] == [False, True]


@pytest.mark.parametrize(
    "replicas",
    [step(600, "guarded", replicas=2, rule={"maxUnavailable": 1}), step(600, "tolerant", replicas=2, unavailable=1)],
    ids=lambda one: one.feature,
)
def test_deleted_nodes_that_fill_the_cap_go_one_after_the_other(replicas):
    steps = [step(0, "maxNodes", value=2), step(0, "one_type", only="t3.medium")]
    steps += [step(100, "web", replicas=2, cpu="1500m"), replicas, step(900, "web", replicas=0, cpu="1500m")]
    steps += [step(920, "deleted_by_hand", node=node, what="nodeclaim") for node in (0, 1)]
    first, second = records_of(Terminated, History(1840252, 1800, steps), "drains-end")
    assert second.at - first.at > 60, "a new node takes a minute"


def test_closing_time_leaves_one_of_two_replicas_that_tolerate_every_taint():
    ended = records_of(Terminated, found.TOLERANT_REPLICAS_AT_CLOSING_TIME, "drains-end")
    assert [3600 < one.at < 6900 for one in ended if one.at > 3600] == [True]


def test_a_machine_that_goes_because_its_static_pool_shrinks_is_no_failed_join():
    assert play(found.SHRINKING_STATIC_POOL, until="pauses-kept").violations == []


def test_the_eviction_of_a_pod_that_never_started_is_no_move():
    assert play(found.POD_THAT_NEVER_STARTED, until="moves-once").violations == []


def test_no_replica_is_evicted_while_the_other_ends_with_its_machine():
    """Their budget lets one go, and the Eviction API does not know of the other."""
    happened = records_of((Terminated, Evicted, Said), found.REPLICA_ENDING_WITH_ITS_MACHINE, "drained-first")
    ended = next(one.at for one in happened if getattr(one, "instance", "") == "i-0000000000000000d")
    [held, *_] = [one.at for one in happened if "default/tolerant still counts a pod" in getattr(one, "text", "")]
    evicted = [one.at for one in happened if getattr(one, "pod", "").startswith("default/tolerant")]
    assert held <= ended
    assert all(at > ended + 20 for at in evicted), "the machine shuts down for 20 s"


def test_a_replica_that_comes_back_in_the_first_second_of_a_saving_is_not_moved_again():
    assert play(found.RETURN_IN_THE_FIRST_SECOND, until="moves-once").violations == []


def test_a_node_that_goes_first_takes_replicas_whose_successors_have_outgrown_the_room_elsewhere():
    assert play(found.OUTGROWN_SUCCESSORS, until="workloads-keep-a-ready-pod").violations == []


def test_a_node_expires_although_its_pods_need_more_launches_than_a_minute_allows():
    assert play(found.EXPIRY_BEYOND_THE_LAUNCH_RATE).violations == []


def test_the_replicas_of_a_large_node_move_to_small_ones_as_the_launch_rate_provides_them():
    steps = [step(0, "launchesPerMinute", value=1), step(0, "one_type", only="t3.xlarge")]
    steps += [step(10, "web", replicas=3, cpu="1200m"), step(600, "one_type", only="t3.medium")]
    happened = []
    played = play(History(1, 2400, steps), prepare=lambda daemon: daemon.world.record.listeners.append(happened.append))
    assert played.violations == []
    story = [type(one) for one in happened if isinstance(one, Launched | Evicted | Terminated) and 600 <= one.at < 2400]
    assert story == [*[Launched, Evicted] * 3, Terminated]


def test_a_dead_node_is_repaired_although_no_node_joins_in_the_zone_of_its_pods_volume():
    steps = [step(0, "registrationTimeoutSeconds"), step(309, "ebs_volume")]
    steps += [step(436, "zone_fails", old_nodes_too=True)]
    assert play(History(1980366, 12600, steps)).violations == []


def test_a_pod_whose_zone_gets_no_nodes_keeps_no_other_pod_on_an_unhealthy_node():
    assert play(found.ZONE_WITHOUT_NODES).violations == []


def test_conflicts_are_retried_ever_more_slowly_while_a_watch_stalls():
    assert play(found.CONFLICTS_WHILE_A_WATCH_STALLS, until="calls-are-paced").violations == []


def test_a_node_that_was_bought_for_a_gang_stays_as_the_only_room_for_a_capacity_buffer():
    assert play(found.GANG_NODE_AS_BUFFER, until="half-sets-go").violations == []


def test_a_node_that_is_deleted_while_it_has_no_claim_is_drained_and_counts_as_no_failed_launch():
    steps = [step(721, "slow_shutdown", seconds=10800), step(724, "website"), step(15064, "claims_vanish")]
    history = History(2010528, 18240, [*steps, step(15147, "deleted_by_hand", node=1, what="node")])
    happened = []
    played = play(history, prepare=lambda daemon: daemon.world.record.listeners.append(happened.append))
    assert played.violations == []
    said = " ".join(one.text for one in happened if isinstance(one, Said))
    assert "was deleted by hand" in said
    assert "did not join" not in said


def test_a_pool_closes_although_its_last_pods_would_fit_on_another_of_its_nodes():
    assert play(found.CLOSING_WITH_ROOM_LEFT, until="workloads-keep-a-ready-pod").violations == []


def test_a_drifted_node_keeps_the_pools_headroom_while_the_subnets_are_full():
    assert play(found.HEADROOM_AND_FULL_SUBNETS).violations == []


def test_work_keeps_a_node_that_drifted_and_then_expired_no_longer_than_the_drifts_deadline():
    steps = [step(0, "expiry", after="5h"), step(0, "grace_period", period="12h")]
    steps += [step(374, "work", owner="EphemeralRunner", seconds=259200, cpu="1500m"), step(514, "drift")]
    assert play(History(1, 14 * 3600, steps)).violations == []


def test_an_instance_with_data_that_is_stopped_while_it_lacks_a_tag_is_kept():
    steps = [step(213, "gang"), step(556, "tag_vanishes"), step(686, "local_volume")]
    assert play(History(2120299, 5958, [*steps, step(889, "instance_dies", how="stopped")])).violations == []


def test_a_node_that_falls_silent_while_it_starts_does_not_become_ready():
    assert play(found.SILENCE_WHILE_STARTING).violations == []


def test_a_pod_that_tolerates_every_taint_may_be_bound_while_its_nodes_termination_is_in_flight():
    assert play(found.BINDING_DURING_TERMINATION, until="drained-first").violations == []


def test_replicas_that_tolerate_every_taint_do_not_meet_on_a_node_that_goes_for_a_saving():
    assert play(found.TOLERANT_REPLICAS_MEETING).violations == []


def test_an_empty_node_goes_while_another_is_kept_as_a_way_back():
    assert play(History(160, 2715, [step(0, "consolidation"), step(461, "resized")])).violations == []


def test_a_deployment_that_is_scaled_down_during_a_move_keeps_no_node():
    steps = [step(0, "web", replicas=5, cpu="1500m"), step(300, "drift"), step(400, "web", replicas=2, cpu="1500m")]
    assert play(History(339, 3600, [*steps, step(1500, "drift")])).violations == []


def test_an_old_node_does_not_wait_for_the_slow_shutdown_of_a_successor_that_is_scaled_to_zero():
    steps = [step(60, "slow_shutdown", stop_seconds=3600, seconds=2400), step(600, "drift")]
    assert play(History(613, 9000, steps)).violations == []


def test_members_take_turns_beside_a_database_whose_grace_period_fills_the_drain():
    def schedule_beside_the_database(world):
        def has_database(node, _pod):
            database = world.cluster.objects[PODS].get("default/postgres-0")
            return database is not None and database["spec"].get("nodeName") == node["metadata"]["name"]

        world.components.prefers = has_database

    steps = [step(0, "expiry", after="1h"), step(0, "grace_period", period="30m"), step(88, "postgres")]
    steps += [step(646, "ebs_volume", replicas=3), step(735, "postgres", replicas=1)]
    evicted = records_of(Evicted, History(10274, 4500, steps), "members-leave-in-turn", schedule_beside_the_database)
    first, second, *_ = (one.at for one in evicted if one.pod.startswith("default/queue-"))
    assert second - first > 5


def test_a_bill_is_compared_with_a_packing_that_holds_what_pods_use():
    steps = [step(0, "consolidation"), step(0, "used_memory"), step(876, "hungry_pods")]
    assert play(History(50234, 11_760, steps)).violations == []
