"""The duration of each step of a node's startup, and how explain, status, the page and the metrics show it."""

import json
from datetime import datetime, timedelta
from typing import Any

import msgspec
import pytest

from agent import wire
from agent.core.explanations.nodes import explain_node
from agent.core.lifecycle.startup_durations import POD_STARTED, StartupDuration, measure_startup
from agent.core.nodeclaim_updates import plan_nodeclaim_updates
from agent.model import names
from agent.model.actions import WriteClaimStatus
from agent.model.ec2 import Instance
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Condition, Node, NodeClaim, Pod
from agent.report.plans.explain import node_json, node_text
from agent.report.records.log_and_events import CycleLogger
from agent.report.status.status_text import Screen, format_node_table, format_pool_table, format_status
from tests.build import NOW, meta, pod, snapshot
from tests.report.fleets import drawn, joined
from tests.report.serving.metrics_helpers import of, samples
from tests.report.serving.page_helpers import draw

replace = msgspec.structs.replace
BEGIN = NOW - timedelta(minutes=10)
ENDS = {"Launched": 3, "Registered": 29, "Initialized": 35, POD_STARTED: 42}
STEPS = {"request": 2, "boot": 15, "userData": 8, "join": 3, "ready": 7, "firstPod": 7}
JOINED = {"request": 2, "boot+userData+join": 26, "ready": 7, "firstPod": 7}
Started = tuple[NodeClaim, Node, Instance]


def at(seconds: float) -> datetime:
    return BEGIN + timedelta(seconds=seconds)


def unix(seconds: float) -> str:
    return str(int(at(seconds).timestamp()))


REPORTED = {names.USER_DATA_STARTED: unix(17), names.JOIN_STARTED: unix(25), names.BAKED: "true"}


def started(number: int = 1, labels: dict[str, str] = REPORTED, ends: dict[str, int] = ENDS) -> Started:
    """Return a claim that was created at BEGIN, its Node (28 s later) and its instance (2 s later)."""
    held = tuple(Condition(kind, "True", last_transition=at(seconds)) for kind, seconds in ends.items())
    claim, node, machine = joined(number, conditions=held)
    about = replace(node.meta, created_at=at(28), labels=node.meta.labels | labels)
    named = node.name if "Registered" in ends else None
    return replace(claim, node_name=named), replace(node, meta=about), replace(machine, launched_at=at(2))


def cluster(*all_started: Started, **fields: Any) -> Snapshot:
    claims, their_nodes, machines = zip(*all_started, strict=True)
    return snapshot(claims=claims, nodes=their_nodes, instances=machines, **fields)


def steps(found: StartupDuration | None) -> dict[str, int]:
    assert found is not None
    return found.steps


def first(count: int) -> dict[str, int]:
    return dict(list(ENDS.items())[:count])


def test_the_steps_add_up_to_the_time_until_ready() -> None:
    assert measure_startup(*started()) == StartupDuration(STEPS, ready_seconds=35, baked=True)


def test_a_node_that_is_starting_has_only_its_finished_steps() -> None:
    assert measure_startup(started(ends={})[0], None, None) is None
    claim, _, machine = started(ends=first(1))
    assert measure_startup(claim, None, machine) == StartupDuration({"request": 2})


def test_instance_without_timestamps_has_merged_steps_and_an_unknown_image() -> None:
    assert measure_startup(*started(labels={})) == StartupDuration(JOINED, ready_seconds=35, baked=None)


def test_join_step_is_merged_into_user_data_that_runs_the_join_itself() -> None:
    found = steps(measure_startup(*started(labels={names.USER_DATA_STARTED: unix(17)})))
    assert found == {"request": 2, "boot": 15, "userData+join": 11, "ready": 7, "firstPod": 7}


@pytest.mark.parametrize(
    ("began", "joining"),
    [(unix(-60), unix(-52)), (unix(77), unix(85)), (unix(25), unix(17)), ("soon", "9" * 40), ("", "1e3")],
)
def test_timestamps_from_a_wrong_clock_and_malformed_ones_are_ignored(began: str, joining: str) -> None:
    assert (
        steps(measure_startup(*started(labels={names.USER_DATA_STARTED: began, names.JOIN_STARTED: joining}))) == JOINED
    )


