"""What is done to pods reaches the log, the pods' Events and the record, once, and only when it has happened."""

from datetime import timedelta

import msgspec
import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from agent.kube import events
from agent.model import names
from agent.model.actions import DeletePod, EvictPod, ReturnPod, object_ref
from agent.model.kubernetes import Condition, Workload
from agent.model.plan import Plan
from agent.model.pod_changes import ChangedPod
from agent.model.reasons import Reason
from agent.report.records.history_record import HistoryLine, HistoryRecorder
from agent.report.records.jsonl_file import read_lines
from agent.report.records.log_and_events import CycleLogger
from agent.report.status_document import StatusDocument
from tests.build import NOW, conditions, meta, pod, snapshot
from tests.report.fleets import LABELS, joined

DRAINED = Reason("ClaimDeleted", "the node is being drained")
DRIFTED = Condition("DisruptionReason", "True", "Drifted", "NodePool workers has changed", NOW)
NODE = joined(1)[1].name


def draining(*pods, nodes=1, replicas=2):
    leaving = [
        joined(
            n,
            meta=meta(f"workers-{n}", labels=LABELS, deleted_at=NOW),
            conditions=(*conditions("Launched", "Registered", "Initialized"), DRIFTED),
        )
        for n in range(1, nodes + 1)
    ]
    claims, nodes, machines = zip(*leaving, strict=True)
    nodes = tuple(replace(node, unschedulable=True) for node in nodes)
    nodes += (replace(joined(999)[1], meta=meta("fixed"), provider_id=None),)
    owner = Workload(meta("web", namespace="default"), "StatefulSet", replicas=replicas)
    return snapshot(claims=claims, nodes=nodes, instances=machines, pods=pods, workloads={"uid-web": owner})


def web(name, node=NODE, **fields):
    return pod(name, node=node, **{"owner_uid": "uid-web", "ready": True} | fields)


def cycle(journal, seen, seconds=0, started=(), completed=()):
    """Run the journal's part of a cycle, and return what it has logged of pods."""
    now = NOW + timedelta(seconds=seconds)
    with capture_logs() as said:
        journal.completed(completed)
        journal.publish(replace(seen, now=now), Plan(now), started)
    return [(one["pod"], one["action"], one["code"], one["why"]) for one in said if one["event"] == "pod"]


def evict(one, reason=DRAINED):
    return EvictPod(reason, object_ref(one.meta), one.node_name, "workers-1")


def test_eviction_is_reported_after_it_succeeds_with_the_reason_of_its_node():
    journal, one = CycleLogger(None), web("web-0")
    assert cycle(journal, draining(one), 0, [evict(one)]) == []
    assert cycle(journal, draining(one), 5, [evict(one)]) == [], "a budget has refused it"
    assert cycle(journal, replace(draining(), busy=(one.meta.uid,)), 6) == [], "its answer is still to come"
    assert cycle(journal, draining(), 7, completed=[evict(one)] * 2) == [
        ("default/web-0", "evicted", "Drifted", "NodePool workers has changed")
    ]
    assert cycle(journal, draining(), 8) == []


def test_deleted_and_returned_pods_add_their_own_reason_to_that_of_the_node():
    journal, one = CycleLogger(None), web("web-0")
    actions = [
        ReturnPod(Reason("HandOver", "the quota is full"), object_ref(one.meta), NODE, "5d8f7c"),
        DeletePod(Reason("ClaimDeleted", "the deadline is near"), object_ref(one.meta), NODE, "workers-1"),
    ]
    cycle(journal, draining(one), 0, actions)
    assert [told[1:] for told in cycle(journal, draining(), 1, completed=actions)] == [
        ("returned", "Drifted", "NodePool workers has changed; the quota is full"),
        ("deleted", "Drifted", "NodePool workers has changed; the deadline is near"),
    ]


def test_eviction_for_memory_from_a_node_that_is_not_removed_has_its_own_reason():
    journal, one = CycleLogger(None), web("web-0", "fixed")
    move = evict(one, Reason("OutOfMemory", "the kernel keeps killing it"))
    cycle(journal, snapshot(pods=(one,)), 0, [move])
    assert cycle(journal, snapshot(), 1, completed=[move]) == [
        ("default/web-0", "evicted", "OutOfMemory", "the kernel keeps killing it")
    ]


def test_standby_daemon_records_terminated_pods_not_as_evicted_and_skips_finished_ones():
    journal, job = CycleLogger(None), pod("job", node=NODE)
    cycle(journal, draining(web("web-0"), job))
    assert cycle(journal, draining(replace(job, phase="Succeeded")), 1) == [
        ("default/web-0", "ended", "Drifted", "NodePool workers has changed")
    ]
    assert cycle(journal, draining(), 2) == []


