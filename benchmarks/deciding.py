"""The decision alone, in this process: no I/O. Time, memory, and price over the proven lower bound.

A time covers one decision, from parsed objects to the verified plan. A mix is measured on three seeds.

* "Peak memory" is what one decision allocates beyond its snapshot.
* "Price above the lower bound" compares the plan with the bound that it proves itself.
* "Extra time" is the delay for 10,000 schedulable pods if 1,000 others, all different, fit on no instance type.
* "In gangs" divides the processor time for 100 gangs of 100 equal pods by that for the same pods without gangs. With
  "half fit", the pool's CPU limit is half of what they request.
* "858 types" has every current amd64 type, pods of at most 128 shapes, and the limits of the default settings.

The bounds have these reasons:

* A mix gets a tenth of Karpenter's time. vpa and diverse get a third, because the speed comes from deciding about equal
  pods together.
* A small cluster gets 50 ms, because small bursts would cost more with fewer tries.
* 10,000 pods with the default ``launchesPerMinute`` get 2 s, because refused pods are tried again on the new nodes.
* Gangs may take twice as long as single pods. Under the launch rate they get three times, for five more passes that
  find the gangs which can start whole.
"""

import gc
import statistics
import time
import tracemalloc
from collections.abc import Iterator

from msgspec.structs import replace

from agent.core.decide import decide
from agent.model.inputs.snapshot import Snapshot
from agent.model.plan import Plan
from benchmarks import mixes
from benchmarks.report import Row
from benchmarks.workloads import pending, world

RUNS = 5
MIB = 2**20
POD_COUNT = 10_000
SMALL_PENDING, SMALL_NODES, SMALL_MS = 50, 20, 50.0
FASTER, GAP_PERCENT = 10, 2
"""Than Karpenter's scheduler; and the price over the lower bound, where that knows all rules."""
FASTER_IF_ALL_DIFFER = 3
"""Speed comes from deciding about equal pods together, which mixes of different pods, or of pods with rules, lack."""
BRAKED_SECONDS = 2.0
"""A second for each of two passes: pods that the launch rate refuses are tried again on the new nodes' spare room."""
LARGE_NODES = 1_000
MEMORY_MIB = 150
GROWTH = {"micro": (1_000, 5_000, 20_000), "diverse": (1_000, 5_000)}
"""More numbers of pods for two mixes, to show how the time grows."""
IMPOSSIBLE, DELAY_SECONDS = 1_000, 0.5
SEEDS = (1, 2, 3)
GANG_COUNT, GANG_RATIO = 100, 2.0
BRAKED_GANG_RATIO = 3.0
"""Under the launch rate, it takes five more passes over fewer pods to find the gangs that can start whole."""


def measure() -> Iterator[Row]:
    """A small cluster; each mix on several seeds; growth, memory, impossible pods; gangs; all types; room there."""
    # First, because the daemon of a small cluster has no more in its memory than that.
    yield _every_type(SMALL_PENDING, SMALL_NODES)
    for mix in (*mixes.MIXES, *mixes.LARGER):
        yield from _mix(mix)
    yield from _growth()
    for name in ("micro", "vpa", "diverse"):
        peak = _peak_mib(mixes.snapshot(name, POD_COUNT))
        yield Row(f"decide, {POD_COUNT:,} pods, {name}: peak memory", (peak,), "MiB", MEMORY_MIB, 0)
    yield _impossible()
    yield from _gangs()
    yield _every_type(POD_COUNT, 0)
    large = mixes.with_nodes(mixes.snapshot("diverse", POD_COUNT), LARGE_NODES)
    yield Row(f"decide, {LARGE_NODES:,} nodes + {POD_COUNT:,} pods, diverse", _runs(large), "s")


