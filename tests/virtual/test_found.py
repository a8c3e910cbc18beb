"""Regression tests for bugs that random histories found. The longer histories are in `found.py`."""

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


def test_each_drifted_node_blocked_by_max_nodes_is_reported():
    steps = [step(0, "maxNodes", value=5), step(10, "web", replicas=5, cpu="1500m"), step(300, "drift")]
    assert violations(2400, *steps) == []


def test_drifted_node_whose_pods_fit_elsewhere_is_removed_though_limit_blocks_older_one():
    steps = [step(0, "maxNodes"), step(10, "burst", cpu="1500m", seconds=7200), step(100, "web", replicas=2, cpu="1")]
    steps += [step(200, "slow_shutdown", seconds=7200), step(300, "web", cpu="1"), step(400, "drift")]
    assert "Drifted" in play(History(1, 900, steps), until="nodes-go").reasons


def test_pdb_of_a_per_node_pod_blocks_repair_of_an_unreachable_node():
    steps = [step(0, "longhorn", guards="the last replica"), step(10, "web"), step(300, "node_is_silent")]
    assert violations(3600, *steps) == []


@pytest.mark.parametrize("how", ["stopped", "impaired"])
def test_pdb_of_a_per_node_pod_blocks_removal_of_a_stopped_or_impaired_instance(how):
    steps = [step(0, "longhorn", guards="the last replica"), step(10, "web"), step(300, "instance_dies", how=how)]
    assert violations(1800, *steps) == []


def test_node_with_capacity_for_pods_of_a_stuck_drain_is_still_repaired():
    steps = [step(10, "guarded", replicas=1, rule={"minAvailable": 1}), step(200, "deleted_by_hand")]
    assert violations(4200, *steps, step(600, "node_reports_a_fault", node=1)) == []


def test_pending_pods_of_static_pool_may_use_a_drifted_node_that_waits_for_a_job():
    assert violations(2700, step(0, "static_pool"), step(200, "work"), step(300, "drift"), step(600, "web")) == []


def test_pod_scheduled_onto_a_draining_node_is_not_deleted_repeatedly():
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


def test_replacement_node_is_not_retained_for_a_pod_that_takes_hours_to_terminate():
    assert violations(4800, step(10, "slow_shutdown"), step(400, "drift")) == []


def test_rebuilt_nodeclaim_is_drifted_if_the_lost_one_was():
    steps = [step(0, "pool_budget", nodes="1"), step(10, "web", replicas=3, cpu="1500m"), step(300, "drift")]
    assert violations(4800, *steps, step(310, "claims_vanish", which="all", seconds=120)) == []


def test_a_launch_counts_against_the_rate_before_its_claim_is_written():
    assert [
        one
        for one in play(found.LAUNCH_BEFORE_ITS_CLAIM, until="launch-rate").violations
        if one.invariant == "launch-rate"
    ] == []


@pytest.mark.parametrize("replicas", [1, 3])
def test_headroom_filled_by_expendable_pods_is_not_launched_repeatedly(replicas):
    steps = [step(0, "headroom", replicas=replicas), step(100, "expendable", replicas=4)]
    assert play(History(1, 3000, steps)).counts["evictions"] == 0
    assert violations(3600, *steps, step(900, "drift"), step(1800, "web")) == []


def test_closed_window_removes_an_expired_node_that_waits_for_its_replacement():
    steps = [step(0, "closing_time", hour=7, hours=8), step(0, "expiry", after="1h"), step(0, "maxNodes", value=1)]
    steps += [step(10, "work", seconds=5400), step(10, "web", replicas=1, cpu="300m")]
    assert violations(9000, *steps) == []


def test_last_longhorn_replica_blocks_removal_of_node_recovered_without_instance_manager():
    steps = [step(0, "expiry"), step(0, "longhorn", guards="the last replica"), step(217, "airflow_worker")]
    assert play(History(700189, 25766, [*steps, step(2363, "zone_fails", old_nodes_too=True)])).violations == []


