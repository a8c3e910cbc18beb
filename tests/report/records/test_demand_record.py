"""The demand record stores the shape and lifetime of each pod, without its name, for later replays."""

from datetime import timedelta
from pathlib import Path

import msgspec

from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod, Service
from agent.model.scheduling_constraints import PodAffinityTerm, Requirement
from agent.report.records.demand_record import DemandRecorder, read_demand
from tests.build import NOW, meta, pod, snapshot

MINUTE = timedelta(minutes=1)


def seen(minutes: int, *pods: Pod) -> Snapshot:
    return snapshot(now=NOW + minutes * MINUTE, pods=pods)


def own(name: str, node: str = "", **fields: object) -> Pod:
    about = meta(name, namespace="shop", labels={"app": "secret-project"})
    started = {"started_at": NOW + MINUTE} if node else {}
    return pod(name, node=node, meta=about, **started | fields)


def test_pods_are_recorded_with_creation_start_and_end_times_but_without_names(tmp_path: Path) -> None:
    path = tmp_path / "demand.jsonl"
    demand = DemandRecorder(path)
    apart = (PodAffinityTerm("kubernetes.io/hostname", (Requirement("app", "In", ("secret-project",)),)),)
    demand.update(seen(0, own("web-0", anti_affinity=apart)))
    demand.update(seen(1, own("web-0", "i-1", anti_affinity=apart), own("web-1", "i-2", anti_affinity=apart)))
    demand.update(seen(5, own("web-1", "i-2", anti_affinity=apart)))
    found = read_demand(path)
    assert found is not None
    gone, there = sorted(found.lifetimes, key=lambda stay: stay.ended_at is None)
    assert (gone.created_at, gone.scheduled_at, gone.ended_at) == (NOW, NOW + MINUTE, NOW + 5 * MINUTE)
    assert there.ended_at is None
    assert gone.pod is there.pod
    # The rule between them still holds: what is selected, and what selects it, have the same digests.
    (rule,) = gone.pod.anti_affinity
    assert rule.selector is not None
    assert gone.pod.meta.labels == {rule.selector[0].key: rule.selector[0].values[0]}
    text = path.read_text()
    assert not [name for name in ("web", "shop", "secret", "app") if name in text]


def test_pods_that_differ_in_labels_that_nothing_selects_have_one_shape(tmp_path: Path) -> None:
    path = tmp_path / "demand.jsonl"
    demand = DemandRecorder(path)
    for minute in range(50):
        name = f"job-{minute}"
        about = meta(name, namespace="shop", labels={"app": "jobs", "batch.kubernetes.io/controller-uid": name})
        demand.update(seen(minute, pod(name, meta=about)))
    apart = (PodAffinityTerm("kubernetes.io/hostname", (Requirement("app", "In", ("jobs",)),)),)
    demand.update(seen(50, own("web-0", anti_affinity=apart), pod("job-50", meta=about)))
    whole, *others, last = path.read_text().splitlines()
    assert ("shapes" in whole, any("shapes" in line for line in others)) == (True, False)
    # A rule that asks for a label has everything told anew, with it.
    assert last.count("labels") == 2


def test_nothing_is_written_while_nothing_changes(tmp_path: Path) -> None:
    path = tmp_path / "demand.jsonl"
    demand = DemandRecorder(path)
    for minute in range(5):
        demand.update(seen(minute, own("web-0", "i-1")))
    assert len(path.read_text().splitlines()) == 1


def test_pod_recorded_again_after_a_day_or_a_restart_counts_once(tmp_path: Path) -> None:
    path = tmp_path / "demand.jsonl"
    first = DemandRecorder(path)
    first.update(seen(0, own("web-0", "i-1"), own("web-1", "i-1")))
    first.update(seen(25 * 60, own("web-0", "i-1"), own("web-1", "i-1")))
    DemandRecorder(path).update(seen(26 * 60, own("web-0", "i-1")))
    found = read_demand(path)
    assert found is not None
    assert sorted(stay.ended_at is None for stay in found.lifetimes) == [False, True]


def test_a_record_whose_beginning_was_dropped_is_read_from_the_next_whole_line(tmp_path: Path) -> None:
    path = tmp_path / "demand.jsonl"
    demand = DemandRecorder(path)
    demand.update(seen(0, own("web-0", "i-1")))
    demand.update(seen(25 * 60, own("web-0", "i-1")))
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(lines[1:]))
    found = read_demand(path)
    assert found is not None
    assert [stay.pod.requests for stay in found.lifetimes] == [own("web-0").requests]
    path.write_bytes(msgspec.json.encode({"at": NOW}))
    assert read_demand(path) is None


def test_a_pod_that_gets_a_service_is_still_one_pod(tmp_path: Path) -> None:
    """The same happens to every server at the first line after an upgrade from 0.5.0."""
    path, server = tmp_path / "demand.jsonl", own("web-0", "i-1", owner_uid="web")
    service = Service(meta("web", namespace="shop"), "Service", (Requirement("app", "Exists"),))
    DemandRecorder(path).update(seen(0, server))
    DemandRecorder(path).update(msgspec.structs.replace(seen(5, server), services=(service,)))
    [stay] = read_demand(path).lifetimes
    assert (stay.ended_at, list(stay.pod.meta.labels)) == (None, [names.RECORDED_WORKLOAD])
    assert "web" not in path.read_text()


def test_lines_from_a_clock_that_was_ahead_hide_no_later_pod(tmp_path: Path) -> None:
    demand = DemandRecorder(tmp_path / "demand.jsonl")
    demand.update(seen(3 * 24 * 60, own("web-0")))
    demand.update(seen(1, own("web-0"), own("web-1")))
    demand.update(seen(5, own("web-1")))
    record = read_demand(tmp_path / "demand.jsonl")
    assert record is not None
    assert (record.began, record.ended) == (NOW + MINUTE, NOW + 5 * MINUTE)
    assert {stay.ended_at for stay in record.lifetimes} == {None, NOW + 5 * MINUTE}
