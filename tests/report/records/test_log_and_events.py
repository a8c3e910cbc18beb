"""The log and Events report each fact once, on the right object, and again if it recurs."""

from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from structlog.testing import capture_logs

from agent.core.decide import decide
from agent.core.disruption_blockers.blocker import BlockerKind
from agent.model import names
from agent.model.actions import ObjectRef, UndisruptNode
from agent.model.inputs.in_process_state import InProcessState
from agent.model.inputs.snapshot import ClusterIdentity, Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.names import ClaimName, PodKey
from agent.model.plan import Notice, Placement, Plan
from agent.model.reasons import BlockedNode, Reason, SchedulingFailure
from agent.report.records.log_and_events import CycleLogger
from agent.report.status.pending_pods import describe_scheduling_failure
from tests.build import meta, pod, pool, snapshot
from tests.core.disruption import replica_separation_helpers as separation
from tests.report.fleets import joined

NOW = datetime(2026, 11, 20, 12, tzinfo=UTC)


@dataclass
class Events:
    """Takes down what would be written."""

    told: list[dict[str, Any]] = field(default_factory=list)
    room: int = 1000

    def publish(self, kind: str, name: str, reason: Reason, **more: Any) -> bool:
        if len(self.told) >= self.room:
            return False
        self.told.append({"on": f"{kind}/{name}", "code": reason.code, "message": reason.message, **more})
        return True


def publish(journal: CycleLogger, seen: Snapshot, plan: Plan | None = None) -> list[dict[str, Any]]:
    """The Events of one cycle."""
    assert isinstance(journal.events, Events)
    before = len(journal.events.told)
    made = plan or decide(seen)
    journal.publish(seen, made, made.actions)
    return journal.events.told[before:]


def _cycle(journal: CycleLogger, *, paused: bool) -> list[str]:
    seen = Snapshot(NOW, ClusterIdentity("team", "uid"), configmap=StateConfigMap(paused=paused))
    with capture_logs() as said:
        journal.publish(seen, decide(seen), ())
    return [entry["why"] for entry in said if entry["event"] == "notice"]


def test_pause_is_reported_once_and_again_after_a_resume() -> None:
    journal = CycleLogger(None)
    assert "joinery resume" in _cycle(journal, paused=True)[0]
    assert _cycle(journal, paused=True) == []
    assert _cycle(journal, paused=False) == []
    assert len(_cycle(journal, paused=True)) == 1


def test_notices_for_pods_of_the_same_name_in_two_namespaces_are_each_logged_once() -> None:
    notices = tuple(Notice("Pod", "db-0", Reason("MarkIgnored", f"in {space}"), namespace=space) for space in "ab")
    journal = CycleLogger(None)
    with capture_logs() as said:
        for _ in range(2):
            journal.publish(snapshot(), Plan(now=NOW, notices=notices), ())
    assert [entry["event"] for entry in said].count("notice") == 2


def test_notice_is_not_repeated_after_a_cycle_in_which_its_nodeclaim_was_busy() -> None:
    claim, node, _ = joined(1)
    journal, seen = CycleLogger(None), snapshot(claims=(msgspec.structs.replace(claim, node_name=node.name),))
    silent, waiting = Plan(now=NOW), Plan(now=NOW, notices=(Notice("Node", node.name, Reason("Draining", "waits")),))

    def told(plan: Plan, *busy: str) -> int:
        with capture_logs() as said:
            journal.publish(msgspec.structs.replace(seen, busy=busy), plan, ())
        return len(said)

    assert [told(waiting), told(silent, claim.name), told(waiting)] == [1, 0, 0]
    assert [told(silent, "another"), told(waiting)] == [0, 1]


def test_running_pod_gets_an_event_that_says_why_a_node_is_launched_for_it() -> None:
    journal = CycleLogger(Events())  # type: ignore[arg-type]
    seen = separation.cluster(separation.home(), separation.full_other())
    [event] = (event for event in publish(journal, seen) if event["code"] == "Nominated")
    assert (event["on"], event["uid"]) == ("Pod/web-1", seen.pods[1].meta.uid)
    assert "all 2 replicas of Deployment default/web run on node" in event["message"]