def _gangs() -> Iterator[Row]:
    """Yield the processor time for pods in gangs, as a multiple of that for the same pods without gangs."""
    mix, size = mixes.snapshot("micro", POD_COUNT), POD_COUNT // GANG_COUNT
    pods = tuple(replace(pod, requests=mix.pods[number // size].requests) for number, pod in enumerate(mix.pods))
    in_gangs = tuple(replace(pod, gang=f"gang-{number // size}") for number, pod in enumerate(pods))
    half = (replace(mix.pools[0], limits={"cpu": sum(pod.requests.cpu_milli for pod in pods) // 2}),)
    braked = replace(mix.settings, launches_per_minute=20)
    cases = (
        ("all fit", replace(mix, pods=pods), GANG_RATIO),
        ("half fit", replace(mix, pods=pods, pools=half), GANG_RATIO),
        ("20 launches a minute", replace(mix, pods=pods, settings=braked), BRAKED_GANG_RATIO),
    )
    for name, plain, bound in cases:
        decide(plain)
        ratios = tuple(_cpu_seconds(replace(plain, pods=in_gangs)) / _cpu_seconds(plain) for _ in range(RUNS))
        what = f"decide, {POD_COUNT:,} pods in {GANG_COUNT} gangs, {name}: time relative to no gangs"
        yield Row(what, ratios, "times", bound)


def _cpu_seconds(snapshot: Snapshot) -> float:
    gc.collect()
    began = time.process_time()
    decide(snapshot)
    return time.process_time() - began


def _mix(mix: mixes.Mix) -> Iterator[Row]:
    snapshots = [mixes.snapshot(mix.name, mix.count, seed) for seed in SEEDS]
    took = tuple(second for whole in snapshots for second in _runs(whole))
    faster = FASTER_IF_ALL_DIFFER if mix.name in {"vpa", "diverse"} else FASTER
    yield Row(time_title(mix), took, "s", round(mix.go_seconds / faster, 1))
    if mix.go_gap_percent is not None:
        gap = statistics.median(gap_percent(decide(whole)) for whole in snapshots)
        yield Row(price_title(mix), (gap,), "%", GAP_PERCENT if mix.plain else None)


def time_title(mix: mixes.Mix) -> str:
    """Return the title of the row with the time for a mix."""
    return f"decide, {mix.count:,} pods, {mix.name} (Karpenter {mix.go_seconds:.1f} s)"


def price_title(mix: mixes.Mix) -> str:
    """Return the title of the row with the price for a mix."""
    return f"decide, {mix.count:,} pods, {mix.name}: price above the lower bound (Karpenter {mix.go_gap_percent:.0f} %)"


def _growth() -> Iterator[Row]:
    for name, counts in GROWTH.items():
        for count in counts:
            yield Row(f"decide, {count:,} pods, {name}", _runs(mixes.snapshot(name, count)), "s")


def _impossible() -> Row:
    """How much longer others wait for it that some pods fit nowhere."""
    good = mixes.snapshot("micro", POD_COUNT)
    whole = mixes.with_impossible(good, IMPOSSIBLE)
    longer = tuple(max(0.0, _seconds(whole) - _seconds(good)) for _ in range(RUNS))
    what = f"decide, {POD_COUNT:,} pods, micro: extra time for {IMPOSSIBLE:,} distinct unschedulable pods"
    return Row(what, longer, "s", DELAY_SECONDS)


def _every_type(pods: int, nodes: int) -> Row:
    """Burstable types and the largest ones included."""
    snapshot = world(pending(pods), nodes)
    types = len(next(iter(snapshot.instance_types.values())))
    # A daemon that runs has indexed its offerings before any pod comes.
    decide(snapshot)
    beside = f"{nodes} nodes + " if nodes else ""
    scale, unit, limit = (1000, "ms", SMALL_MS) if nodes else (1, "s", BRAKED_SECONDS)
    took = tuple(second * scale for second in _runs(snapshot))
    return Row(f"decide, {beside}{pods:,} pending pods, {types} types", took, unit, limit)


def gap_percent(plan: Plan) -> float:
    """How much dearer the plan is than its lower bound."""
    return 100 * (plan.price.after / (plan.price.lower_bound or 1) - 1)


def decision_seconds(snapshot: Snapshot) -> float:
    """Return how long one decision takes on this machine."""
    gc.collect()
    began = time.perf_counter()
    decide(snapshot)
    return time.perf_counter() - began


def _runs(snapshot: Snapshot) -> tuple[float, ...]:
    return tuple(_seconds(snapshot) for _ in range(RUNS))


def _seconds(snapshot: Snapshot) -> float:
    """As long as it would have taken where Karpenter was measured: a machine's speed changes from minute to minute."""
    before, took = _loop_seconds(), decision_seconds(snapshot)
    return took * mixes.GO_LOOP_SECONDS * 2 / (before + _loop_seconds())


def _loop_seconds() -> float:
    """What adding up ten million squares would take at present."""
    began, total = time.perf_counter(), 0
    for i in range(200_000):
        total += i * i
    return (time.perf_counter() - began) * 50


def _peak_mib(snapshot: Snapshot) -> float:
    """Beyond the snapshot itself."""
    gc.collect()
    tracemalloc.start()
    try:
        decide(snapshot)
        return tracemalloc.get_traced_memory()[1] / MIB
    finally:
        tracemalloc.stop()
