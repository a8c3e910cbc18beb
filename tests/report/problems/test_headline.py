"""The headline says at once what the lists below it show, and stops when the cause has gone."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from agent.model import names
from agent.model.ec2 import CapacityError
from agent.model.inputs.decision_settings import DecisionSettings
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Node
from agent.report.serving.webhook import Webhook
from agent.report.status import status_text
from agent.report.status_document import DaemonStatus, PendingPod, StatusDocument
from agent.report.status_problems import problems_needing_attention, status_and_headline
from tests.build import NOW, conditions, meta, pod, snapshot
from tests.chat import Chat
from tests.core.disruption.rules_disruption_helpers import own, running, world
from tests.report.fleets import drawn

SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)
DOWN = {"ready": "Unknown", "ready_since": NOW - SECOND}


def status(seen: Snapshot) -> StatusDocument:
    return replace(drawn(seen)[2], daemon=DaemonStatus("1"))


def posted_after(fleet: StatusDocument, minutes: float) -> list[str]:
    with Chat() as chat:
        webhook = Webhook(chat.url)
        for now in (NOW, NOW + minutes * MINUTE):
            webhook.update("team", problems_needing_attention(fleet), now)
        return chat.lines


def test_fixed_nodes_that_are_not_ready_are_in_the_headline_at_once_and_in_the_chat_after_three_minutes() -> None:
    fleet = status(replace(world(), nodes=(Node(meta("a"), **DOWN), Node(meta("b"), **DOWN))))
    assert status_and_headline(fleet) == (False, "Node a is not ready (+1)")
    assert [len(posted_after(fleet, minutes)) for minutes in (2.9, 3)] == [0, 1]


@pytest.mark.parametrize("repair", [True, False])
def test_a_pools_node_is_in_the_headline_at_once_and_in_the_chat_only_if_nothing_repairs_it(repair: bool) -> None:
    one = own(1, running("web"), **DOWN)
    fleet = status(world(one, settings=DecisionSettings(repair=repair)))
    assert status_and_headline(fleet) == (False, f"Node {one.node.name} is not ready")
    assert "1 (1 NotReady)" in status_text.format_pool_table(fleet, status_text.Screen())
    assert bool(posted_after(fleet, 4)) != repair


@pytest.mark.parametrize("is_draining", [False, True])
@pytest.mark.parametrize("has_capacity", [True, False])
def test_interrupted_node_is_in_the_headline_only_while_its_pods_have_no_target_node(has_capacity, is_draining) -> None:
    one = own(1, running("web"), interruption=NOW - SECOND)
    if is_draining:
        one = one._replace(claim=replace(one.claim, meta=replace(one.claim.meta, deleted_at=NOW - SECOND)))
    errors = () if has_capacity else (CapacityError("", NOW + MINUTE, code="InsufficientInstanceCapacity"),)
    fleet = status(world(one, in_process_state=InProcessState(capacity_errors=errors)))
    if has_capacity:
        assert status_and_headline(fleet) == (True, "All is well")
    else:
        assert status_and_headline(fleet) == (
            False,
            f"EC2 is interrupting node {one.node.name}, and pod default/web has nowhere else to run",
        )
        assert "EC2 has no capacity" in problems_needing_attention(fleet)[0].message


REFUSED = CapacityError("", NOW + MINUTE, code="UnauthorizedOperation", pool="workers", message="not allowed")


def test_ec2_rejection_is_a_problem_only_while_a_pod_is_pending() -> None:
    memory = InProcessState(capacity_errors=(REFUSED,))
    assert status_and_headline(status(world(in_process_state=memory, pods=(pod(),))))[1].startswith(
        "EC2 rejects node launches"
    )
    assert status_and_headline(status(world(in_process_state=memory))) == (True, "All is well")


def test_spot_rejection_remains_a_problem_while_on_demand_is_launched_instead() -> None:
    one = own(1, running("web"), kind="t3.medium")
    new = one._replace(claim=replace(one.claim, meta=replace(one.claim.meta, created_at=NOW - MINUTE)))
    assert new.claim.meta.labels[names.CAPACITY_TYPE] == "on-demand"
    memory = InProcessState(capacity_errors=(replace(REFUSED, capacity_type="spot"),))
    assert [status_and_headline(status(world(node, in_process_state=memory)))[0] for node in (new, one)] == [
        False,
        True,
    ]


def test_pods_with_one_prefix_and_different_reasons_get_a_message_each() -> None:
    pods = tuple(
        PendingPod(f"default/test-{name}", "Refused", why, code="NoMatch", workload="default/test")
        for name, why in (("a", "too large"), ("b", "no such label"), ("c", "too large"))
    )
    assert [
        trouble.message.partition("; ")[0]
        for trouble in problems_needing_attention(StatusDocument(NOW, pending_pods=pods))
    ] == [
        "pod default/test-a and 1 other pod cannot get a node: too large",
        "pod default/test-b cannot get a node: no such label",
    ]


def test_a_spot_interruption_is_no_reason_why_an_on_demand_pool_gets_no_node() -> None:
    shortage = CapacityError("on-demand", NOW + MINUTE, code="InsufficientInstanceCapacity")
    interruption = CapacityError("spot", NOW + 3 * MINUTE, "t3.large", code="Interrupted")
    cluster = snapshot(pods=(pod(),), in_process_state=InProcessState(capacity_errors=(shortage, interruption)))
    [pending] = status(cluster).pending_pods
    assert pending.message.endswith("(InsufficientInstanceCapacity); Joinery retries them after 12:01:00 UTC")


def test_the_short_wait_for_the_replacement_of_a_young_spot_node_is_not_in_the_headline_unless_it_recurs() -> None:
    configmap = StateConfigMap()
    headlines = []
    for number in (1, 2):
        now = NOW + number * MINUTE
        spot = own(number, running("web"), labels={names.CAPACITY_TYPE: "spot"}, interruption=now - SECOND)
        young = replace(spot.claim, conditions=conditions("Launched", "Registered", "Initialized", at=now - 9 * SECOND))
        young = replace(young, meta=replace(young.meta, created_at=now - 40 * SECOND))
        _, plan, fleet = drawn(world(spot._replace(claim=young), now=now, configmap=configmap))
        assert [refusal.reasons[0][1].code for refusal in plan.scheduling_failures] == ["BackOff"]
        headlines.append(status_and_headline(fleet)[1])
        configmap = StateConfigMap(stored=plan.stored)
    assert headlines[0] == "All is well"
    assert "pod default/web has nowhere else to run" in headlines[1]