def test_pod_gets_one_nominated_event_with_its_own_uid_as_in_karpenter() -> None:
    journal = CycleLogger(Events())  # type: ignore[arg-type]
    [event] = publish(journal, snapshot(pods=(pod(),)))
    assert (event["on"], event["code"], event["uid"], event["warning"]) == ("Pod/web", "Nominated", "uid-web", False)
    assert "on-demand t3.medium ap-northeast-2a of NodePool workers" in event["message"]
    onto = Plan(now=NOW, placements=(Placement(PodKey("default/web"), claim="workers-1"),))
    assert publish(journal, snapshot(pods=(pod(),)), onto) == [], "it is told already where it goes"


def test_running_pod_without_a_target_node_gets_one_failed_scheduling_event() -> None:
    journal, seen = CycleLogger(Events()), snapshot(pods=(pod(node="i-2"),))  # type: ignore[arg-type]
    refusal = SchedulingFailure(PodKey("default/web"), (("", Reason("FailedScheduling", "its node goes")),))
    plan = Plan(now=NOW, scheduling_failures=(refusal,))
    assert [len(publish(journal, seen, plan)) for _ in range(3)] == [1, 0, 0]


def test_pending_pod_gets_an_event_naming_its_node_and_a_running_pod_does_not() -> None:
    placements = (Placement(PodKey("default/web"), node="i-1"), Placement(PodKey("default/moves"), node="i-1"))
    seen = snapshot(pods=(pod(), pod("moves", node="i-2")))
    [event] = publish(CycleLogger(Events()), seen, Plan(now=NOW, placements=placements))  # type: ignore[arg-type]
    assert (event["on"], event["message"]) == ("Pod/web", "node i-1 has free capacity for it")


def test_failed_scheduling_event_has_the_pod_uid_and_groups_nodepools_by_reason() -> None:
    journal = CycleLogger(Events())  # type: ignore[arg-type]
    [event] = publish(journal, snapshot(pods=(pod(cpu="64"),), pools=(pool("a"), pool("b"))))
    assert (event["code"], event["uid"]) == ("FailedScheduling", "uid-web")
    assert event["message"].startswith("NodePool a and b: ")
    assert event["message"].replace("the NodePool's", "its").count("NodePool") == 1
    assert event["message"].count("the pod needs 64 CPUs") == 1


def test_reasons_that_differ_from_the_first_are_only_counted() -> None:
    reasons = (("a", Reason("MaxNodes", "x")), ("b", Reason("MaxNodes", "y")), ("c", Reason("MaxNodes", "z")))
    assert (
        describe_scheduling_failure(SchedulingFailure(PodKey("n/p"), reasons))
        == "a: x; 2 other NodePools cannot launch a node for it now"
    )


@pytest.mark.parametrize(
    ("blocker", "poor", "code", "level"),
    [
        ("Pod default/web", False, "DisruptionBlocked", "info"),
        ("NodePool workers", False, "Unconsolidatable", "debug"),
        ("Node i-1", True, "Unconsolidatable", "debug"),
    ],
)
def test_blocked_node_is_reported_periodically_not_every_cycle(
    blocker: str, code: str, level: str, *, poor: bool
) -> None:
    claim, node, machine = joined(1)
    claim = msgspec.structs.replace(claim, node_name=node.name)
    journal = CycleLogger(Events())  # type: ignore[arg-type]
    seen = snapshot(claims=(claim,), nodes=(node,), instances=(machine,), pods=())
    told: list[dict[str, Any]] = []
    with capture_logs() as said:
        for minutes in (0, 1, 14, 15, 44, 45, 46):
            now = NOW + timedelta(minutes=minutes)
            kind = BlockerKind.POOL_BUDGET if blocker.startswith("NodePool") else ""
            held = BlockedNode(node.name, "Empty", blocker, f"it is held until {now:%H:%M:%S}", kind=kind)
            memory = InProcessState(unconsolidatable=(held,) if poor else ())
            # It is not so in each cycle; another reason acted in between.
            plan = Plan(now=now, blocked=(held,) if minutes != 14 else (), in_process_state=memory)
            told += publish(journal, msgspec.structs.replace(seen, now=now), plan)
    assert [(e["on"], e["message"][-8:]) for e in told] == [
        (on, at) for at in ("12:00:00", "12:45:00") for on in (f"Node/{node.name}", "NodeClaim/workers-1")
    ]
    assert [(e["code"], e["uid"]) for e in told[:2]] == [(code, f"uid-{node.name}"), (code, "uid-workers-1")]
    assert [entry["log_level"] for entry in said if entry["event"] == "disruption.blocked"] == [level] * 2


