"""How soon pods get their new nodes, and what a tight plan costs in the end.

The real kube-scheduler runs at its default request rate, and nodes are not ready for 20 seconds or more.
"""

import random
import statistics
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from benchmarks.report import Row
from tests.build import TYPES
from tests.real.cluster.stack import Stack
from tests.real.cluster.tight_plans import (
    EIGHTEEN,
    Outcome,
    clear,
    one_each,
    run_pods,
    slow_cluster,
    types_of,
    workload,
)

COUNT, ROUNDS, EQUAL = 200, 5, 24
SPREAD_SECONDS = 30
"""Nodes become ready at random times within this period."""
MEDIAN_SECONDS, LONGEST_SECONDS, OVER_PERCENT = 10, 30, 10
REST_SECONDS = 90
"""Consolidation is over when no NodeClaim has come or gone for this long."""
PRICES = {str(kind.name): kind.offerings[0].price_nano_usd for kind in TYPES}
URGENT = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "urgent"}, "value": 10**6}


def measure() -> Iterator[Row]:
    """Pods of many sizes, two or three to a node, so that hardly any other order of them fits."""
    chance = random.Random(7)
    sizes = [(f"{chance.randrange(100, 1500, 50)}m", f"{chance.randrange(128, 4096, 64)}Mi") for _ in range(COUNT)]
    with (
        tempfile.TemporaryDirectory() as folder,
        slow_cluster(Path(folder) / "cluster", list(PRICES), SPREAD_SECONDS) as stack,
    ):
        outcome = run_pods(stack, one_each(sizes))
        what = f"{COUNT} pods planned on {len(outcome.planned)} nodes"
        yield from _waits(what, outcome)
        over = 100 * (len(outcome.bought) / len(outcome.planned) - 1)
        yield Row(f"{what}: more nodes launched than planned", (over,), "%", OVER_PERCENT, digits=1)
        yield Row(f"{what}: price of the plan", (_price(outcome.planned),), "$/h", digits=3)
        yield Row(f"{what}: price of the launched nodes", (_price(outcome.bought),), "$/h", digits=3)
        yield Row(f"{what}: price after consolidation", (_price(_consolidated(stack)),), "$/h", digits=3)


def kinds() -> Iterator[Row]:
    """Pods that need a node each: replicas, Jobs, and pods of two workloads of which one is urgent."""
    size = ("1500m", "256Mi")
    cases = {
        f"{EQUAL} replicas": [workload("web", *size, replicas=EQUAL)],
        f"{EQUAL} equal Jobs": [workload(f"job-{number}", *size, kind="Job") for number in range(EQUAL)],
        "an urgent pod among them": [
            workload("web", *size, replicas=EQUAL - 1),
            workload("urgent", "1200m", "256Mi", priorityClassName="urgent"),
        ],
    }
    with tempfile.TemporaryDirectory() as folder, slow_cluster(Path(folder) / "cluster", ["t3.medium"]) as stack:
        stack.apply(URGENT)
        for what, workloads in cases.items():
            outcome = run_pods(stack, workloads)
            urgent = {name: seconds for name, seconds in outcome.waits.items() if name.startswith("urgent")}
            yield from _waits(what, outcome._replace(waits=urgent or outcome.waits))
            clear(stack)


def repeated() -> Iterator[Row]:
    """Eighteen pods that fill six nodes to the last millicore, again and again."""
    outcomes = []
    with tempfile.TemporaryDirectory() as folder, slow_cluster(Path(folder) / "cluster", ["t3.medium"]) as stack:
        for _ in range(ROUNDS):
            outcomes.append(run_pods(stack, one_each(EIGHTEEN)))
            clear(stack)
    what = "18 pods planned on 6 nodes"
    yield Row(f"{what}: launched in total", tuple(len(one.bought) for one in outcomes), "nodes", digits=0)
    yield Row(f"{what}: bound as planned", tuple(one.as_planned for one in outcomes), "pods", digits=0)
    yield Row(
        f"{what}: from Ready to bound, longest", tuple(max(one.waits.values()) for one in outcomes), "s", digits=0
    )


def _waits(what: str, outcome: Outcome) -> Iterator[Row]:
    waits = outcome.waits.values()
    yield Row(f"{what}: from Ready to bound, median", (statistics.median(waits),), "s", MEDIAN_SECONDS, digits=0)
    yield Row(f"{what}: from Ready to bound, longest", (max(waits),), "s", LONGEST_SECONDS, digits=0)


def _consolidated(stack: Stack) -> list[str]:
    """Turn consolidation on, and return the instance types that are left when it is over."""
    patch = '{"spec": {"disruption": {"consolidateAfter": "10s"}}}'
    stack.control_plane.kubectl("patch", "nodepools.karpenter.sh", "tight", "--type=merge", "-p", patch)
    last = types_of(stack)
    since = time.monotonic()
    while time.monotonic() < since + REST_SECONDS:
        time.sleep(2)
        if (present := types_of(stack)) != last:
            last = present
            since = time.monotonic()
    return list(last.values())


def _price(types: Iterable[str]) -> float:
    return sum(PRICES[name] for name in types) / 1e9
