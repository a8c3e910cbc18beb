"""The shop on t3, with add-ons that request no memory, as their charts do. It begins on fixed workers.

What pods use is model-labelled. The add-ons' averages follow figures that their users have published.
"""

import math
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from agent.migration.minimum_node_memory import memory_floor
from agent.model import names
from tests.virtual.models import cloud
from tests.virtual.models.api_server import NODES, POOLS, Json, time_of
from tests.virtual.models.controllers import label
from tests.virtual.models.kubelets import Kubelets
from tests.virtual.models.world import POOL
from tests.virtual.ordinary.site import HOUR, MINUTE, App, Site, site
from tests.virtual.ordinary.weeks import DAY, PLATFORM, Calendar, shop, with_baking, with_imported_pool

WORKER, WORKER_MIB, WORKERS = "t3.large", 8192, 8
"""They hold the requests of the shop's peak."""
AVERAGE_MIB = {
    "daemons": 300,
    "prometheus": 1290,
    "search": 1300,
    "argo-controller": 600,
    "grafana": 340,
    "loki": 280,
    "metrics-server": 40,
    "cert-manager": 34,
    "kube-state": 30,
    "coredns": 25,
    "cert-webhook": 10,
}
WITH_REQUESTS = {"coredns", "ingress", "metrics-server"}
ADD_ONS = (
    *(app if app.name in WITH_REQUESTS else replace(app, cpu_milli=0, memory_mib=0) for app in PLATFORM),
    App("argo-controller", kind="StatefulSet", service=None),
    App("loki", kind="StatefulSet", storage="ebs"),
)
LATER = App("search", kind="StatefulSet", storage="ebs", start_seconds=40)
"""A chart that is installed on the third day, on nodes that were bought without it."""


class Charts:
    """The cluster, what its pods use, and its team's move to Joinery on the first morning."""

    def __init__(
        self, cluster: Site, days: int, seed: int, *, has_metrics: bool, has_floor: bool, is_mixed: bool
    ) -> None:
        self.cluster, self._seed, self._has_metrics, self._has_floor = cluster, seed, has_metrics, has_floor
        self._averages = dict[str, float]()
        self.kubelets = Kubelets(cluster, self._mib_of, metrics_status=200 if has_metrics else 404)
        self._pool = cluster.cluster.get(f"/{POOLS}/{POOL}")["spec"]
        cluster.cluster.remove(f"/{POOLS}/{POOL}")
        self._ends = {cluster.add_fixed_worker(WORKER): math.inf for _ in range(WORKERS)}
        """When each fixed worker was terminated."""
        self._staying = list(self._ends)[:is_mixed]
        calendar = Calendar(cluster, days, seed)
        shop(calendar, platform=ADD_ONS)
        calendar.add(0, 10.5, self._import_pool)
        calendar.add(0, 11, self._replace_workers)
        if is_mixed:
            calendar.add(2, 15, cluster.install, LATER)

    def _mib_of(self, pod: Json) -> float:
        """Return the application's average, with a swing of a tenth over the day."""
        name = label(pod, "app")
        if name == LATER.name and self.cluster.now - time_of(pod["status"]["startTime"]) < 3 * MINUTE:
            return 300  # it loads its data first
        if name not in self._averages:
            self._averages[name] = self._average(name)
        return self._averages[name] * (1 + 0.1 * math.sin(math.tau * (self.cluster.now - 2 * HOUR) / DAY))

    def _average(self, name: str) -> float:
        """Return a known average, or draw one. Of the applications with a request, one in six uses more than that."""
        chance, requested = random.Random(f"{self._seed} {name}"), self.cluster.apps[name].memory_mib
        if name in AVERAGE_MIB:
            return AVERAGE_MIB[name]
        if name in {"web", "api"}:  # their autoscaler keeps them there
            return 0.66 * requested
        return requested * chance.lognormvariate(math.log(0.55), 0.6) or chance.lognormvariate(math.log(120), 0.8)

    def _import_pool(self) -> None:
        snapshot, _ = self.cluster.world.processes[-1].cycle_logger.last()
        if self._has_floor:
            floor = memory_floor(dict.fromkeys(self._ends, WORKER_MIB), snapshot.pods, has_metrics=self._has_metrics)
            self._pool["template"]["spec"]["requirements"].append(floor.requirement)
        pool = {"apiVersion": "karpenter.sh/v1", "kind": "NodePool", "metadata": {}, "spec": self._pool}
        self.cluster.cluster.put(f"/{POOLS}/{POOL}", pool)

    def _replace_workers(self) -> None:
        for worker in self.workers():
            self.cluster.cluster.change(f"/{NODES}/{worker}", {"metadata": {"labels": {names.REPLACE_LABEL: ""}}})
        self._terminate_drained_workers()

    def _terminate_drained_workers(self) -> None:
        for worker in self.workers():
            if label(self.cluster.cluster.get(f"/{NODES}/{worker}"), names.REPLACE_LABEL) == names.REPLACE_DRAINED:
                self.cluster.cluster.remove(f"/{NODES}/{worker}")
                self._ends[worker] = self.cluster.now
        if self.workers():
            self.cluster.world.fibers.after(10 * MINUTE, self._terminate_drained_workers)

    def workers(self) -> list[str]:
        """Return the fixed workers that are still to be replaced."""
        return [worker for worker, end in self._ends.items() if end > self.cluster.now and worker not in self._staying]

    def bill(self) -> float:
        """Return the dollars of Joinery's nodes and of the fixed workers so far."""
        return self.cluster.bill(0) + self._dollars(sum(min(end, self.cluster.now) for end in self._ends.values()))

    def fixed_bill(self) -> float:
        """Return the dollars that all fixed workers would have cost so far."""
        return self._dollars(WORKERS * self.cluster.now)

    @staticmethod
    def _dollars(seconds: float) -> float:
        return cloud.nano_usd(WORKER, "on-demand") / 1e9 * seconds / HOUR


@contextmanager
def charts(
    days: int, seed: int = 1, *, has_metrics: bool = True, by_requests: bool = False, is_mixed: bool = False
) -> Iterator[Charts]:
    """Yield the cluster before its first day.

    ``by_requests`` turns countUsedMemory off, and drops the floor. With ``is_mixed``, one fixed worker stays, and a
    chart is installed later.
    """
    with site("t3", seed=seed, handOver=True, bakeImages=True, countUsedMemory=not by_requests) as cluster:
        with_imported_pool(cluster)
        with_baking(cluster)
        yield Charts(cluster, days, seed, has_metrics=has_metrics, has_floor=not by_requests, is_mixed=is_mixed)