def test_blocker_that_expires_soon_is_not_reported() -> None:
    journal = CycleLogger(Events())  # type: ignore[arg-type]
    soon, later = (
        BlockedNode("i-1", "Empty", "NodePool a", "it waits", NOW + timedelta(minutes=minutes)) for minutes in (1, 60)
    )
    assert publish(journal, snapshot(now=NOW), Plan(now=NOW, blocked=(soon,))) == []
    assert len(publish(journal, snapshot(now=NOW), Plan(now=NOW, blocked=(later,)))) == 1


def test_blocked_node_events_that_exceed_the_event_limit_are_written_later_and_logged_once() -> None:
    events = Events(room=3)
    journal = CycleLogger(events)  # type: ignore[arg-type]
    held = tuple(BlockedNode(f"i-{n}", "Empty", "Pod default/web", "it is held") for n in range(5))
    with capture_logs() as said:
        for _ in range(2):
            publish(journal, snapshot(), Plan(now=NOW, blocked=held))
            events.room = 10
    assert {event["on"] for event in events.told} == {f"Node/i-{n}" for n in range(5)}
    assert len(events.told) == len([entry for entry in said if entry["event"] == "disruption.blocked"]) == 5


def test_a_notice_about_a_namespace_finds_its_uid() -> None:
    journal = CycleLogger(Events(), namespace_uid={names.NAMESPACE: "n-1"}.__getitem__)  # type: ignore[arg-type]
    [event] = publish(journal, snapshot(configmap=StateConfigMap(paused=True)))
    assert (event["code"], event["uid"]) == ("Paused", "n-1")


def test_reason_for_a_nodeclaims_termination_is_remembered() -> None:
    claim, node, machine = joined(1)
    journal = CycleLogger(Events())  # type: ignore[arg-type]
    publish(journal, snapshot(claims=(claim,), nodes=(node,), instances=(machine,)))
    assert journal.claim_reasons.removal_reason_of(claim.name) is not None
    assert journal.claim_reasons.removal_reason_of(ClaimName("other")) is None


def test_pod_named_like_an_internal_key_still_gets_exactly_one_event() -> None:
    """Keys of what was said are made of names."""
    journal = CycleLogger(Events())  # type: ignore[arg-type]
    strange = pod(meta=meta("nominated", namespace="blocked"))
    assert len(publish(journal, snapshot(pods=(strange,)))) == 1
    assert publish(journal, snapshot(pods=(strange,))) == []


def test_log_says_why_a_disruption_is_canceled() -> None:
    seen = snapshot()
    undone = UndisruptNode(Reason("Cancelled", "its replacement is gone"), ObjectRef("i-1", "uid"), None)
    with capture_logs() as said:
        CycleLogger(Events()).publish(seen, decide(seen), (undone,))
    assert [(one["log_level"], one["why"]) for one in said if one["event"] == "action"] == [
        ("info", "its replacement is gone")
    ]


def test_a_dry_run_logs_a_launch_once_and_forgets_it_when_it_is_no_longer_planned() -> None:
    journal, waiting = CycleLogger(None), snapshot(pods=(pod(),))

    def logged(seen: Snapshot, **changes: Any) -> int:
        seen = msgspec.structs.replace(seen, **changes)
        with capture_logs() as logs:
            journal.publish(seen, decide(seen), ())
        return sum(line.get("action") == "Launch" for line in logs)

    assert [logged(waiting, seed=seed) for seed in "abc"] == [1, 0, 0]
    assert [logged(waiting, provision=False), logged(waiting, seed="d")] == [0, 0], "a batch window changes nothing"
    assert logged(waiting, pods=()) == 0
    assert not any(key.startswith("would/Launch") for key in journal._dry_run_reasons)
    assert logged(waiting) == 1
