"""Whether proposed headroom does what was predicted: `python -m benchmarks.headroom [STORY | FILE.csv]...`.

Plays a week of a story or a day of benchmarks/days.py through the real daemon, lets Joinery propose headroom from the
record, and plays the same time again with that annotation.
"""

import argparse
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from agent.core.forecast.history_replay.headroom_proposals import propose_headroom, replay_with_warm_up
from agent.model import names
from agent.model.pod_wait_times import PodWaitStats
from agent.report.records import headroom_text
from benchmarks import days
from benchmarks.report import machine
from benchmarks.watching import Recorder, Stopwatch
from tests.virtual.models.api_server import POOLS
from tests.virtual.models.world import POOL, World
from tests.virtual.ordinary.weeks import DAY, STORIES, weeks


def play(story: str, seed: int, record: Path, annotations: dict[str, str]) -> tuple[float, PodWaitStats, Recorder]:
    """Play a story with these annotations on its pool, and return its dollars, its waits and its record."""
    watchers = []

    def prepare(world: World) -> None:
        world.cluster.change(f"/{POOLS}/{POOL}", {"metadata": {"annotations": annotations}})
        watchers.extend((Stopwatch(world), Recorder(world, record)))

    if story in STORIES:
        with weeks(story, 7, seed) as cluster:
            prepare(cluster.world)
            cluster.run(7 * DAY - cluster.now)
            bill = cluster.bill(0)
    else:
        [bill] = days.play(Path(story).stem, days.read_day(Path(story)), prepare)[0].values
    stopwatch, recorder = watchers
    return bill, stopwatch.waits(), recorder


def compare(story: str, seed: int, folder: Path) -> Iterator[str]:
    """Yield the proposal, and the bills and waits that were predicted and played."""
    bill, waits, recorder = play(story, seed, folder / "before.jsonl", {})
    world, record = recorder.read()
    began = time.process_time()
    before = replay_with_warm_up(world, record.lifetimes, record.began, record.ended, record.start_times)
    proposals = list(propose_headroom(world, record.lifetimes, before))
    yield f"\n{story}: the recommendation took {time.process_time() - began:.1f} s of CPU time"
    yield from headroom_text.format_headroom_lines(before, proposals)
    yield f"\npredicted without headroom: ${before.nano_usd / 1e9:.2f}; {before.wait_stats}"
    yield f"simulated without headroom: ${bill:.2f}; {waits}"
    for proposal in proposals:
        if (best := proposal.best) is not None:
            annotations = {names.HEADROOM: headroom_text.format_headroom_annotation(proposal.pool, best.headroom)}
            bill, waits, _ = play(story, seed, folder / "after.jsonl", annotations)
            yield f"predicted with headroom:    ${best.result.nano_usd / 1e9:.2f}; {best.result.wait_stats}"
            yield f"simulated with headroom:    ${bill:.2f}; {waits}"


def main() -> None:
    """Print the comparison for each story."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.headroom", description=__doc__)
    parser.add_argument("stories", nargs="*", default=["shop"], help=f"{', '.join(STORIES)}, or a CSV file")
    parser.add_argument("--seed", type=int, default=1, help="the seed of the generated load")
    options = parser.parse_args()
    print(machine())
    for story in options.stories:
        with tempfile.TemporaryDirectory() as folder:
            for line in compare(story, options.seed, Path(folder)):
                print(line, flush=True)


if __name__ == "__main__":
    main()
