"""The bills and waits of small clusters over weeks, compared with fixed workers: `python -m benchmarks.weeks`.

Runs the scenarios of tests/virtual/ordinary through the real daemon in virtual time. It also replays their
record as `joinery report --with` does, and gives the error of that.
"""

import argparse
import math
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from agent.core.forecast.history_replay.replay import replay
from agent.model.inputs.snapshot import Snapshot
from agent.model.resources import Resources
from benchmarks.report import Row, machine, table
from benchmarks.watching import BakingBill, Recorder, Stopwatch
from tests.virtual.models import cloud
from tests.virtual.models.components import requests_of
from tests.virtual.ordinary.charts import charts
from tests.virtual.ordinary.site import Site
from tests.virtual.ordinary.weeks import DAEMONS, DAY, STORIES, daily_bills, weeks

MOST_DOLLARS = {"shop": (90, 99), "ci": (55, 55)}
"""The bounds of the first week's bill and of a later week's, with a new installation's settings."""
MOST_GROWTH_PERCENT = 10
MOST_HOURS_ON_ONE_NODE = 10
"""The bound of the hours in which a Service's replicas share one node, in the stories whose bills have bounds."""
MOST_REPLAY_ERROR_PERCENT = 5
CHARTS = {
    "charts": {},
    "charts-beside-a-worker": {"is_mixed": True},
    "charts-without-metrics": {"has_metrics": False},
    "charts-by-requests": {"by_requests": True},
}
"""The stories in which pods use memory. Each is played for one week, with three seeds."""
MOST_EVICTIONS = 3
"""The bound of one workload's memory evictions in a week."""


class Recording(Recorder):
    """Writes the demand record, and remembers the pods of the busiest moment."""

    def __init__(self, cluster: Site, path: Path) -> None:
        self.peak = list[Resources]()
        self._cluster = cluster
        super().__init__(cluster.world, path)

    def note(self, snapshot: Snapshot) -> None:
        """Record a new snapshot. Pods that a rollout or a move adds for a moment do not count for the peak."""
        super().note(snapshot)
        pods = [pod.requests for pod in snapshot.pods if pod.restart_policy != "Always"]
        for app in self._cluster.apps.values():
            if app is not DAEMONS:
                replicas = self._cluster.websites.get(app.name, app).replicas
                pods += replicas * [Resources(cpu_milli=app.cpu_milli, memory_bytes=app.memory_mib << 20)]
        self.peak = max(self.peak, pods, key=lambda requests: sum(one.cpu_milli for one in requests))

    def replayed_dollars(self) -> float:
        """Return what a replay with the same pool says that the whole time has cost."""
        world, record = self.read()
        return (
            replay(world, record.lifetimes, record.began, record.ended, start_times=record.start_times).nano_usd / 1e9
        )


def _machines_for(pods: Sequence[Resources], size: Resources) -> float:
    """Return how many machines of this size hold the pods by first fit: at least two, and infinity if none does."""
    rooms = [size, size]
    for pod in sorted(pods, key=lambda pod: -pod.cpu_milli):
        if not pod.fits_in(size):
            return math.inf
        if not any(map(pod.fits_in, rooms)):
            rooms.append(size)
        first = next(number for number, room in enumerate(rooms) if pod.fits_in(room))
        rooms[first] -= pod
    return len(rooms)


def _fixed_week(cluster: Site, peak: Sequence[Resources]) -> float:
    """Return the weekly dollars of the cheapest equal m5 machines that hold the peak."""
    daemons = requests_of(DAEMONS.template().pod())
    prices = []
    for name, kind in cluster.world.types().items():
        if name.startswith("m5."):
            prices.append(_machines_for(peak, kind.allocatable - daemons) * cloud.nano_usd(name, "on-demand"))
    return min(prices) / 1e9 * 7 * 24


def _print_messages(story: str, cluster: Site) -> None:
    """Print what the webhook has got, since a count does not show whether a message was true."""
    for line in cluster.chat.lines:
        print(f"{story}: {line}", file=sys.stderr, flush=True)