@pytest.mark.parametrize(("replicas", "expected"), [(2, [(700, True), (900, False)]), (1, [(0, False)])])
def test_replica_shortage_lasts_until_pods_are_ready_again_or_the_workload_scales_down(replicas, expected):
    journal, one, other = CycleLogger(None), web("web-0"), web("web-1", "fixed")
    cycle(journal, draining(one, other), 0, [evict(one)])
    cycle(journal, draining(other, replicas=replicas), 1, completed=[evict(one)])
    cycle(journal, draining(other, replicas=replicas), 701)
    for seconds in (901, 920):
        cycle(journal, draining(other, web("web-2", "fixed")), seconds)
    assert [(one.seconds, one.is_ongoing) for one in journal.pods.take()[1]] == expected


def test_shortage_of_under_a_second_is_recorded_as_one_second_and_can_be_read_again():
    journal, evicted, other = CycleLogger(None), web("web-0"), web("web-1", "fixed")
    cycle(journal, draining(evicted, other), 0, [evict(evicted)])
    cycle(journal, draining(other), 1, completed=[evict(evicted)])
    for seconds in (1.2, 920):
        cycle(journal, draining(other, web("web-2", "fixed")), seconds)
    [shortage] = journal.pods.take()[1]
    assert msgspec.json.decode(msgspec.json.encode(shortage), type=type(shortage)).seconds == 1


def test_5000_evictions_get_their_events_at_the_usual_rate_and_use_little_space(tmp_path):
    now = [NOW]
    recorder = events.EventRecorder(None, lambda: now[0])
    journal, history = CycleLogger(recorder), HistoryRecorder(tmp_path / "h")
    on = [joined(1 + n)[1].name for n in range(100)]
    pods = [web(f"web-{n}", on[n % 100]) for n in range(5000)]
    actions, emptied = [evict(one) for one in pods], draining(nodes=100)
    cycle(journal, draining(*pods, nodes=100), 0, actions)
    assert len(cycle(journal, emptied, 0, completed=actions)) == 5000
    assert recorder.publish("Node", NODE, Reason("Unhealthy", "news")), "other Events keep their room"
    history.update(emptied, StatusDocument(NOW), journal)
    assert (tmp_path / "h").stat().st_size < 400_000

    written = []
    for seconds in range(0, 1010, 5):
        now[0] = NOW + timedelta(seconds=seconds)
        cycle(journal, snapshot(), seconds)
        written += [recorder._queue.get() for _ in range(recorder._queue.qsize())]
        assert len(written) <= events.BURST + events.TOKENS_PER_SECOND * seconds
    assert sorted(one.uid for one in written if one.reason.code == "Evicted") == sorted(one.meta.uid for one in pods)
    assert written[-1].reason.message.startswith("at 12:00:00 UTC, evicted from node i-")


def test_endless_evictions_write_about_a_line_a_minute(tmp_path):
    journal, history, empty = CycleLogger(None), HistoryRecorder(tmp_path / "h"), draining()
    for seconds in range(0, 3600, 5):
        one, seen = web(f"web-{seconds}"), replace(empty, now=NOW + timedelta(seconds=seconds))
        cycle(journal, replace(empty, pods=(one,)), seconds, [evict(one)])
        journal.completed([evict(one)])
        if history.is_update_due(seen, has_pod_records=journal.pods.has_records()):
            history.update(seen, StatusDocument(seen.now), journal)
    lines, _ = read_lines(tmp_path / "h", HistoryLine)
    assert len(lines) <= 120
    assert sum(len(change.pods) for line in lines for change in line.pods) >= 720 - 12


@pytest.mark.parametrize("noted", ["[", '[["2026-11-25T11:00:00", "Pod a/b", "a/b"]]', None])
def test_evictions_annotated_by_replace_are_recorded_once_and_invalid_ones_never(tmp_path, noted):
    evicted = ChangedPod(NOW - timedelta(hours=3), "Deployment shop/cart", "shop/cart-1")
    annotations = {names.EVICTED_PODS: noted or msgspec.json.encode([evicted]).decode()}
    node = replace(joined(1)[1], meta=meta("worker-1", annotations=annotations))
    for minutes in (0, 20):
        history = HistoryRecorder(tmp_path / "h")
        for later in (0, 11):
            seen = snapshot(nodes=(node,), now=NOW + timedelta(minutes=minutes + later))
            history.update(seen, StatusDocument(seen.now), CycleLogger(None))
    found = [(one.code, one.pods) for line in read_lines(tmp_path / "h", HistoryLine)[0] for one in line.pods]
    assert found == ([] if noted else [("Replaced", (evicted,))])
