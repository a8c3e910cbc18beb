"""Watches a cluster in virtual time: how long its pods wait, what baking costs, and what the daemon would record."""

from collections.abc import Iterable
from pathlib import Path

from msgspec.structs import replace

from agent.model.inputs.snapshot import Snapshot
from agent.model.pod_wait_times import PodWaitStats
from agent.model.times import HOURS_PER_MONTH
from agent.report.records.demand_record import DemandRecorder, RecordedDemand, read_demand
from benchmarks.report import Row
from tests.virtual.checks import history as h
from tests.virtual.models.api_server import GONE, PODS, Json
from tests.virtual.models.cloud import Instance
from tests.virtual.models.world import World

LOOK_SECONDS = 20
INSTALLED_SECONDS = 900
"""Earlier pods do not count, because a story begins without any node."""
SNAPSHOT_USD_PER_MONTH = 4 * 0.05
"""For a baked image of an assumed 4 GB, at the price of us-east-1."""


class Stopwatch:
    """Times each pod from its creation until it has a node, at the API server. DaemonSets do not count."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._created = dict[str, float]()
        self._bound = dict[str, float]()
        world.cluster.watchers.append(self._note)

    def _note(self, collection: str, event: str, pod: Json) -> None:
        meta = pod["metadata"]
        if collection == PODS and all(owner["kind"] != "DaemonSet" for owner in meta.get("ownerReferences", ())):
            self._created.setdefault(meta["uid"], self._world.fibers.now)
            if event == GONE or "nodeName" in pod["spec"]:
                self._bound.setdefault(meta["uid"], self._world.fibers.now)

    def waits(self) -> PodWaitStats:
        """Return the waits so far."""
        now = self._world.fibers.now
        return PodWaitStats.of(
            [self._bound.get(uid, now) - at for uid, at in self._created.items() if at > INSTALLED_SECONDS]
        )

    def rows(self, name: str) -> list[Row]:
        """Return the waits as rows of a table."""
        waits = self.waits()
        return [
            Row(f"{name}: new pods", (waits.pods,), "in total", digits=0),
            Row(f"{name}: pods that waited for a node", (waits.waited,), "in total", digits=0),
            Row(f"{name}: their average wait", (waits.mean_seconds,), "s", digits=0),
            Row(f"{name}: the longest wait", (waits.longest_seconds,), "s", digits=0),
        ]


class BakingBill:
    """Adds up what baking costs: builders, test nodes and snapshots."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._snapshot_hours = 0
        self._count_snapshots()
        self._nodes = list[Instance]()
        joining = world.components.joining
        world.components.joining = lambda instance: self._nodes.append(instance) or joining(instance)

    def _count_snapshots(self) -> None:
        self._snapshot_hours += len(self._world.images.snapshots)
        self._world.fibers.after(3600, self._count_snapshots)

    def rows(self, name: str, weeks: float) -> list[Row]:
        """Return the weekly cents as rows of a table. A builder counts at its full price also while it is stopped."""
        world = self._world
        tests = world.images.test_nodes()
        for_pods = [one for one in self._nodes if one not in tests]
        baked = sum(one.is_baked for one in for_pods)
        dollars = {
            "builders": self._dollars(world.images.builders),
            "test nodes": self._dollars(tests),
            "snapshots": self._snapshot_hours / HOURS_PER_MONTH * SNAPSHOT_USD_PER_MONTH,
        }
        return [
            Row(f"{name}: nodes from a baked image", (100 * baked / len(for_pods),), "%", digits=0),
            Row(f"{name}: image builds", (len(world.images.builders),), "in total", digits=0),
            *(
                Row(f"{name}: {what}", (100 * paid / weeks,), "cents a week", digits=1)
                for what, paid in dollars.items()
            ),
        ]

    def _dollars(self, instances: Iterable[Instance]) -> float:
        history, now = self._world.record.history, self._world.fibers.now
        launches = {one.instance: one for one in history if isinstance(one, h.Launched)}
        ends = {one.instance: one.at for one in history if isinstance(one, h.Ended)}
        paid = (launches[one.id].nano_usd * (ends.get(one.id, now) - launches[one.id].at) for one in instances)
        return sum(paid) / 3600 / 1e9


class Recorder:
    """Follows the daemon's snapshots, and writes their demand record."""

    def __init__(self, world: World, path: Path) -> None:
        self._world = world
        self._path = path
        self._demand = DemandRecorder(path)
        self._snapshot: Snapshot | None = None
        self._look()

    def _look(self) -> None:
        snapshot, _ = self._world.processes[-1].cycle_logger.last()
        if snapshot is not self._snapshot:
            self.note(snapshot)
        self._world.fibers.after(LOOK_SECONDS, self._look)

    def note(self, snapshot: Snapshot) -> None:
        """Record a new snapshot."""
        self._snapshot = snapshot
        self._demand.update(snapshot)

    def read(self) -> tuple[Snapshot, RecordedDemand]:
        """Return what a replay needs: the cluster without Joinery's nodes, and the record until now."""
        record = replace(read_demand(self._path), ended=self._world.cluster.now())
        return replace(self._snapshot, nodes=record.fixed, daemonsets=record.daemonsets), record