def test_a_clock_that_is_behind_makes_no_pod_look_pinned():
    assert violations(3960, step(740, "website"), step(886, "drift"), step(891, "clock_steps", by=-240)) == []


def test_eviction_backs_off_if_replicas_are_rescheduled_onto_the_same_node():
    played = play(
        History(1, 4 * 3600, [FIRST_FIT, step(10, "tolerant", replicas=2), step(300, "drift")]), until="drains-end"
    )
    assert played.violations == []
    assert played.counts["evictions"] <= 16


def test_drift_evicts_both_typha_replicas_and_completes():
    history = History(1, 1800, [step(10, "typha", replicas=2), step(300, "drift")])
    happened = records_of((Evicted, Terminated), history, "drains-end")
    assert len({record.pod for record in happened if isinstance(record, Evicted)}) == 2
    assert len({record.instance for record in happened if isinstance(record, Terminated)}) == 2


def test_unreachable_node_does_not_count_as_capacity_for_pod_that_tolerates_every_taint():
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


def test_replacement_node_filled_by_expendable_pods_is_not_launched_again():
    steps = [step(10, "web"), step(200, "expendable", replicas=4), step(400, "drift")]
    played = play(History(1, 1800, steps), until="purchases-end")
    assert (played.violations, played.counts["launches"]) == ([], 2)


@pytest.mark.release
def test_disruption_budget_about_to_increase_does_not_allow_a_second_disruption():
    assert play(found.BUDGET_ABOUT_TO_OPEN, until="budget-kept").violations == []


@pytest.mark.release
def test_back_off_after_failed_join_also_applies_to_replacement_pods():
    assert play(found.FAILED_JOIN_AND_SUCCESSORS, until="pauses-kept").violations == []


@pytest.mark.release
def test_pdb_that_blocks_a_drain_until_scheduled_maintenance_causes_a_warning():
    steps = [step(10, "guarded", rule={"maxUnavailable": 0}), step(300, "maintenance")]
    assert violations(50 * 3600, *steps) == []


@pytest.mark.release
def test_pod_that_blocks_a_maintenance_drain_for_days_causes_a_warning():
    steps = [step(10, "work", owner="", seconds=3 * 86400, cpu="1500m"), step(300, "maintenance")]
    assert violations(50 * 3600, *steps) == []


def test_longhorn_is_asked_to_release_an_unreachable_node():
    assert play(found.LONGHORN_ON_A_SILENT_NODE, until="nodes-go").violations == []


def test_last_longhorn_replica_on_unreachable_node_survives_a_nodeclaim_rebuild():
    assert play(found.REBUILT_CLAIM_WITH_LAST_REPLICA, until="data-stays").violations == []


def test_stateful_set_pod_recreated_after_an_outage_does_not_count_as_recently_evicted():
    assert play(found.MEMBER_AFTER_AN_OUTAGE, until="moves-once").violations == []


@pytest.mark.release
def test_long_drain_is_allowed_for_a_slow_pod_that_ran_on_the_node_for_a_minute():
    assert play(found.SLOW_POD_FOR_A_MINUTE, until="drains-end").violations == []


def test_long_running_job_with_retries_may_block_consolidation_of_a_large_node():
    assert play(found.LONG_JOB_ON_A_LARGE_NODE, until="bill-is-near-a-fresh-packing").violations == []


def test_replica_that_fits_nowhere_else_is_not_evicted_until_a_pending_one_has_started():
    assert play(found.REPLICA_WITHOUT_A_PLACE, until="workloads-keep-a-ready-pod").violations == []


def test_expired_node_is_removed_although_a_gang_would_use_up_the_limit():
    assert play(found.GANG_AT_THE_CAP, until="nodes-go").violations == []


def test_operator_is_asked_to_vacate_expired_node_although_circuit_breaker_blocks_repair():
    assert play(found.EXPIRY_UNDER_THE_BRAKE, until="nodes-go").violations == []


