"""`joinery report` replays recorded pods to compare costs and waits with and without edits."""

import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from click.testing import CliRunner

from agent.cli.commands.report import report
from agent.model import names
from agent.model.kubernetes import Condition
from agent.model.pod_wait_times import PodWaitStats
from agent.report.records.daily_costs import with_cost_added
from agent.report.records.demand_record import DemandRecorder
from agent.report.records.history_record import HistoryLine
from agent.report.records.replay_comparison import ReplaySummaryReader
from agent.report.status_document import PoolCost
from tests.build import NOW, claim, machine, meta, node, snapshot
from tests.build import pod as seen_pod
from tests.report.example_plans import pool, written
from tests.report.fleets import drawn
from tests.report.serving.page_helpers import draw

HOUR = timedelta(hours=1)


@pytest.fixture
def record(tmp_path: Path) -> str:
    """A pod that ran on a fixed node for ten hours, of a day in which nothing else happened."""
    demand = DemandRecorder(tmp_path / "demand.jsonl")
    running = seen_pod("web", node="worker-1", cpu="1500m", meta=meta("web", namespace="default"), started_at=NOW)
    fixed = snapshot(nodes=(), pods=(running,)).nodes
    late = seen_pod("late", meta=meta("late", created_at=NOW + 24 * HOUR))
    for hours, pods in ((0, (running,)), (10, ()), (24, (late,))):
        demand.update(snapshot(now=NOW + hours * HOUR, pods=pods, nodes=fixed))
    return str(tmp_path / "demand.jsonl")


def asked(*arguments: str) -> dict[str, Any]:
    done = CliRunner().invoke(report, [*arguments, "-o", "json"])
    assert done.exit_code == 0, done.output
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def test_replay_compares_history_with_and_without_pool_edit(record: str, tmp_path: Path) -> None:
    now = written(tmp_path, "now.json", pool(limits={"cpu": "0"}))
    edit = written(tmp_path, "edit.json", pool())
    found = asked("--record", record, "-f", now, "--with", edit)
    assert (found["without"]["cost"], found["without"]["podsWithoutNode"]) == (0, 1)
    assert found["with"]["launched"] == 1
    price = max(step["price"] for step in found["with"]["pricePerHour"])
    assert found["with"]["cost"] == pytest.approx(10 * price, rel=0.02)


def test_edits_without_cost_effect_are_not_reported_as_cheaper(record: str, tmp_path: Path) -> None:
    same = written(tmp_path, "same.json", pool())
    done = CliRunner().invoke(report, ["--record", record, "-f", same, "--with", same])
    assert done.stdout.splitlines()[-1] == "The edits do not change the cost."


def test_publish_saves_replay_summary_for_status_page(record: str, tmp_path: Path) -> None:
    now, edit = written(tmp_path, "now.json", pool()), written(tmp_path, "none.json", pool(limits={"cpu": "0"}))
    asked("--record", record, "-f", now, "--with", edit, "--replace-fixed", "--publish")
    found = ReplaySummaryReader(Path(record)).last()
    assert found is not None
    assert (found.edits, found.edited, found.unserved) == ("with none.json, without the fixed nodes", 0, 1)


def test_missing_record_file_is_reported(tmp_path: Path) -> None:
    done = CliRunner().invoke(report, ["--record", str(tmp_path / "none"), "--without", "nodepool/default"])
    assert done.exit_code == 1
    assert (
        "none: no such file or directory; the daemon writes this file on its own host, soon after it starts"
        in done.output
    )


@pytest.fixture
def ramp(tmp_path: Path) -> str:
    """A Deployment that grows by a replica every half hour, for ten hours."""
    demand, pods = DemandRecorder(tmp_path / "demand.jsonl"), []
    for number in range(20):
        now = NOW + number * HOUR / 2
        pods.append(seen_pod(node="worker", cpu="1500m", meta=meta(f"web-{number}", created_at=now), started_at=now))
        demand.update(snapshot(now=now, pods=tuple(pods), nodes=()))
    return str(tmp_path / "demand.jsonl")


