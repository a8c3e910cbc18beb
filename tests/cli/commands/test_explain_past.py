"""`joinery explain` shows recorded history, including that of deleted objects."""

import json
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from agent.cli import root
from agent.model.kubernetes import Workload
from agent.model.pod_changes import ChangedPod, PodChange, ReplicaShortage, WorkloadWait
from agent.report.plans import snapshot_file
from agent.report.records.history_record import HistoryLine
from agent.report.status_document import NodeChange
from tests.build import NOW, meta, pod, snapshot

CART = "Deployment shop/cart"
RELEASED = sorted((Path(__file__).parents[2] / "released").glob("*/history.jsonl"))


def at(seconds):
    return NOW + timedelta(seconds=seconds)


BOUGHT = NodeChange(
    at(5), "bought", "a-1", "a", "c5.large", "spot", 0.036, "for cart", instance="i-1", launched_for={CART: 1}
)
EVICTED = PodChange(
    "evicted", "ip-1", "Interrupted", "EC2 takes it", "a-1", (ChangedPod(at(600), CART, "shop/cart-a"),)
)
LINES = [
    HistoryLine(NOW, causes={}),
    HistoryLine(at(60), changes=(BOUGHT,), waited=(WorkloadWait(NOW, CART, 1, {"shop/cart-a": 48}),)),
    HistoryLine(at(601), pods=(EVICTED,)),
    HistoryLine(at(610), pods=(replace(EVICTED, action="ended"),)),
    HistoryLine(at(700), shortages=(ReplicaShortage(at(600), CART, 30, 1, 2, at(630)),)),
    HistoryLine(
        at(1005), changes=(replace(BOUGHT, at=at(1005), action="removed", reason="EC2 takes it", launched_at=at(5)),)
    ),
]
EVICTION = "  11-25 12:10:00  pod shop/cart-a evicted from node ip-1 (Interrupted): EC2 takes it"
SHORTAGE = "  11-25 12:10:30  Deployment shop/cart had reduced availability for 30s (minimum: 1 of 2 pods ready)"


@pytest.fixture
def explain(tmp_path):
    owner = Workload(meta("cart", namespace="shop"), "Deployment")
    pods = tuple(
        pod(meta=meta(name, namespace="shop", created_at=at(seconds)), node="ip-2", owner_uid="uid-cart")
        for name, seconds in (("cart-b", 601), ("cart-c", 300))
    )
    (tmp_path / "now").write_bytes(snapshot_file.encode(snapshot(pods=pods, workloads={"uid-cart": owner})))
    (tmp_path / "h").write_bytes(msgspec.json.Encoder().encode_lines(LINES))

    def run(*words, status=0, record=tmp_path / "h", present=tmp_path / "now"):
        done = CliRunner().invoke(root, ["explain", *words, "--snapshot", str(present), "--record", str(record)])
        assert done.exit_code == status, done.output
        return done.stdout + done.stderr * status

    return run


def test_deleted_pod_shows_its_wait_eviction_and_replica_shortage(explain):
    assert explain("pod/shop/cart-a").splitlines() == [
        "pod shop/cart-a no longer exists.",
        "",
        "History recorded by the daemon since 2026-11-25 12:00 UTC:",
        "  11-25 12:00:00  pod shop/cart-a waited 48s for a node",
        EVICTION,
        SHORTAGE,
        "For all its pods:",
        "  joinery explain deployment/shop/cart",
    ]


def test_replacement_pod_shows_preceding_eviction_and_other_replica_does_not(explain):
    assert f"{EVICTION}\n  11-25 12:10:01  pod shop/cart-b was created\n{SHORTAGE}" in explain("pod/shop/cart-b")
    assert "The daemon has recorded nothing about it since 2026-11-25 12:00 UTC." in explain("pod/shop/cart-c")


def test_workload_shows_current_state_and_history(explain):
    body = json.loads(explain("deployment/shop/cart", "-o", "json"))
    assert body["state"] == "Running"
    assert [one["action"] for one in body["past"]] == ["waited", "bought", "evicted", "short", "removed"]


@pytest.mark.parametrize("name", ["a-1", "i-1", "ip-1"])
def test_a_node_is_found_by_each_of_its_names(explain, name):
    body = json.loads(explain(name, "-o", "json"))
    assert (body["state"], [one["action"] for one in body["past"]]) == ("Gone", ["bought", "evicted", "removed"])
    assert body["past"][-1]["message"] == "node i-1 removed after 16m40s, which cost $0.010: EC2 takes it"


