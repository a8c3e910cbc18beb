"""The bill and the waits of a day: `python -m benchmarks.days [FOLDER]`.

Plays each CSV file of the folder through the real daemon in virtual time, or else three days that it makes itself. A
row with the columns `second,seconds,cpu_milli,memory_mib` is a pod that ends: a CI runner if the file's name begins
with `ci`, otherwise a Job with six retries. A row with `second,deployment,replicas,cpu_milli,memory_mib` scales a
Deployment.
"""

import csv
import math
import random
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import combinations, pairwise
from pathlib import Path

import yaml

from agent.aws.bundled_instance_types import load_bundled_catalog
from benchmarks.report import Row, machine, table
from benchmarks.watching import Stopwatch
from tests.virtual.checks import history as h
from tests.virtual.models import cloud
from tests.virtual.models.api_server import CLASSES, GONE, PODS, POOLS, Json
from tests.virtual.models.components import Joining
from tests.virtual.models.jobs import Work
from tests.virtual.models.websites import Website
from tests.virtual.models.workloads import Deployment
from tests.virtual.models.world import CLASS, POOL, World

HOUR, DAY = 3600, 86_400
GENERAL = Path(__file__).parents[1] / "examples" / "general.yaml"


@dataclass(frozen=True)
class Change:
    """A row of a day: a pod that runs for ``seconds``, or the new size of a Deployment."""

    second: int
    cpu_milli: int
    memory_mib: int
    seconds: int = 0
    deployment: str = ""
    replicas: int = 0


def read_day(path: Path) -> list[Change]:
    """Return the rows of a file."""
    changes = []
    for row in csv.DictReader(path.read_text().splitlines()):
        name = row.pop("deployment", "")
        changes.append(Change(**{column: int(value) for column, value in row.items()}, deployment=name))
    return changes


def ci_day(draw: random.Random) -> Iterator[Change]:
    """Yield twenty pushes during working hours, each of which starts fifteen runners."""
    for _ in range(20):
        pushed = draw.randrange(7 * HOUR, 19 * HOUR)
        for _ in range(15):
            yield Change(pushed + draw.randrange(10), 2000, 4096, seconds=round(draw.lognormvariate(6.7, 0.7)))


def batch_day(draw: random.Random) -> Iterator[Change]:
    """Yield two hundred Jobs of many sizes. Most take minutes, and a few take hours."""
    for _ in range(200):
        cpu_milli = draw.choice((500, 1000, 1500, 2000, 4000))
        second = draw.randrange(DAY - HOUR)
        seconds = min(round(draw.lognormvariate(7, 1.4)) + 30, DAY - second)
        yield Change(second, cpu_milli, cpu_milli * draw.choice((2, 3, 4)), seconds=seconds)


def web_day(draw: random.Random) -> Iterator[Change]:
    """Yield six single replicas, and three services that an autoscaler resizes around a peak at noon."""
    for number in range(6):
        yield Change(0, 250, 512, deployment=f"single{number}", replicas=1)
    for name, peak, cpu_milli in (("front", 30, 500), ("api", 12, 250), ("worker", 6, 1000)):
        for second in range(0, DAY, 900):
            load = (1 - math.cos(2 * math.pi * second / DAY)) / 2 * draw.uniform(0.7, 1)
            yield Change(second, cpu_milli, 1024, deployment=name, replicas=max(2, round(peak * load)))


def _offer_real_types() -> None:
    """Let the modelled EC2 offer the cheapest type of each size that examples/general.yaml allows."""
    catalog = load_bundled_catalog()
    cheapest = dict[tuple[int, int], tuple[int, str]]()
    for kind in catalog.types:
        price = catalog.prices_nano_usd.get(kind.name)
        is_allowed = kind.name[0] in "cmr" and kind.name[1] in "3456789" and "amd64" in kind.architectures
        if price and is_allowed and kind.vcpus <= 64 and "metal" not in kind.name:
            size = kind.vcpus, kind.memory_mib
            cheapest[size] = min(cheapest.get(size, (price, kind.name)), (price, kind.name))
    for (vcpus, mib), (price, name) in cheapest.items():
        is_beaten = any(c >= vcpus and m >= mib and other < price for (c, m), (other, _) in cheapest.items())
        if not is_beaten:
            cloud.TYPES[name] = (vcpus, mib, round(price / 1e6))


def _least_price(shapes: list[tuple[float, float, float]], cpu_milli: float, mib: float) -> float:
    """Return the hourly price of these requests if fractions of machines were sold. A shape is (price, CPU, MiB)."""
    prices = [price * max(cpu_milli / cpu, mib / memory) for price, cpu, memory in shapes]
    for (price_a, cpu_a, mib_a), (price_b, cpu_b, mib_b) in combinations(shapes, 2):
        if determinant := cpu_a * mib_b - cpu_b * mib_a:
            of_a = (cpu_milli * mib_b - cpu_b * mib) / determinant
            of_b = (cpu_a * mib - cpu_milli * mib_a) / determinant
            if of_a >= 0 and of_b >= 0:
                prices.append(of_a * price_a + of_b * price_b)
    return min(prices)


