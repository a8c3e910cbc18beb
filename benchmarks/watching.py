"""Watches a cluster in virtual time: how long its pods wait, and what the daemon would record of them."""

from pathlib import Path

from msgspec.structs import replace

from agent.model.plan import Snapshot
from agent.model.pod_wait_times import Waits
from agent.report.records.pod_history import Demand, Recorded, read_demand
from benchmarks.report import Row
from tests.virtual.models.api_server import GONE, PODS, Json
from tests.virtual.models.world import World

LOOK_SECONDS = 20
INSTALLED_SECONDS = 900
"""Earlier pods do not count, because a story begins without any node."""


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

    def waits(self) -> Waits:
        """Return the waits so far."""
        now = self._world.fibers.now
        return Waits.of([self._bound.get(uid, now) - at for uid, at in self._created.items() if at > INSTALLED_SECONDS])

    def rows(self, name: str) -> list[Row]:
        """Return the waits as rows of a table, with the boot that they assume."""
        waits, joining = self.waits(), self._world.components.joining(None)
        return [
            Row(f"{name}: new pods", (waits.pods,), "in all", digits=0),
            Row(f"{name}: those that waited for a node", (waits.waited,), "in all", digits=0),
            Row(f"{name}: their average wait", (waits.mean_seconds,), "s", digits=0),
            Row(f"{name}: the longest wait", (waits.longest_seconds,), "s", digits=0),
            Row(
                f"{name}: assumed from launch to Ready", (joining.boot_seconds + joining.ready_seconds,), "s", digits=0
            ),
        ]


class Recorder:
    """Follows the daemon's snapshots, and writes their demand record."""

    def __init__(self, world: World, path: Path) -> None:
        self._world = world
        self._path = path
        self._demand = Demand(path)
        self._snapshot: Snapshot | None = None
        self._look()

    def _look(self) -> None:
        snapshot, _ = self._world.processes[-1].journal.last()
        if snapshot is not self._snapshot:
            self.note(snapshot)
        self._world.fibers.after(LOOK_SECONDS, self._look)

    def note(self, snapshot: Snapshot) -> None:
        """Record a new snapshot."""
        self._snapshot = snapshot
        self._demand.update(snapshot)

    def read(self) -> tuple[Snapshot, Recorded]:
        """Return what a replay needs: the cluster without Joinery's nodes, and the record until now."""
        record = replace(read_demand(self._path), ended=self._world.cluster.now())
        return replace(self._snapshot, nodes=record.fixed, daemonsets=record.daemonsets), record