def test_clock_that_is_a_second_ahead_does_not_increase_the_total() -> None:
    found = measure_startup(*started(labels=REPORTED | {names.JOIN_STARTED: unix(29)}))
    assert found == StartupDuration(STEPS | {"userData": 11, "join": 0}, ready_seconds=35, baked=True)


def test_a_launch_that_a_restarted_daemon_recorded_late_counts_from_when_ec2_made_it() -> None:
    assert steps(measure_startup(*started(ends=ENDS | {"Launched": 27}))) == STEPS


def test_an_instance_that_was_stopped_and_started_again_keeps_its_first_start() -> None:
    claim, node, machine = started()
    assert steps(measure_startup(claim, node, replace(machine, launched_at=NOW))) == STEPS | {"request": 3, "boot": 14}


def test_nodeclaim_rebuilt_for_an_old_instance_has_no_startup_duration() -> None:
    claim, node, machine = started()
    adopted = replace(claim, meta=replace(claim.meta, annotations={names.ADOPTED_INSTANCE: machine.id}))
    assert measure_startup(adopted, node, machine) is None


def running(name: str, since: float | None, *, created: float = -5, **fields: Any) -> Pod:
    about = meta(name, namespace="default", created_at=at(created))
    return pod(node=started()[1].name, meta=about, running_since=None if since is None else at(since), **fields)


def recorded(*pods: Pod, ends: dict[str, int] | None = None, now: datetime = NOW) -> list[tuple[Any, str]]:
    writes = plan_nodeclaim_updates(cluster(started(ends=ends or first(3)), pods=pods, now=now))
    written = (c for write in writes if isinstance(write, WriteClaimStatus) for c in write.conditions)
    return [(c.last_transition, c.message) for c in written if c.type == POD_STARTED]


def test_the_first_pod_is_recorded_once_with_the_time_at_which_it_ran() -> None:
    pods = running("slow", 90), running("web", 42), running("pulling", None)
    assert recorded(*pods) == [(at(42), "pod default/web was the first to run")]
    assert recorded(*pods, ends=ENDS) == []
    [written] = wire.with_condition((), Condition(POD_STARTED, "True", last_transition=at(42)), NOW)
    assert written.last_transition == at(42)


def test_only_a_pod_that_waited_for_a_new_node_is_its_first() -> None:
    assert recorded(running("network", 31, owner_kind="DaemonSet")) == []
    assert recorded(running("came-later", 302, created=300)) == []
    assert recorded(running("could-not-start", -BEGIN.timestamp())) == []
    assert recorded(running("on-an-old-node", 42), now=NOW + timedelta(days=1)) == []


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        ({"state": {"running": {"startedAt": "2026-01-01T00:00:09Z"}}}, 9),
        ({"state": {"terminated": {"startedAt": "2026-01-01T00:00:02Z"}}}, 5),
        ({"state": {"waiting": {"reason": "ContainerCreating"}}}, None),
        ({"state": {"running": {"startedAt": "2026-01-01T00:00:09Z"}}, "restartCount": 1}, None),
    ],
)
def test_a_pod_runs_since_the_first_start_of_its_last_container(second: dict[str, Any], expected: int | None) -> None:
    statuses = [{"name": "a", "state": {"running": {"startedAt": "2026-01-01T00:00:05Z"}}}, {"name": "b", **second}]
    read = wire.pod(json.dumps({"metadata": {"name": "web"}, "status": {"containerStatuses": statuses}}).encode())
    assert (read.running_since and read.running_since.second) == expected


def explained(one: Started) -> tuple[str, dict[str, Any]]:
    seen, plan, _ = drawn(cluster(one))
    found = explain_node(seen, plan, one[0].name)
    assert found is not None
    return node_text(found), json.loads(node_json(found))


