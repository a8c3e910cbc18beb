"""What days cost, beside what `joinery report --with` says of them: `python -m benchmarks.replay_bill [HOURS]`.

The real decisions, loop and record in virtual time, against models of EC2 and of the API server. Then the record is
played again with the same pool. Three loads, a process each.
"""

import random
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

import msgspec

from agent.core.forecast.replay import Replay, replay
from agent.model.plan import Snapshot
from agent.report.demand import Demand, Recorded, read_demand
from benchmarks.report import Row, machine, table
from tests.virtual.cloud import nano_usd
from tests.virtual.kubernetes import PODS, path_of
from tests.virtual.land import Joining
from tests.virtual.world import World

HOURS, OFF_PERCENT = 24.0, 2.0
LOOK_SECONDS = 10.0
BOOT_SECONDS = 103.0
"""Then pods run two minutes after they came."""
SHAPES = (("250m", "512Mi"), ("500m", "1Gi"), ("500m", "2Gi"), ("1", "1Gi"), ("1500m", "4Gi"), ("2", "4Gi"))


@dataclass(frozen=True)
class Load:
    """What people run on a day."""

    name: str
    seed: int
    jobs: float = 0
    """Per hour."""
    rescaled: float = 0
    """How often an hour one of the services gets another number of replicas."""
    budget: str = "100%"


LOADS = (
    Load("jobs", 1, jobs=40),
    Load("services", 2, rescaled=20),
    Load("jobs and services, budget 10%", 3, jobs=30, rescaled=6, budget="10%"),
)


class Day(msgspec.Struct, frozen=True):
    """A day that is over."""

    nano_usd: float
    """What its nodes cost."""
    record: Recorded
    last: Snapshot

    def again(self) -> Replay:
        """The same pods with the same pool."""
        world = msgspec.structs.replace(self.last, nodes=self.record.fixed, daemonsets=self.record.daemonsets)
        return replay(world, self.record.stays, self.record.began, self.record.ended)


def lived(load: Load, hours: float) -> Day:
    """Let the daemon run, and people come with their pods."""
    chance = random.Random(load.seed)
    with (
        World(seed=load.seed, idle_seconds=10, launchesPerMinute=100) as world,
        tempfile.TemporaryDirectory() as folder,
    ):
        world.land.spreads, world.land.joining = True, lambda _: Joining(boot_seconds=BOOT_SECONDS)
        disruption = {"consolidationPolicy": "WhenEmptyOrUnderutilized", "consolidateAfter": "30s"}
        world.pool(disruption=disruption | {"budgets": [{"nodes": load.budget}]}, limits={"cpu": 1000})
        world.start("one")
        world.run(60)
        demand, spent, work = Demand(Path(folder) / "demand.jsonl"), 0.0, dict[str, float]()
        for _ in range(round(hours * 3600 / LOOK_SECONDS)):
            if chance.random() < load.jobs * LOOK_SECONDS / 3600:
                cpu, memory = chance.choice(SHAPES)
                name = f"job-{len(work)}"
                work[name] = chance.expovariate(1 / 1200)
                world.land.deploy(name, 1, cpu=cpu, memory=memory, owner="Job")
            if chance.random() < load.rescaled * LOOK_SECONDS / 3600:
                number = chance.randrange(5)
                cpu, memory = SHAPES[number]
                world.land.deploy(f"service-{number}", chance.randint(0, 10), cpu=cpu, memory=memory)
            _finish(world, work)
            world.run(LOOK_SECONDS)
            last = world.processes[-1].journal.last()
            assert last is not None
            demand.update(last[0])
            price = sum(nano_usd(kind, how) for kind, _, how in world.fleet().elements())
            spent += price * LOOK_SECONDS / 3600
        found = read_demand(Path(folder) / "demand.jsonl")
        assert found is not None
        return Day(spent, found, last[0])


def _finish(world: World, work: dict[str, float]) -> None:
    """End jobs whose pod has run for as many seconds as their work takes."""
    now: datetime = world.cluster.now()
    for pod in world.cluster.items(PODS):
        name, since = pod["metadata"]["labels"]["app"], pod["status"].get("startTime")
        if name not in world.land.deployments or name not in work or since is None:
            continue
        if now - datetime.fromisoformat(since) >= timedelta(seconds=work[name]):
            del world.land.deployments[name]
            world.cluster.answer("DELETE", path_of(PODS, pod), b"{}")


def measured(load: Load, hours: float) -> Row:
    """How far the replay is off."""
    day = lived(load, hours)
    off = 100 * (day.again().nano_usd / day.nano_usd - 1)
    what = f"{hours:.0f} hours of {load.name} for ${day.nano_usd / 1e9:.2f}, played again: off by ({off:+.2f} %)"
    return Row(what, (abs(off),), "%", OFF_PERCENT)


def main(hours: Sequence[str]) -> int:
    """1 when a replay is further off."""
    length = float(hours[0]) if hours else HOURS
    with ProcessPoolExecutor() as pool:
        rows = list(pool.map(measured, LOADS, [length] * len(LOADS)))
    print(f"\n{machine()}\n\n{table(rows)}")
    return 0 if all(row.within for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
