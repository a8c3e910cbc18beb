"""What last month would have cost: the time that a replay takes, and what its record takes of memory and disk."""

import gc
import math
import random
import tempfile
import time
import tracemalloc
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from itertools import groupby
from pathlib import Path

import msgspec

from agent.core.forecast.history_replay.headroom_proposals import propose_headroom, replay_with_warm_up
from agent.core.forecast.history_replay.replay import replay
from agent.core.forecast.history_replay.replay_records import PodLifetime, ReplayResult
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import DisruptionBudget, Meta, Pod
from agent.model.names import NodeName
from agent.report.records.demand_record import DemandRecorder
from benchmarks.days import web_day
from benchmarks.report import Row
from benchmarks.workloads import MIB, NOW, pending_pod, world

DAYS, PER_DAY = 30, 1_000
REPLAYED_DAYS = 2
"""A replay's time grows with its days, so a few stand for the month, with their share of its bound."""
SECONDS, MEMORY_MIB, DISK_MIB = 60, 4, 16
SHAPES = ((250, 512), (500, 1024), (500, 2048), (1000, 1024), (1000, 4096), (2000, 4096), (4000, 8192))
POLICIES = ("WhenEmpty", "WhenEmptyOrUnderutilized")


def measure() -> Iterator[Row]:
    """Time of this thread alone: what else the machine does counts for nothing."""
    stays, most = month(REPLAYED_DAYS, PER_DAY), SECONDS * REPLAYED_DAYS / DAYS
    for policy in POLICIES:
        began = time.thread_time()
        played(stays, policy, REPLAYED_DAYS)
        took = time.thread_time() - began
        yield Row(f"replay, {REPLAYED_DAYS} days of {PER_DAY:,} pods, {policy}: CPU time", (took,), "s", most, 1)
    yield proposal()
    memory, disk = record(month(DAYS, PER_DAY))
    yield Row(f"record of {DAYS} days of {PER_DAY:,} pods: in the daemon's memory", (memory,), "MiB", MEMORY_MIB)
    yield Row(f"record of {DAYS} days of {PER_DAY:,} pods: on disk", (disk,), "MiB", DISK_MIB)


def proposal() -> Row:
    """Time a proposal of headroom for a week of web services, in a pool that may launch each current type."""
    stays, pools = web_week(), cluster(POLICIES[1], consolidate_after_seconds=600)
    began = time.thread_time()
    [found] = propose_headroom(pools, stays, replay_with_warm_up(pools, stays, NOW, NOW + timedelta(days=7)))
    what = f"headroom recommendation, a week of {len(stays):,} pods, {len(found.trials)} sizes: CPU time"
    return Row(what, (time.thread_time() - began,), "s", SECONDS, 1)


def web_week() -> list[PodLifetime]:
    """Return the pods of seven web days of benchmarks/days.py. A Deployment that shrinks loses its newest pods."""
    chance, ended = random.Random(1), list[PodLifetime]()
    shapes, running = dict[str, Pod](), dict[str, list[PodLifetime]]()
    for day in range(7):
        for change in web_day(chance):
            name, now = change.deployment, NOW + timedelta(days=day, seconds=change.second)
            shape = shapes.setdefault(name, _shape(len(shapes), change.cpu_milli, change.memory_mib, "ReplicaSet"))
            pods = running.get(name, [])
            ended += [msgspec.structs.replace(stay, ended_at=now) for stay in pods[change.replicas :]]
            running[name] = pods[: change.replicas] + [PodLifetime(shape, now, now)] * (change.replicas - len(pods))
    return [*ended, *(stay for pods in running.values() for stay in pods)]


def record(stays: Sequence[PodLifetime]) -> tuple[float, float]:
    """What a month of looks leaves behind, in MiB: each pod has a name and labels of its own, as those of Jobs have."""
    events = sorted((time, n) for n, stay in enumerate(stays) for time in (stay.created_at, stay.ended_at or NOW))
    events = [event for event in events if NOW < event[0] < NOW + timedelta(days=DAYS)]
    nothing, there = cluster(POLICIES[0]), dict[int, Pod]()
    with tempfile.TemporaryDirectory(prefix="joinery-bench-") as folder:
        tracemalloc.start()
        demand = DemandRecorder(Path(folder) / "demand.jsonl")
        for now, together in groupby(events, key=lambda event: event[0].replace(minute=event[0].minute // 10 * 10)):
            for _, number in together:
                if there.pop(number, None) is None:
                    there[number] = _named(stays[number], number)
            demand.update(msgspec.structs.replace(nothing, now=now, pods=tuple(there.values())))
        gc.collect()
        kept = tracemalloc.get_traced_memory()[0]
        tracemalloc.stop()
        return kept / MIB, sum(file.stat().st_size for file in Path(folder).iterdir()) / MIB


def _named(stay: PodLifetime, number: int) -> Pod:
    name = f"job-{number}"
    about = Meta(name, "jobs", name, labels={"batch.kubernetes.io/controller-uid": name}, created_at=stay.created_at)
    return msgspec.structs.replace(stay.pod, meta=about, node_name=NodeName("node"), started_at=stay.scheduled_at)


def month(days: int, per_day: int, seed: int = 1) -> Sequence[PodLifetime]:
    """Jobs of minutes, mostly by day, and a tenth of services, which are rolled out anew every few days."""
    chance, stays = random.Random(seed), []
    jobs = [_shape(n, cpu, memory, "Job") for n, (cpu, memory) in enumerate(SHAPES)]
    services = [_shape(n, cpu, memory, "ReplicaSet") for n, (cpu, memory) in enumerate(SHAPES[:5])]
    for _ in range(days * per_day):
        came = _moment(chance, days)
        ran = came + timedelta(minutes=2)
        if chance.random() < 0.1:
            stays.append(
                PodLifetime(chance.choice(services), came, ran, ran + timedelta(hours=chance.expovariate(1 / 12)))
            )
        else:
            stays.append(
                PodLifetime(chance.choice(jobs), came, ran, ran + timedelta(minutes=chance.expovariate(1 / 20)))
            )
    return sorted(stays, key=lambda stay: stay.created_at)


def played(stays: Sequence[PodLifetime], policy: str, days: int) -> ReplayResult:
    """With one pool that may launch each current type."""
    return replay(cluster(policy), stays, NOW, NOW + timedelta(days=days))


def cluster(policy: str, consolidate_after_seconds: int = 30) -> Snapshot:
    """Without fixed nodes, which would take most of the pods."""
    found = world(())
    [pool] = found.pools
    own = msgspec.structs.replace(
        pool,
        consolidation_policy=policy,
        consolidate_after_seconds=consolidate_after_seconds,
        budgets=(DisruptionBudget("10%"),),
    )
    return msgspec.structs.replace(found, pools=(own,))


def _shape(number: int, cpu_milli: int, memory_mib: int, owner: str) -> Pod:
    return msgspec.structs.replace(pending_pod(number, cpu_milli, memory_mib), owner_kind=owner, unschedulable=False)


def _moment(chance: random.Random, days: int) -> datetime:
    """Four times as likely at noon as at midnight."""
    while True:
        hours = chance.random() * 24 * days
        if chance.random() < 0.625 - 0.375 * math.cos(hours / 12 * math.pi):
            return NOW + timedelta(hours=hours)