def _lower_bound(world: World, changes: list[Change]) -> float:
    """Return the day's dollars if no pod ever waited, and machines came in fractions and went at once."""
    shapes = [
        (cloud.TYPES[name][2] / 1000, kind.allocatable.cpu_milli, kind.allocatable.memory_bytes / 2**20)
        for name, kind in world.types().items()
        if not name.startswith("t")
    ]
    steps = [(DAY, 0, changes[0])]
    sizes = Counter[str]()
    for change in sorted(changes, key=lambda change: change.second):
        if change.deployment:
            steps.append((change.second, change.replicas - sizes[change.deployment], change))
            sizes[change.deployment] = change.replicas
        else:
            steps += [(change.second, 1, change), (change.second + change.seconds, -1, change)]
    dollars = cpu_milli = mib = 0.0
    for (second, pods, change), (until, _, _) in pairwise(sorted(steps, key=lambda step: step[0])):
        cpu_milli += pods * change.cpu_milli
        mib += pods * change.memory_mib
        dollars += _least_price(shapes, cpu_milli, mib) * (until - second) / HOUR
    return dollars


def _set_up(world: World) -> None:
    """Give the world the pool of examples/general.yaml without its limits, one node port, and a boot of a minute."""
    spec = next(yaml.safe_load_all(GENERAL.read_text()))["spec"]
    spec["limits"] = {"cpu": 1000}
    spec["template"]["spec"]["nodeClassRef"]["name"] = CLASS
    world.cluster.put(f"/{POOLS}/{POOL}", {"metadata": {}, "spec": spec})
    daemon_sets = {"systemReserved": {"cpu": "250m", "memory": "256Mi"}}
    world.cluster.change(f"/{CLASSES}/{CLASS}", {"spec": {"kubelet": daemon_sets}})
    Website(world, "door", replicas=0, service={"type": "NodePort"})
    world.components.spreads = True
    world.components.joining = lambda _: Joining(boot_seconds=50.0)
    world.listing_seconds = 120.0
    world.cycle_seconds = 0.25
    world.watch_seconds = 4 * HOUR
    world.supervise("one")
    world.run(30)


def play(name: str, changes: list[Change], prepare: Callable[[World], None] = lambda _: None) -> list[Row]:
    """Play a day until its last pod has ended, and return its rows of the table, of which the bill is the first."""
    _offer_real_types()
    with World(seed=1, idle_seconds=600.0, leaseDurationSeconds=300) as world:
        _set_up(world)
        prepare(world)
        stopwatch = Stopwatch(world)
        work = Work(world.fibers, world.cluster)
        sites = dict[str, Website]()
        created = dict[str, float]()
        started = dict[str, float]()

        def note(collection: str, event: str, pod: Json) -> None:
            if collection == PODS and event != GONE:
                created.setdefault(pod["metadata"]["name"], world.fibers.now)
                if pod["status"]["phase"] == "Running":
                    started.setdefault(pod["metadata"]["name"], world.fibers.now)

        def apply(change: Change) -> None:
            cpu = f"{change.cpu_milli}m"
            memory = f"{change.memory_mib}Mi"
            if change.deployment in sites:
                sites[change.deployment].scale(change.replicas)
            elif change.deployment:
                template = Deployment(change.deployment, cpu=cpu, memory=memory)
                sites[change.deployment] = Website(world, change.deployment, change.replicas, template=template)
            elif name.startswith("ci"):
                work.submit("EphemeralRunner", change.seconds, cpu, memory)
            else:
                work.submit("Job", change.seconds, cpu, memory, retries=6)

        world.cluster.watchers.append(note)
        for change in changes:
            world.fibers.after(change.second, partial(apply, change))
        world.run(DAY)
        while not sites and world.claims() and world.fibers.now < 2 * DAY:
            world.run(600)
        history = world.record.history
        ended = {one.instance: one.at for one in history if isinstance(one, h.Ended)}
        bill = 0.0
        for one in history:
            if isinstance(one, h.Launched) and one.ours:
                bill += one.nano_usd / 1e9 * max(60, ended.get(one.instance, world.fibers.now) - one.at) / HOUR
        evicted = [(one.pod.partition("/")[2], one.at) for one in history if isinstance(one, h.Evicted)]
        lost = 0 if sites else sum(at - started.get(pod, at) for pod, at in evicted)
        waits = sorted(at - created[pod] for pod, at in started.items())
        return [
            Row(f"{name}: cost", (bill,), "$"),
            Row(f"{name}: lower bound of the cost", (_lower_bound(world, changes),), "$"),
            *stopwatch.rows(name),
            Row(f"{name}: 95 % of the pods run within", (waits[len(waits) * 95 // 100],), "s", digits=0),
            Row(f"{name}: evictions", (len(evicted),), "pods", digits=0),
            Row(f"{name}: work lost", (lost / HOUR,), "h", digits=1),
        ]


def measure(folder: Path | None = None) -> list[Row]:
    """Play the days of a folder, or three that are made up."""
    if folder is None:
        made = {"ci": ci_day, "web": web_day, "batch": batch_day}
        days = {name: list(make(random.Random(1))) for name, make in made.items()}
    else:
        days = {path.stem: read_day(path) for path in sorted(folder.glob("*.csv"))}
    with ProcessPoolExecutor() as processes:
        return [row for rows in processes.map(play, days, days.values()) for row in rows]


if __name__ == "__main__":
    results = measure(Path(sys.argv[1]) if sys.argv[1:] else None)
    print(f"{machine()}\n\n{table(results)}" if results else f"there is no CSV file in {sys.argv[1]}")
    sys.exit(0 if results else 1)
