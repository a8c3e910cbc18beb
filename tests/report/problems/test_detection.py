"""The headline lists each problem that needs a user once, worst first, and none that the daemon handles itself."""

from datetime import timedelta

import msgspec
import pytest

from agent.aws.price_table import PriceTable, bundled_price_table
from agent.kube.running_controllers import LeaseSpec
from agent.model.ec2 import CapacityError
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.observations import LastLaunchError
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import Backoff, StoredState
from agent.model.kubernetes import Condition
from agent.model.names import ClaimUid, PodKey, PoolName
from agent.model.plan import Notice, Plan
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import PodCount
from agent.report.problems.daemon_problems import find_token_expiry_problems, no_leader_problem
from agent.report.problems.detection import sort_by_severity
from agent.report.problems.missing_leader import describe_missing_leader
from agent.report.serving.status_page import render_status_page
from agent.report.status import status_text
from agent.report.status.document_builder import build_status_document
from agent.report.status.status_text import Screen
from agent.report.status_document import DaemonStatus, StatusDocument
from agent.report.status_problems import problems_needing_attention, status_and_headline
from tests.build import NOW, claim, conditions, failed_claim, failed_instance, machine, meta, pod, pool, snapshot
from tests.core.disruption.rules_disruption_helpers import guard
from tests.core.draining.termination_helpers import after, marked
from tests.report.fleets import LABELS, drawn

MINUTE = timedelta(minutes=1)


def headline(seen: Snapshot) -> str:
    fleet = msgspec.structs.replace(drawn(seen)[2], daemon=DaemonStatus("1"))
    return status_and_headline(fleet)[1]


def test_spot_shortage_with_on_demand_fallback_is_a_note_not_a_problem() -> None:
    short = CapacityError("spot", NOW + 3 * MINUTE, "t3.large", "a")
    other = msgspec.structs.replace(short, zone="c")
    seen = snapshot(pods=(pod(),), in_process_state=InProcessState(capacity_errors=(short, other)))
    assert headline(seen) == "All is well"
    lines = status_text.format_status(drawn(seen)[2], Screen()).splitlines()
    assert lines[-2].endswith("(and 1 more like it)")
    assert lines[-1] == "    The next attempt is after 12:03 UTC."
    assert not any(line.startswith("!") for line in lines)


@pytest.mark.parametrize(
    ("minutes", "said"), [(2, "All is well"), (6, "workers-3 is slow to join")], ids=["usual", "long"]
)
def test_a_node_that_has_been_joining_for_longer_than_nodes_take_is_named(minutes: float, said: str) -> None:
    instance = machine(3, claim="workers-3")
    coming = claim("workers-3", instance=instance, conditions=conditions("Launched", at=NOW - minutes * MINUTE))
    seen = snapshot(claims=(coming,), instances=(instance,))
    assert headline(seen) == said
    if minutes > 5:
        assert (
            drawn(seen)[2].trouble[0].message.endswith("joining for 6m; to see its progress: `joinery logs workers-3`")
        )


def test_launch_rejected_by_ec2_is_reported_with_ec2s_message() -> None:
    wanted = claim("workers-4", meta=meta("workers-4", labels=LABELS, created_at=NOW - 2 * MINUTE))
    answer = LastLaunchError(1, "UnauthorizedOperation", "not allowed: ec2:RunInstances", False, NOW, NOW + MINUTE)
    seen = snapshot(claims=(wanted,), in_process_state=InProcessState(launch_errors={ClaimUid(wanted.uid): answer}))
    assert headline(seen) == "EC2 rejects node launches"
    assert "rejected workers-4's launch for 2m: not allowed: ec2:RunInstances" in drawn(seen)[2].trouble[0].message


def test_not_ready_nodeclass_is_reported_for_its_nodepool_and_not_again_for_its_pods() -> None:
    why = Condition("Ready", "False", "NodeClassNotReady", "EC2NodeClass default: no subnet has the tag", NOW)
    broken = msgspec.structs.replace(pool(), conditions=(why,))
    assert headline(snapshot(pools=(broken,), pods=(pod(),))) == "NodePool workers cannot launch nodes"