def test_explain_shows_each_step_and_what_ended_it() -> None:
    text, body = explained(started())
    assert text.endswith(
        "It was ready 35s after its NodeClaim was created, from a baked image:\n"
        "  request      2s  until EC2 launched the instance\n"
        "  boot        15s  until its userData started\n"
        "  userData     8s  until it called kubeadm join\n"
        "  join         3s  until its Node was created\n"
        "  Ready        7s  until it was ready for pods\n"
        "  first pod    7s  until a waiting pod ran on it\n"
    )
    assert body["startup"] == {"steps": STEPS, "readySeconds": 35, "baked": True}


def test_explain_says_why_steps_are_merged_and_nothing_about_an_unknown_image() -> None:
    text, body = explained(started(labels={}))
    assert "  boot+userData+join   26s  until its Node was created\n" in text
    assert "counted together" in text
    assert "image" not in text
    assert body["startup"]["baked"] is None


def pool_of_four() -> Snapshot:
    plain = REPORTED | {names.BAKED: "false"}
    slow, slowest = first(2) | {"Initialized": 48}, first(2) | {"Initialized": 300}
    return cluster(started(1), started(2, plain, slow), started(3, plain, slowest), started(4, ends=first(2)))


def test_status_shows_the_median_of_the_nodes_that_have_become_ready() -> None:
    fleet = drawn(pool_of_four())[2]
    assert (
        "\nworkers: ready in 48s (median of 3 nodes, 1 from a baked image): "
        "request 2s, boot 15s, userData 8s, join 3s, Ready 20s, first pod 7s\n"
    ) in format_status(fleet, Screen())
    assert format_pool_table(fleet, Screen(), wide=True).split()[-1] == "48s"
    headings, *rows = format_node_table(fleet, Screen(), wide=True).splitlines()
    assert [row[headings.index("START") :].split()[0] for row in rows] == ["35s", "48s", "300s", "<none>"]
    body = json.loads(msgspec.json.encode(fleet))
    assert body["nodes"][0]["startup"] == {"steps": STEPS, "readySeconds": 35, "baked": True}
    assert body["pools"][0]["startup"]["bakedNodes"] == 1


def test_headline_does_not_capitalize_the_name_of_a_slow_node() -> None:
    slow = started(4, ends=first(2))
    assert format_status(drawn(cluster(slow))[2], Screen()).startswith(f"{slow[1].name} is slow to join")


def test_median_does_not_mix_merged_steps_of_old_nodes_with_the_steps_of_new_ones() -> None:
    claim, node, machine = started(2, labels={})
    old = replace(claim, meta=replace(claim.meta, created_at=at(-1))), node, machine
    found = drawn(cluster(started(1), old))[2].pools[0].startup
    assert found is not None
    assert list(found.steps) == list(STEPS)


def test_the_page_shows_the_steps_of_pools_and_nodes() -> None:
    words = draw(drawn(pool_of_four())[2]).words
    assert "workers median of 3 nodes, 1 from a baked image 48s request 2s boot 15s" in words
    assert "t3.large, from a baked image 35s request 2s boot 15s userData 8s join 3s Ready 7s first pod 7s" in words
    assert "not ready request 2s" in words


def observed(*looks: Snapshot) -> dict[str, tuple[float, float]]:
    """Return the count and the sum of each step after a new daemon has seen these snapshots."""
    metrics, name = of(snapshot()), "joinery_nodes_startup_step_duration_seconds"
    for seen in looks:
        metrics.update(seen, CycleLogger(None), leads=True)
    found = samples(metrics)
    counts = {key: n for (kind, key), n in found.items() if kind == f"{name}_count" and n}
    return {key[1]: (n, found[f"{name}_sum", key]) for key, n in counts.items()}


def test_metric_counts_each_step_once_even_if_the_node_is_deleted_before_its_nodeclaim() -> None:
    growing = [cluster(started(ends=first(count))) for count in (0, 1, 1, 2, 3, 4, 4)]
    without_node = replace(cluster(started()), nodes=())
    assert observed(*growing, without_node) == {step: (1, seconds) for step, seconds in STEPS.items()}


def test_a_restarted_daemon_counts_only_the_steps_that_end_after_its_start() -> None:
    assert observed(cluster(started(ends=first(3))), cluster(started())) == {"firstPod": (1, 7)}