def test_name_without_kind_or_namespace_suggests_deleted_pod(explain):
    assert "(did you mean pod/shop/cart-a?)" in explain("cart-a", status=1)
    assert "(did you mean shop/cart-a?)" in explain("pod/cart-a", status=1)
    assert "the history starts at 2026-11-25 12:00:00 UTC" in explain("job/never", status=1)


def test_history_is_shown_even_if_current_state_cannot_be_read(explain, tmp_path):
    assert EVICTION in explain("pod/shop/cart-a", status=1, present=tmp_path / "missing")


@pytest.mark.parametrize("record", RELEASED, ids=lambda path: path.parent.name)
def test_record_of_earlier_release_is_read_and_missing_history_is_reported_as_unknown(explain, record):
    records_pods = record.parent.name == "9a71c851"  # 0.13.0 was the first release that did
    said = explain("pod/shop/cart-c", record=record)
    assert "History recorded by the daemon" in said or "The daemon has recorded nothing about it" in said
    assert ("are unknown, because the Joinery release that ran then did not record them" in said) is not records_pods


def record_of(tmp_path, *entries):
    lines = (replace(entry, causes={}) for entry in entries)
    (tmp_path / "gaps").write_bytes(msgspec.json.Encoder().encode_lines(lines))
    return tmp_path / "gaps"


@pytest.mark.parametrize(
    ("entries", "sentence"),
    [
        pytest.param(
            [HistoryLine(at(-3600)), HistoryLine(NOW, down_since=at(-3600))],
            "has a gap from 2026-11-25 11:00:00 to 2026-11-25 12:00:00 UTC: the daemon that wrote it was "
            "restarted or down; if another control plane node took over",
            id="the host was down",
        ),
        pytest.param(
            [HistoryLine(at(-5)), HistoryLine(NOW, down_since=at(-5))],
            "has a gap from 2026-11-25 11:59:55 to 2026-11-25 12:00:00 UTC: the daemon that wrote it was restarted",
            id="the daemon was killed before it wrote a line",
        ),
        pytest.param(
            [HistoryLine(at(-3600)), HistoryLine(NOW)],
            "has a gap from 2026-11-25 11:00:00 to 2026-11-25 12:00:00 UTC: the daemon recorded nothing",
            id="the disk was full",
        ),
        pytest.param([HistoryLine(at(-1200))], "ends at 2026-11-25 11:40:00 UTC: ", id="the disk is still full"),
    ],
)
def test_each_gap_in_the_record_is_named(explain, tmp_path, entries, sentence):
    record = record_of(tmp_path, *entries)
    assert f"The history {sentence}" in " ".join(explain("pod/shop/cart-c", record=record).split())
    assert f"no events for it; the history {sentence}" in " ".join(
        explain("pod/shop/gone", record=record, status=1).split()
    )
    [gap] = json.loads(explain("pod/shop/cart-c", "-o", "json", record=record))["recordGaps"]
    assert gap["began"] == f"{entries[0].at:%Y-%m-%dT%H:%M:%SZ}"


def test_start_of_history_is_named_if_it_precedes_the_gap(explain, tmp_path):
    record = record_of(tmp_path, HistoryLine(at(-10)), HistoryLine(at(-5)), HistoryLine(NOW, down_since=at(-5)))
    text = " ".join(explain("pod/shop/gone", record=record, status=1).split())
    assert "starts at 2026-11-25 11:59:50 UTC, but has a gap from 2026-11-25 11:59:55" in text


def test_many_gaps_are_summarized_and_do_not_hide_events(explain, tmp_path):
    restarts = (HistoryLine(at(seconds), down_since=at(seconds - 1)) for seconds in range(30))
    text = explain("pod/shop/cart-a", record=record_of(tmp_path, *restarts, HistoryLine(at(601), pods=(EVICTED,))))
    assert "The history has 19 earlier gaps" in text
    assert EVICTION in text


def test_entry_with_future_timestamp_is_not_a_gap_and_hides_no_events(explain, tmp_path):
    record = record_of(tmp_path, HistoryLine(at(3 * 86_400)), HistoryLine(NOW), HistoryLine(at(601), pods=(EVICTED,)))
    assert f"since 2026-11-25 12:00 UTC:\n{EVICTION}\n" in explain("pod/shop/cart-a", record=record)


def test_running_builder_known_only_from_record_is_not_reported_as_gone(explain, tmp_path):
    builder = replace(BOUGHT, node="i-9", instance="i-9", node_pool="(builders)", launched_for={})
    text = explain("i-9", record=record_of(tmp_path, HistoryLine(NOW, changes=(builder,))))
    assert text.startswith("instance i-9 is a builder (a temporary instance that bakes an AMI), not a node.\n")
