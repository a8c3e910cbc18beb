"""`python -m benchmarks.hours [HOURS [FIRST_SEED [TABLE]]]`: play random histories until so many hours are over.

The known misses are played first. The first other history that breaks each promise is shrunk, and printed as a test.
TABLE is a CSV file that is written at the end: for each pair of features, in how many histories both took effect.
"""

import csv
import gc
import itertools
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from benchmarks.report import machine
from tests.virtual.checks.invariants import Violation
from tests.virtual.histories import FEATURES, Played, draw, play, shrunk_test
from tests.virtual.known_misses import KNOWN_SEEDS, Results
from tests.virtual.process_pool import pinned_pool

DRAWN = [name for name, feature in FEATURES.items() if feature.share]


def main(hours: str = "10000", first_seed: str = "1", table: str = "build/pairs.csv") -> int:
    """Return 1 if a history breaks a promise in a way that is not known, or if a known miss has gone."""
    played, busy, counts, pairs = 0.0, 0.0, Counter[str](), Counter[tuple[str, str]]()
    first: dict[str, tuple[int, Violation]] = {}
    seeds = dict.fromkeys((*KNOWN_SEEDS, *_seeds(int(first_seed), float(hours))))
    results = Results(len(seeds))
    gc.freeze()
    with pinned_pool() as pool:
        for seed, one, seconds in pool.map(_play, seeds):
            played, busy = played + one.hours, busy + seconds
            counts.update({"histories": 1, **one.counts, "histories that violated a guarantee": bool(one.violations)})
            pairs.update(itertools.product(one.features, repeat=2))
            violations = {(violation.invariant, violation.sentence): violation for violation in one.violations}
            for promise, sentence in results.add(seed, list(violations)):
                first.setdefault(promise, (seed, violations[promise, sentence]))
    _write_table(pairs, Path(table))
    met = [pairs[pair] for pair in itertools.combinations(DRAWN, 2)]
    print(f"\n{machine()}\n\n{played:9,.0f} hours\n{played / busy * 3600:9,.0f} hours per hour of CPU time")
    print(*(f"{number:9,d} {what}" for what, number in counts.items()), sep="\n")
    print(f"{sum(map(bool, met)):9,d} of {len(met):,d} feature pairs were covered; see {table}", flush=True)
    for seed, violation in first.values():
        print(f"\n{shrunk_test(draw(seed), violation)}", flush=True)
    return results.finish()


def _seeds(seed: int, hours: float) -> Iterator[int]:
    """Yield seeds until their histories have so many hours, without the time in which they come to rest."""
    while hours > 0:
        yield seed
        seed, hours = seed + 1, hours - draw(seed).seconds / 3600


def _play(seed: int) -> tuple[int, Played, float]:
    began = time.process_time()
    return seed, play(draw(seed)), time.process_time() - began


def _write_table(pairs: Counter[tuple[str, str]], path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", newline="") as file:
        rows = ([row, *(pairs[row, column] for column in DRAWN)] for row in DRAWN)
        csv.writer(file).writerows([["", *DRAWN], *rows])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