def play(story: str, count: int, seed: int, *, hand_over: bool, bakes: bool) -> list[Row]:
    """Play so many weeks of a story, and return its rows of the table."""
    with (
        weeks(story, 7 * count, seed, hand_over=hand_over, bakes=bakes) as cluster,
        tempfile.TemporaryDirectory() as folder,
    ):
        recording = Recording(cluster, Path(folder) / "demand.jsonl")
        stopwatch, baking = Stopwatch(cluster.world), BakingBill(cluster.world)
        cluster.run(7 * count * DAY - cluster.now)
        _print_messages(story, cluster)
        days = daily_bills(cluster)
        bills = tuple(sum(days[first : first + 7]) for first in range(0, len(days), 7))
        most_first, most_later = MOST_DOLLARS[story] if hand_over and story in MOST_DOLLARS else (None, None)
        most_growth = MOST_GROWTH_PERCENT if most_first else None
        most_hours = MOST_HOURS_ON_ONE_NODE if most_first else None
        began = time.process_time()
        error = recording.replayed_dollars() / sum(bills) - 1
        replay_seconds = time.process_time() - began
        evictions = [one for one in cluster.evictions(0) if DAEMONS.name not in one.pod]
        outdated = sum(claim.is_true("Drifted") for claim in cluster.world.processes[-1].cycle_logger.last()[0].claims)
        # An update restarts each single database once.
        is_updated = story.startswith(("shop-with-data", "shop-with-longhorn"))
        restarts = Counter(name for name, app in cluster.apps.items() if app.kind == "StatefulSet" and is_updated)
        harm = (cluster.outages(0) - restarts).total() + cluster.work.ends["lost"] + len(cluster.failures())
        return [
            Row(f"{story}: cost of week 1", bills[:1], "$", most_first),
            *(Row(f"{story}: cost of week {n}", (bill,), "$", most_later) for n, bill in enumerate(bills[1:], 2)),
            Row(f"{story}: cost on fixed workers", (_fixed_week(cluster, recording.peak),), "$"),
            Row(f"{story}: cost growth, first to last week", (100 * (bills[-1] / bills[0] - 1),), "%", most_growth),
            *stopwatch.rows(story),
            *baking.rows(story, count),
            Row(f"{story}: outages, lost Jobs and errors", (harm,), "in total", 0, digits=0),
            Row(f"{story}: evictions", (len(evictions) / count,), "a week", digits=0),
            Row(f"{story}: a Service's replicas on one node", (cluster.hours_on_one_node(),), "hours", most_hours, 1),
            Row(f"{story}: outdated nodes", (outdated,), "at the end", digits=0),
            Row(f"{story}: leftover disks", (len(cluster.world.cloud.left_disks),), "at the end", 0, digits=0),
            Row(f"{story}: notifications", (len(cluster.chat.lines),), "in total", digits=0),
            Row(f"{story}: error of the replay", (100 * error,), "%", digits=1),
            Row(
                f"{story}: absolute error of the replay", (100 * abs(error),), "%", MOST_REPLAY_ERROR_PERCENT, digits=1
            ),
            Row(f"{story}: CPU time of the replay", (replay_seconds,), "s", digits=1),
        ]


def play_charts(story: str, seed: int) -> list[Row]:
    """Play a week of the cluster of charts, and return its rows of the table."""
    with charts(7, seed, **CHARTS[story]) as played:
        cluster, name = played.cluster, f"{story}, seed {seed}"
        cluster.run(7 * DAY - cluster.now)
        _print_messages(name, cluster)
        most = None if story == "charts-by-requests" else MOST_EVICTIONS
        evictions = Counter(one.app for one in played.kubelets.evictions)
        # The story with one fixed worker and a later chart may need two evictions to learn that chart's size.
        most_in_all = None if story in {"charts-by-requests", "charts-beside-a-worker"} else 2
        return [
            Row(f"{name}: cost", (played.bill(),), "$"),
            Row(f"{name}: cost on fixed workers", (played.fixed_bill(),), "$"),
            Row(f"{name}: memory evictions", (evictions.total(),), "a week", most_in_all, digits=0),
            Row(
                f"{name}: most evictions of one workload",
                (max(evictions.values(), default=0),),
                "a week",
                most,
                digits=0,
            ),
            Row(f"{name}: a Service's replicas on one node", (cluster.hours_on_one_node(),), "hours", digits=1),
            Row(f"{name}: notifications", (len(cluster.chat.lines),), "in total", digits=0),
            Row(
                f"{name}: errors and remaining fixed workers",
                (len(cluster.failures() + played.workers()),),
                "in total",
                0,
                0,
            ),
        ]


def measure(
    stories: Sequence[str] = (*STORIES, *CHARTS),
    count: int = 3,
    seed: int = 1,
    *,
    hand_over: bool = True,
    bakes: bool = True,
) -> list[Row]:
    """Play each story in a process of its own."""
    with ProcessPoolExecutor() as processes:
        played = []
        for story in stories:
            if story in CHARTS:
                played += [processes.submit(play_charts, story, seed + number) for number in range(3)]
            else:
                played.append(processes.submit(play, story, count, seed, hand_over=hand_over, bakes=bakes))
        return [row for rows in played for row in rows.result()]


def main() -> int:
    """Print the table. Returns 1 if a bound is missed."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.weeks", description=__doc__)
    parser.add_argument("--story", action="append", choices=(*STORIES, *CHARTS), help="by default, all")
    parser.add_argument("--weeks", type=int, choices=range(1, 9), default=3)
    parser.add_argument("--seed", type=int, default=1, help="the seed of the generated load")
    parser.add_argument("--no-hand-over", action="store_true", help="disable hand-overs, as before Kubernetes 1.30")
    parser.add_argument(
        "--no-baking", action="store_true", help="with bakeImages: false; ignored by the charts scenarios"
    )
    options = parser.parse_args()
    rows = measure(
        options.story or (*STORIES, *CHARTS),
        options.weeks,
        options.seed,
        hand_over=not options.no_hand_over,
        bakes=not options.no_baking,
    )
    print(f"{machine()}\n\n{table(rows)}")
    return 0 if all(row.within for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
