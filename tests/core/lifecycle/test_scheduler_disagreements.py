"""If kube-scheduler does not bind a pod that fits, its message is reported and one new node is tried."""

from datetime import timedelta
from typing import Any

from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.explanations.pods import explain_pod
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, Pod
from agent.model.names import PodKey
from agent.model.plan import Plan
from tests.build import NOW, amounts, meta, pod, snapshot

LONG_AGO = NOW - timedelta(hours=1)
WORDS = "0/1 nodes are available: 1 node(s) did not have enough free storage."
ROOMY = Node(meta("roomy", created_at=LONG_AGO), allocatable=amounts("16", "64Gi", pods="110"), ready="True")


def refused(name: str, owner: str = "cache", **fields: Any) -> Pod:
    return pod(name, **({"owner_uid": owner, "unschedulable_message": WORDS} | fields))


def decided(asked: Snapshot, *seconds: int) -> Plan:
    """Return the last of the plans made at these times, each with the memory of the one before."""
    plan = decide(asked)
    for second in seconds:
        plan = decide(replace(asked, now=NOW + timedelta(seconds=second), in_process_state=plan.in_process_state))
    return plan


def test_explain_quotes_the_scheduler_for_a_pod_that_fits_and_is_not_bound() -> None:
    asked = snapshot(pods=(refused("cache-0"),), nodes=(ROOMY,))
    explained = explain_pod(asked, decide(asked), PodKey("default/cache-0"))
    assert explained is not None
    assert "did not have enough free storage" in explained.message


def test_after_a_minute_one_pod_of_each_owner_is_tried_on_a_new_node() -> None:
    pods = (refused("cache-0"), refused("cache-1"), refused("other-0", "other"))
    asked = snapshot(pods=pods, nodes=(ROOMY,))
    assert decided(asked, 59).launches == ()
    plan = decided(asked, 61, 62)
    assert sorted(key for launch in plan.launches for key in launch.pods) == ["default/cache-0", "default/other-0"]
    [refusal] = plan.scheduling_failures
    assert refusal.pod == "default/cache-1"
    assert "did not have enough free storage" in refusal.reasons[0][1].message


def test_scheduler_rejection_from_before_a_restart_counts_if_it_covers_all_nodes() -> None:
    old = meta("cache-0", namespace="default", created_at=LONG_AGO - timedelta(minutes=1))
    assert len(decided(snapshot(pods=(refused("cache-0", meta=old),), nodes=(ROOMY,)), 61, 62).launches) == 1
    stale = refused("cache-0", meta=old, unschedulable_message="no nodes available to schedule pods")
    assert decided(snapshot(pods=(stale,), nodes=(ROOMY,)), 61, 62).stored.backoffs == {}


def test_scheduler_message_unrelated_to_nodes_starts_a_back_off_after_six_minutes() -> None:
    old = meta("cache-0", namespace="default", created_at=LONG_AGO - timedelta(minutes=1))
    asked = snapshot(pods=(refused("cache-0", meta=old, unschedulable_message="queue is over quota"),), nodes=(ROOMY,))
    assert decided(asked, 359).stored.backoffs == {}
    assert "over quota" in str(decided(asked, 360).stored.backoffs)
    away = replace(asked, pods=(refused("cache-0", meta=old, unschedulable_message="0/0 nodes are available"),))
    assert decided(away, 3600).stored.backoffs == {}


def test_gang_pod_gets_no_back_off_while_other_members_wait_for_their_nodes() -> None:
    small = replace(ROOMY, allocatable=amounts())
    pods = tuple(refused(f"worker-{n}", gang="train") for n in range(2))
    plan = decided(snapshot(pods=pods, nodes=(small,)), 61, 122)
    assert plan.stored.backoffs == {}
    assert len(plan.launches) == 1
