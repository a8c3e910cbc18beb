"""`joinery report` and `joinery report --with` without --since, beside the previous release in the same run.

The pool is that of examples/general.yaml with higher limits, and the edit allows spot instances.
"""

import json
import os
import random
import tempfile
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from pathlib import Path

import msgspec

from agent.core.forecast.history_replay.replay_records import PodLifetime
from agent.model.kubernetes import Meta
from agent.report.records.demand_record import DemandLine
from benchmarks.previous_release import ROOT, Run, previous_tree, run
from benchmarks.replaying import month, web_week
from benchmarks.report import RATIO, Row
from benchmarks.workloads import NOW, pending_pod

DAYS = 2
SECONDS = 40
"""Not much over half a minute."""


def measure() -> Iterator[Row]:
    """Yield the processor time of both releases and their ratio, and how many hours each has replayed."""
    records = {
        "web services": web_week(),
        "1,000 pods a day": month(DAYS, 1_000),
        "1,500 pods and 50 more a day": [*_steady(1_500), *month(DAYS, 50)],
    }
    with previous_tree() as previous, tempfile.TemporaryDirectory(prefix="joinery-bench-") as name:
        record, pool, spot = (Path(name, file) for file in ("demand.jsonl", "pool.yaml", "spot.yaml"))
        pool.write_text((ROOT / "examples/general.yaml").read_text().replace("{cpu: 20, memory: 80Gi}", "{cpu: 4000}"))
        spot.write_text(pool.read_text().replace("[on-demand]", "[on-demand, spot]"))
        for what, stays in records.items():
            _write(record, stays)
            for command, more in (("report", ()), ("report --with", ("--with", str(spot)))):
                arguments = ["report", "--record", str(record), "-f", str(pool), "-o", "json", *more]
                then, now = (run(tree, arguments, os.environ) for tree in (previous, ROOT))
                title = f"joinery {command}, {DAYS} days of {what}"
                yield Row(f"{title}: CPU time", (now.seconds,), "s", SECONDS, 1)
                yield Row(f"{title}: CPU time of the previous release", (then.seconds,), "s", digits=1)
                yield Row(f"{title}: relative to the previous release", (now.seconds / then.seconds,), RATIO)
                yield Row(f"{title}: replayed", (_hours(now),), "hours", digits=1)
                yield Row(f"{title}: replayed by the previous release", (_hours(then),), "hours", digits=1)


def _hours(done: Run) -> float:
    """Return the length of the period that the command has replayed; 0 if it has refused to."""
    document = json.loads("".join(line for _, line in done.lines))
    if (period := document.get("headroom", document)) is None:
        return 0
    return (datetime.fromisoformat(period["to"]) - datetime.fromisoformat(period["from"])) / timedelta(hours=1)


def _steady(pods: int) -> Iterator[PodLifetime]:
    """Yield pods of Deployments that run all the time."""
    dice = random.Random(1)
    for number in range(pods):
        pod = pending_pod(number, dice.choice([50, 100, 250, 500]), 128 << dice.randrange(5))
        yield PodLifetime(msgspec.structs.replace(pod, owner_kind="ReplicaSet", unschedulable=False), NOW, NOW)


def _write(record: Path, stays: Sequence[PodLifetime]) -> None:
    """Write the first days of these pods as the daemon records them."""
    ended = NOW + timedelta(days=DAYS)
    shapes = tuple(msgspec.structs.replace(stay.pod, meta=Meta("", "default")) for stay in stays)
    lines = [DemandLine(NOW, whole=True, shapes=shapes, fixed=(), daemonsets=()), DemandLine(ended, fixed=())]
    for number, stay in enumerate(stays):
        lines.append(
            DemandLine(
                stay.created_at,
                came=((number, number, stay.created_at),),
                ran=((number, stay.scheduled_at or stay.created_at),),
            )
        )
        lines += [DemandLine(stay.ended_at, went=(number,))] if stay.ended_at is not None else []
    in_order = sorted((line for line in lines if line.at <= ended), key=lambda line: line.at)
    record.write_bytes(b"".join(msgspec.json.encode(line) + b"\n" for line in in_order))