def test_consolidation_starts_no_drain_if_replicas_would_return_to_the_node():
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


def test_static_pool_with_min_values_and_a_reservation_reaches_its_replica_count():
    steps = [step(0, "min_values"), step(0, "reservation", kind="t3.xlarge", fallback=True), step(0, "static_pool")]
    played = play(History(1, 2400, steps), until="static-pools-fill")
    assert (played.violations, played.counts["launches"]) == ([], 1)


def test_a_back_off_is_not_forgotten_while_its_failed_claim_cannot_be_deleted():
    assert play(found.UNDELETABLE_FAILED_CLAIM, until="pauses-kept").violations == []


def test_unannotated_pods_of_a_merged_pod_set_are_not_matched_to_an_earlier_request():
    assert play(found.MERGED_POD_SET, until="requests-are-bought-once").violations == []


@pytest.mark.release
def test_an_expired_node_gets_another_type_if_the_only_one_under_the_cap_was_sold_out():
    assert play(found.SOLD_OUT_UNDER_THE_CAP, until="nodes-go").violations == []


def test_builder_is_not_terminated_for_a_pod_that_needs_a_full_reservation():
    steps = [step(0, "maxNodes", value=2), step(0, "reservation", kind="t3.large", fallback=False)]
    steps += [step(0, "baked_images"), step(401, "web", replicas=5, cpu="1")]
    assert play(History(1500581, 41_460, steps)).violations == []


@pytest.mark.parametrize("goes_first", [True, False])
def test_unreachable_node_in_full_reservation_is_removed_only_with_terminate_first(goes_first):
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
def test_consolidation_drain_gets_a_deadline_when_instance_is_impaired_or_reclaimed(event, earliest, latest):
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


def test_evicted_pods_use_their_replacement_node_and_not_the_headroom():
    history = spare_room_beside_a_spot_pool()
    happened = records_of((Launched, Evicted), history, "purchases-end")
    assert sum(isinstance(one, Evicted) for one in happened) == 4
    assert max(one.at for one in happened) < 1200


def test_pods_that_twice_avoid_their_replacement_node_are_not_evicted_a_third_time():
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
    assert f"node {DEAD_INSTANCE} is not ready, and repair is disabled in Joinery's settings" in trouble.message


def test_dead_node_that_expires_at_price_cap_is_terminated_before_it_is_replaced():
    history = dead_node_without_repair(step(0, "maxPricePerHour", value=0.16), step(0, "expiry", after="1h"))
    assert [one.instance for one in records_of(Terminated, history, "nodes-go")] == [DEAD_INSTANCE]


def test_dead_node_with_repair_disabled_is_removed_when_its_nodeclaim_is_deleted():
    history = dead_node_without_repair(step(3200, "deleted_by_hand", what="nodeclaim"))
    assert [one.instance for one in records_of(Terminated, history, "nodes-go")] == [DEAD_INSTANCE]


@pytest.mark.parametrize("repair", [True, False])
def test_expired_node_at_price_cap_is_not_removed_when_briefly_unreachable(repair):
    steps = [step(0, "repair", value=repair), step(0, "maxPricePerHour", value=0.16), step(0, "expiry", after="1h")]
    steps += [step(420, "web", replicas=3, cpu="1500m"), step(4300, "node_is_silent", seconds=200)]
    assert records_of((Evicted, Terminated), History(1700036, 5000, steps), "nodes-go") == []


def test_drain_whose_only_pod_came_back_and_can_be_evicted_uses_no_disruption_budget():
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


def test_headroom_does_not_block_removal_of_expired_node_in_pool_over_its_limit():
    steps = [step(0, "headroom", replicas=3), step(0, "expiry", after="1h"), step(0, "one_type", only="t3.medium")]
    played = play(History(1820539, 7200, [*steps, step(600, "limits", cpu=2)]), until="nodes-go")
    # The check of limits holds the launches of the first minute against the limit that was set later.
    assert [(one.invariant, one.at < 600) for one in played.violations] == [("within-limits", True)]