def test_several_problems_are_listed_worst_first_and_once_per_kind() -> None:
    failed = failed_instance()
    instance = machine(3, claim="workers-3")
    slow = claim("workers-3", instance=instance, conditions=conditions("Launched", at=NOW - 6 * MINUTE))
    seen = snapshot(
        claims=(slow, failed_claim(failed)),
        instances=(instance, failed),
        pods=(pod("a", cpu="4"), pod("b", cpu="4")),
        settings=DecisionSettings(max_price_nano_usd=1),
    )
    assert headline(seen) == (
        "Nodes of NodePool workers fail to join; workers-3 is slow to join; maxPricePerHour is reached"
    )
    fleet = drawn(seen)[2]
    late = sort_by_severity((*fleet.trouble, no_leader_problem("no daemon has been the leader since 11:57 UTC")))
    assert status_and_headline(StatusDocument(NOW, trouble=late))[1] == (
        "No daemon has been the leader since 11:57 UTC; nodes of NodePool workers fail to join; "
        "2 more problems need attention"
    )


def test_nodes_that_fail_to_serve_a_pod_are_reported_from_the_second_attempt() -> None:
    gone = Reason("InstanceGone", "instance i-1 was terminated (Client.InternalError)")
    once = Backoff(1, NOW, NOW + MINUTE, gone, PodKey("default/web"), pool=PoolName("workers"))
    for tries, said in ((1, "All is well"), (2, "New nodes fail to run pod default/web")):
        plan = Plan(NOW, stored=StoredState(backoffs={"default/web": msgspec.structs.replace(once, tries=tries)}))
        fleet = build_status_document(snapshot(pods=(pod("web"),)), plan, PriceTable("", "", "", exact=True))
        assert status_and_headline(msgspec.structs.replace(fleet, daemon=DaemonStatus("1")))[1] == said
    assert (
        "failed, most recently because instance i-1 was terminated (Client.InternalError)" in fleet.trouble[0].message
    )
    assert not build_status_document(snapshot(), plan, PriceTable("", "", "", exact=True)).trouble, (
        "no pod waits any more"
    )


def test_a_failed_join_is_in_the_headline_also_when_no_pod_is_pending() -> None:
    failed = failed_instance()
    seen = snapshot(claims=(failed_claim(failed),), instances=(failed,))
    assert headline(seen) == "Nodes of NodePool workers fail to join"


def test_a_node_that_never_became_ready_is_in_the_headline_also_when_no_pod_is_pending() -> None:
    failed = failed_instance()
    joined = msgspec.structs.replace(failed_claim(failed), conditions=conditions("Launched", "Registered"))
    seen = snapshot(claims=(joined,), instances=(failed,))
    assert headline(seen) == "New nodes of NodePool workers do not become ready"


def test_a_warning_of_the_plan_needs_attention_whatever_its_code_and_other_notices_do_not() -> None:
    new = Notice("Node", "i-1", Reason("NeverSeenBefore", "put the tag back"))
    for notice, expected in ((new, ["put the tag back"]), (msgspec.structs.replace(new, warning=False), [])):
        fleet = build_status_document(snapshot(), Plan(NOW, notices=(notice,)), PriceTable("", "", "", exact=True))
        assert [trouble.message for trouble in problems_needing_attention(fleet)] == expected


def test_a_limit_is_spelt_as_in_the_settings_and_says_how_to_raise_it() -> None:
    seen = snapshot(pods=(pod(),), settings=DecisionSettings(max_price_nano_usd=1))
    assert headline(seen) == "maxPricePerHour is reached"
    assert "to raise the limit: change maxPricePerHour in the settings" in drawn(seen)[2].trouble[0].message


def test_pods_with_the_same_reason_are_one_row_and_one_problem() -> None:
    pods = (*(pod(f"big-{n}", cpu="64") for n in range(60)), pod("odd-1", node_selector={"disk": "ssd"}))
    fleet = drawn(snapshot(pods=pods, settings=DecisionSettings(max_price_nano_usd=5 * 10**9)))[2]
    assert [trouble.name for trouble in problems_needing_attention(fleet)] == ["default/big", "default/odd"]
    assert status_and_headline(fleet)[1] == "61 pods cannot get a node"
    rows = status_text.format_pending_table(fleet, Screen()).splitlines()[1:]
    assert [row.split("  ")[0] for row in rows] == ["default/big-0 (+59)", "default/odd-1"]
    assert len(status_text.format_pending_table(fleet, Screen(), wide=True).splitlines()) == 62
    html = render_status_page(fleet, status_and_headline(fleet), (), {}, None).decode()
    assert html.count("default/big-0 and 59 other pods") == 1, "under Needs attention"
    assert html.count("default/big-0 (+59)") == 1, "among the pending pods"
    assert "default/big-1" not in html
    assert "of at most $5.00" in html