def test_busy_record_is_replayed_only_for_last_whole_days_unless_since_is_given(tmp_path: Path) -> None:
    demand, worker = DemandRecorder(tmp_path / "demand.jsonl"), node(machine(), taints=(), provider_id=None)
    for number in range(4 * 144 + 1):  # every ten minutes, a pod runs for five
        now = NOW + number * HOUR / 6
        running = seen_pod(node=worker.name, meta=meta(f"job-{number}", created_at=now))
        demand.update(snapshot(now=now, pods=(running,), nodes=(worker,)))
        demand.update(snapshot(now=now + HOUR / 12, pods=(), nodes=(worker,)))
    pools = written(tmp_path, "now.json", pool())
    given = ["--record", str(tmp_path / "demand.jsonl"), "-f", pools, "--with", pools]

    quick, whole = (CliRunner().invoke(report, [*given, *more]) for more in ((), ("--since", NOW.isoformat())))

    assert quick.stdout.startswith("Replay of 2.0 days of pods, from ")
    assert f"the record begins on {NOW:%Y-%m-%d}, so an earlier --since" in quick.stderr
    assert whole.stdout.startswith("Replay of 4.0 days of pods, from ")
    assert "--since" not in whole.stderr


@pytest.mark.slow
def test_replay_uses_measured_boot_times_even_after_those_nodes_are_deleted(ramp: str, tmp_path: Path) -> None:
    def ready(name: str, seconds: int, **annotations: str):
        about = meta(name, created_at=NOW, annotations=annotations)
        initialized = Condition("Initialized", "True", last_transition=NOW + timedelta(seconds=seconds))
        return claim(name, meta=about, conditions=(initialized,))

    test_nodes = [ready(f"test-{number}", 500, **{names.TEST_NODE: "true"}) for number in range(4)]
    adopted = [ready(f"adopted-{number}", 1, **{names.ADOPTED_INSTANCE: "true"}) for number in range(4)]
    earlier = tmp_path / "earlier.jsonl"
    demand = DemandRecorder(earlier)
    demand.update(snapshot(claims=(claim("a"),)))
    demand.update(snapshot(claims=(ready("a", 37), ready("b", 35), ready("c", 900), *test_nodes, *adopted)))
    Path(ramp).write_text(earlier.read_text() + Path(ramp).read_text())
    pools = written(tmp_path, "now.json", pool())
    given = ["--record", ramp, "-f", pools]

    said = CliRunner().invoke(report, given).stdout

    assert "With the measured 37s to start a new node, 18 of 18 new pods waited for a node, 37s on average" in said
    assert {"bootSeconds": 37, "bootIsMeasured": True}.items() <= asked(*given)["headroom"].items()
    assert asked(*given, "--with", pools)["with"]["waits"]["longestSeconds"] == 37


@pytest.mark.slow
def test_the_proposed_annotation_can_be_copied_and_ends_the_waits(ramp: str, tmp_path: Path) -> None:
    plain = pool(disruption={"consolidationPolicy": "WhenEmpty", "consolidateAfter": "10m"})
    given = ["--record", ramp, "-f", written(tmp_path, "now.json", plain)]
    said = CliRunner().invoke(report, given).stdout
    assert "With an estimated 1m to start a new node, 18 of 18 new pods waited for a node, 1m on average" in said
    [copied] = [yaml.safe_load(part) for part in said.split("\n\n") if part.startswith("metadata:")]
    edit = written(tmp_path, "edit.json", plain | {"metadata": plain["metadata"] | copied["metadata"]})

    compared = asked(*given, "--with", edit, "--publish")

    assert [compared[side]["waits"]["waited"] for side in ("without", "with")] == [19, 1]
    [trial] = asked(*given)["headroom"]["trials"]
    assert trial["extraPerMonth"] == pytest.approx(
        (compared["with"]["cost"] - compared["without"]["cost"]) / 9.5 * 730, 0.01
    )
    hours = with_cost_added({}, NOW - 48 * HOUR, NOW, (PoolCost("workers", "spot", 4, 1, 0),))
    page = draw(drawn()[2], hours, ReplaySummaryReader(Path(ramp)).last()).words
    assert "1 of 19 new pods waited for a node, for 1m (without the edits, 19 waited)" in page


@pytest.mark.usefixtures("ramp")
def test_the_recorded_waits_are_shown_even_if_the_cluster_cannot_be_read(tmp_path: Path) -> None:
    settings = tmp_path / "agent.yaml"
    settings.write_text(f"clusterName: team\nregion: eu-west-1\nobserveRecord: {tmp_path / 'observed.jsonl'}\n")
    (tmp_path / "history.jsonl").write_bytes(msgspec.json.encode(HistoryLine(NOW, waits=PodWaitStats(9, 2, 200, 110))))
    done = CliRunner().invoke(report, ["--settings", str(settings)], env={"KUBECONFIG": str(tmp_path / "none")})
    assert done.exit_code == 0, done.output
    assert "2 of 9 new pods waited for a node, 1m40s on average and 1m50s at most." in done.stdout
    assert "no headroom is proposed, because the NodePools cannot be read" in done.stderr