@pytest.mark.release
def test_expensive_type_may_be_replaced_when_the_cheaper_one_is_no_longer_avoided():
    assert play(found.AVOIDANCE_THAT_ENDS).violations == []


def test_unreachable_replica_that_fits_nowhere_else_blocks_no_other_drain():
    assert play(found.CUT_OFF_REPLICA, until="drains-end").violations == []


def test_headroom_does_not_block_replacement_of_drifted_node_in_full_reservation():
    steps = [step(0, "reservation", kind="t3.large", size=1, fallback=False), step(0, "headroom", replicas=3)]
    history = History(1840125, 1800, [*steps, step(600, "drift")])
    assert [one.at > 600 for one in records_of(Launched, history, "nodes-go")] == [False, True]


@pytest.mark.parametrize(
    "replicas",
    [step(600, "guarded", replicas=2, rule={"maxUnavailable": 1}), step(600, "tolerant", replicas=2, unavailable=1)],
    ids=lambda one: one.feature,
)
def test_deleted_nodes_at_max_nodes_are_terminated_one_at_a_time(replicas):
    steps = [step(0, "maxNodes", value=2), step(0, "one_type", only="t3.medium")]
    steps += [step(100, "web", replicas=2, cpu="1500m"), replicas, step(900, "web", replicas=0, cpu="1500m")]
    steps += [step(920, "deleted_by_hand", node=node, what="nodeclaim") for node in (0, 1)]
    first, second = records_of(Terminated, History(1840252, 1800, steps), "drains-end")
    assert second.at - first.at > 60, "a new node takes a minute"


def test_closed_window_spares_one_of_two_replicas_that_tolerate_every_taint():
    ended = records_of(Terminated, found.TOLERANT_REPLICAS_AT_CLOSING_TIME, "drains-end")
    assert [3600 < one.at < 6900 for one in ended if one.at > 3600] == [True]


def test_instance_terminated_by_static_pool_scale_down_is_not_a_failed_join():
    assert play(found.SHRINKING_STATIC_POOL, until="pauses-kept").violations == []


def test_eviction_of_a_pod_that_never_started_does_not_count_as_a_recent_eviction():
    assert play(found.POD_THAT_NEVER_STARTED, until="moves-once").violations == []


def test_replica_is_not_evicted_while_the_other_replicas_instance_is_shutting_down():
    """Their budget lets one go, and the Eviction API does not know of the other."""
    happened = records_of((Terminated, Evicted, Said), found.REPLICA_ENDING_WITH_ITS_MACHINE, "drained-first")
    ended = next(one.at for one in happened if getattr(one, "instance", "") == "i-0000000000000000d")
    [held, *_] = [one.at for one in happened if "default/tolerant still counts a pod" in getattr(one, "text", "")]
    evicted = [one.at for one in happened if getattr(one, "pod", "").startswith("default/tolerant")]
    assert held <= ended
    assert all(at > ended + 20 for at in evicted), "the machine shuts down for 20 s"


def test_replica_that_returns_in_first_second_of_consolidation_is_not_evicted_again():
    assert play(found.RETURN_IN_THE_FIRST_SECOND, until="moves-once").violations == []


def test_terminate_first_may_evict_replicas_whose_replacement_pods_no_longer_fit_elsewhere():
    assert play(found.OUTGROWN_SUCCESSORS, until="workloads-keep-a-ready-pod").violations == []


def test_a_node_expires_although_its_pods_need_more_launches_than_a_minute_allows():
    assert play(found.EXPIRY_BEYOND_THE_LAUNCH_RATE).violations == []


def test_replicas_of_large_node_are_evicted_as_the_launch_rate_provides_small_nodes():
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