def test_quota_error_is_not_reported_as_insufficient_capacity() -> None:
    full = CapacityError("spot", NOW + 3 * MINUTE, "t3.large", "a", code="VcpuLimitExceeded")
    [trouble] = drawn(snapshot(in_process_state=InProcessState(capacity_errors=(full,))))[2].trouble
    assert trouble.message.startswith("the AWS account's EC2 quota is too low to launch spot t3.large a")


def test_advice_is_not_a_problem() -> None:
    advice = Notice("Node", "i-1", Reason("MarkIgnored", "its annotation keeps nothing"))
    fleet = build_status_document(snapshot(), Plan(NOW, notices=(advice,)), PriceTable("", "", "", exact=True))
    assert status_and_headline(msgspec.structs.replace(fleet, daemon=DaemonStatus("1"))) == (True, "All is well")
    assert "its annotation keeps nothing" in status_text.format_status(fleet, Screen()).splitlines()[-1]


def test_token_overdue_for_rotation_is_reported() -> None:
    assert not [*find_token_expiry_problems(NOW + 61 * MINUTE, NOW), *find_token_expiry_problems(None, NOW)]
    [trouble] = find_token_expiry_problems(NOW + 20 * MINUTE, NOW)
    assert (
        "expires at 12:20 UTC, and has not been renewed; to renew it now, or see why that fails: `joinery token rotate`"
        in trouble.message
    )


def test_a_lease_says_since_when_nobody_leads() -> None:
    led = LeaseSpec("cp-1_7", 15, NOW)
    assert describe_missing_leader(led, NOW + timedelta(seconds=14)) == ""
    assert describe_missing_leader(led, NOW + 3 * MINUTE) == "no daemon has been the leader since 12:00 UTC"
    assert describe_missing_leader(LeaseSpec("", 1, NOW), NOW) == "no daemon has been the leader since 12:00 UTC", (
        "it was stopped"
    )
    assert describe_missing_leader(LeaseSpec(), NOW) == "no daemon has been the leader yet"


def test_drain_blocker_is_reported_once() -> None:
    seen = after(600, pod("web", node=marked().name), pdbs=(guard(max_unavailable=PodCount(0)),))
    fleet = drawn(seen)[2]
    [blocked] = fleet.trouble
    assert status_and_headline(fleet)[1] == f"Node {blocked.name} cannot be drained"
    text = status_text.format_status(fleet, Screen())
    assert text.count("PodDisruptionBudget default/web") == 1
    assert "PodDisruptionBudget default/web" in status_text.format_node_table(fleet, Screen())


def test_a_full_quota_is_called_a_quota_with_where_to_raise_it() -> None:
    full = CapacityError("on-demand", NOW + 3 * MINUTE, code="VcpuLimitExceeded")

    [waiting] = drawn(snapshot(pods=(pod(),), in_process_state=InProcessState(capacity_errors=(full,))))[2].pending_pods

    assert "no capacity" not in waiting.message
    assert 'quota is used up (VcpuLimitExceeded); raise "Running On-Demand Standard instances"' in waiting.message


def test_ec2_is_not_reported_unreadable_before_the_first_poll() -> None:
    assert headline(snapshot(instances=None, instances_listed_at=None)) == "All is well"
    assert headline(snapshot(instances=None, instances_listed_at=NOW)) == "EC2 cannot be read"


def test_without_a_pool_the_status_gives_the_next_step_and_alarms_nobody() -> None:
    fleet = drawn(snapshot(pools=()))[2]

    assert status_and_headline(fleet) == (True, "There is no NodePool, so no nodes are launched")
    assert "      joinery import node" in status_text.format_status(fleet, Screen(80)).splitlines()


def test_node_that_never_became_ready_remains_a_problem_until_the_next_launch() -> None:
    def failed(code: str, message: str, minutes: int) -> Backoff:
        about = {"pod": PodKey("default/web"), "pool": PoolName("workers")}
        return Backoff(1, NOW - MINUTE, NOW + minutes * MINUTE, Reason(code, message), **about)

    launch = {"default/web": failed("InstanceGone", "instance i-1 was terminated", -1)}
    start = {"join/workers/a/t3.large": failed("Avoided", "instance i-1 joined, but did not become ready", 29)}

    def told(backoffs: dict[str, Backoff]) -> list[str]:
        plan = Plan(NOW, stored=StoredState(backoffs=backoffs))
        return [
            one.message
            for one in problems_needing_attention(
                build_status_document(snapshot(pods=(pod(),)), plan, bundled_price_table("us-east-1"))
            )
        ]

    assert told(launch) == []
    assert ["did not become ready" in message for message in told(launch | start)] == [True]
