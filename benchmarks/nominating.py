"""What a tight plan costs in the end, with the real kube-scheduler and nodes that are not ready for 20 seconds."""

import random
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from benchmarks.report import Row
from tests.build import TYPES
from tests.cluster.tight_plans import EIGHTEEN, clear, run_pods, slow_cluster

COUNT, ROUNDS = 200, 10
OVER_PERCENT = 5
"""Nodes are opened in turn for five minutes at most. So many may take longer, and then the last pods swap places."""
PRICES = {str(kind.name): kind.offerings[0].price_nano_usd for kind in TYPES}


def measure() -> Iterator[Row]:
    """Pods of many sizes, two or three to a node, so that hardly any other order of them fits."""
    chance = random.Random(7)
    sizes = [(f"{chance.randrange(100, 1500, 50)}m", f"{chance.randrange(128, 4096, 64)}Mi") for _ in range(COUNT)]
    with tempfile.TemporaryDirectory() as folder, slow_cluster(Path(folder) / "cluster", list(PRICES)) as stack:
        planned, bought, _ = run_pods(stack, sizes)
    what = f"{COUNT} pods planned on {len(planned)} nodes"
    yield Row(f"{what}: price of the plan", (_price(planned),), "$/h", digits=3)
    yield Row(f"{what}: price of what was bought in the end", (_price(bought),), "$/h", digits=3)
    yield Row(
        f"{what}: bought over planned", (100 * (_price(bought) / _price(planned) - 1),), "%", OVER_PERCENT, digits=1
    )


def repeated() -> Iterator[Row]:
    """Eighteen pods that fill six nodes to the last millicore, again and again."""
    counts = []
    with tempfile.TemporaryDirectory() as folder, slow_cluster(Path(folder) / "cluster", ["t3.medium"]) as stack:
        for _ in range(ROUNDS):
            counts.append(len(run_pods(stack, EIGHTEEN).bought))
            clear(stack)
    yield Row("18 pods planned on 6 nodes: bought in the end", tuple(counts), "nodes", 6, digits=0)


def _price(types: Iterable[str]) -> float:
    return sum(PRICES[name] for name in types) / 1e9