def test_pod_whose_zone_gets_no_nodes_does_not_block_other_evictions_from_unhealthy_node():
    assert play(found.ZONE_WITHOUT_NODES).violations == []


def test_conflicts_are_retried_ever_more_slowly_while_a_watch_stalls():
    assert play(found.CONFLICTS_WHILE_A_WATCH_STALLS, until="calls-are-paced").violations == []


def test_node_launched_for_a_gang_is_retained_if_a_capacity_buffer_needs_it():
    assert play(found.GANG_NODE_AS_BUFFER, until="half-sets-go").violations == []


def test_node_deleted_while_it_has_no_nodeclaim_is_drained_and_is_not_a_failed_launch():
    steps = [step(721, "slow_shutdown", seconds=10800), step(724, "website"), step(15064, "claims_vanish")]
    history = History(2010528, 18240, [*steps, step(15147, "deleted_by_hand", node=1, what="node")])
    happened = []
    played = play(history, prepare=lambda daemon: daemon.world.record.listeners.append(happened.append))
    assert played.violations == []
    said = " ".join(one.text for one in happened if isinstance(one, Said))
    assert "was deleted by hand" in said
    assert "did not join" not in said


def test_closed_pool_scales_to_zero_although_its_last_pods_fit_on_another_of_its_nodes():
    assert play(found.CLOSING_WITH_ROOM_LEFT, until="workloads-keep-a-ready-pod").violations == []


def test_drifted_node_is_retained_for_headroom_while_subnets_are_full():
    assert play(found.HEADROOM_AND_FULL_SUBNETS).violations == []


def test_job_blocks_a_drifted_and_then_expired_node_only_until_the_drift_deadline():
    steps = [step(0, "expiry", after="5h"), step(0, "grace_period", period="12h")]
    steps += [step(374, "work", owner="EphemeralRunner", seconds=259200, cpu="1500m"), step(514, "drift")]
    assert play(History(1, 14 * 3600, steps)).violations == []


def test_instance_with_data_that_is_stopped_while_it_lacks_a_tag_is_not_terminated():
    steps = [step(213, "gang"), step(556, "tag_vanishes"), step(686, "local_volume")]
    assert play(History(2120299, 5958, [*steps, step(889, "instance_dies", how="stopped")])).violations == []


def test_node_that_becomes_unreachable_during_startup_does_not_become_ready():
    assert play(found.SILENCE_WHILE_STARTING).violations == []


def test_a_pod_that_tolerates_every_taint_may_be_bound_while_its_nodes_termination_is_in_flight():
    assert play(found.BINDING_DURING_TERMINATION, until="drained-first").violations == []


def test_replicas_that_tolerate_every_taint_do_not_colocate_on_a_node_being_consolidated():
    assert play(found.TOLERANT_REPLICAS_MEETING).violations == []


def test_empty_node_is_removed_while_another_is_retained_for_rollback():
    assert play(History(160, 2715, [step(0, "consolidation"), step(461, "resized")])).violations == []


def test_deployment_scaled_down_during_rescheduling_does_not_block_node_removal():
    steps = [step(0, "web", replicas=5, cpu="1500m"), step(300, "drift"), step(400, "web", replicas=2, cpu="1500m")]
    assert play(History(339, 3600, [*steps, step(1500, "drift")])).violations == []


def test_old_node_does_not_wait_for_slow_shutdown_of_replacement_pod_scaled_to_zero():
    steps = [step(60, "slow_shutdown", stop_seconds=3600, seconds=2400), step(600, "drift")]
    assert play(History(613, 9000, steps)).violations == []


def test_members_are_evicted_one_by_one_beside_database_that_needs_whole_grace_period():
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


def test_cost_is_compared_with_a_packing_that_accounts_for_used_memory():
    steps = [step(0, "consolidation"), step(0, "used_memory"), step(876, "hungry_pods")]
    assert play(History(50234, 11_760, steps)).violations == []
