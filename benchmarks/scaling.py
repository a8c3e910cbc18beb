"""How `joinery plan` and the daemon's decision grow from 500 to 5,000 nodes, in a cluster that is in use.

"Relative to 500 nodes" divides the CPU time or memory for 5,000 nodes by that for 500. "Reading the metrics API" is
the decoding of its answer, and "applying memory usage" is the part of a cycle that applies the peaks.
"""

import gc
import json
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

from msgspec.structs import replace

from agent.aws.price_table import bundled_price_table
from agent.core.decide import decide
from agent.core.memory_usage.effective_requests import with_used_memory
from agent.kube.metrics_api import read_used_memory
from agent.model import names
from agent.model.actions import EvictPod
from agent.model.ec2 import Instance
from agent.model.inputs.snapshot import Snapshot
from agent.report.plans import snapshot_file
from agent.report.status.document_builder import build_status_document
from benchmarks import busy_cluster
from benchmarks.planning import plan_arguments, run_process
from benchmarks.report import Row
from benchmarks.workloads import NOW

SMALL, LARGE = 500, 5_000
RUNS = 3
PLAN_TIMES = 12
CYCLE_TIMES = 15
"""Unlike a process, a cycle has no fixed start to hide that larger tables miss the processor's caches more often."""


def measure() -> Iterator[Row]:
    """Measure both sizes in turns, so that a machine which slows down affects both alike."""
    with tempfile.TemporaryDirectory(prefix="joinery-bench-") as name:
        folder = Path(name)
        commands = [write_cluster(folder, nodes) for nodes in (SMALL, LARGE)]
        snapshots = [daemon_snapshot(folder, command) for command in commands]
        plans = [[run_process(command, folder) for command in commands] for _ in range(RUNS)]
    cycles = [[cycle_seconds(snapshot) for snapshot in snapshots] for _ in range(RUNS)]
    size = f"{LARGE:,} nodes + {len(snapshots[1].pods):,} pods"
    against = f"relative to {SMALL} nodes"
    times = tuple(large.processor_seconds / small.processor_seconds for small, large in plans)
    memory = tuple(large.peak_mib / small.peak_mib for small, large in plans)
    yield Row(f"joinery plan, {size}: CPU time", tuple(large.processor_seconds for _, large in plans), "s")
    yield Row(f"joinery plan, {size}: time {against}", times, "times", PLAN_TIMES, 1)
    yield Row(f"joinery plan, {size}: memory {against}", memory, "times", PLAN_TIMES, 1)
    yield Row(f"a cycle with drains, {size}: CPU time", tuple(large for _, large in cycles), "s")
    ratios = tuple(large / small for small, large in cycles)
    yield Row(f"a cycle with drains, {size}: time {against}", ratios, "times", CYCLE_TIMES, 1)


def workloads() -> Iterator[Row]:
    """Measure `joinery workloads` once at each size."""
    with tempfile.TemporaryDirectory(prefix="joinery-bench-") as name:
        folder = Path(name)
        files = [write_objects(folder, nodes) for nodes in (SMALL, LARGE)]
        small, large = (run_process(("-m", "agent", "workloads", "-f", str(file)), folder) for file in files)
    what = f"joinery workloads, {LARGE:,} nodes"
    yield Row(f"{what}: CPU time", (large.processor_seconds,), "s")
    ratio = large.processor_seconds / small.processor_seconds
    yield Row(f"{what}: time relative to {SMALL} nodes", (ratio,), "times", PLAN_TIMES, 1)


def used_memory() -> Iterator[Row]:
    """Measure the reading of the metrics API, and a cycle in which every pod uses a little more than it requests."""
    with tempfile.TemporaryDirectory(prefix="joinery-bench-") as name:
        plain = [daemon_snapshot(Path(name), write_cluster(Path(name), nodes)) for nodes in (SMALL, LARGE)]
    measured = list[Snapshot]()
    for snapshot in plain:
        used = replace(snapshot, used_memory={pod.key: pod.requests.memory_bytes + 1 for pod in snapshot.pods})
        measured.append(replace(used, in_process_state=with_used_memory(used).in_process_state))
    size = f"{LARGE:,} nodes + {len(plain[1].pods):,} pods"
    yield Row(f"a cycle without metrics, {size}", tuple(cycle_seconds(plain[1]) for _ in range(RUNS)), "s")
    steps = {
        "reading the metrics API": _reading_seconds,
        "applying memory usage": _counting_seconds,
        "a cycle": cycle_seconds,
    }
    for what, seconds in steps.items():
        runs = [[seconds(snapshot) for snapshot in measured] for _ in range(RUNS)]
        yield Row(f"{what}, {size}: CPU time", tuple(large for _, large in runs), "s")
        ratios = tuple(large / small for small, large in runs)
        yield Row(f"{what}, {size}: time relative to {SMALL} nodes", ratios, "times", CYCLE_TIMES, 1)


def _reading_seconds(snapshot: Snapshot) -> float:
    """Return the processor time in which the metrics API's answer about all pods is decoded."""
    items = [
        {
            "metadata": {"namespace": pod.meta.namespace, "name": pod.meta.name},
            "containers": [{"usage": {"cpu": f"{1_000_000 + number}n", "memory": f"{100_000 + number}Ki"}}],
        }
        for number, pod in enumerate(snapshot.pods)
    ]
    page = json.dumps({"items": items}).encode()
    gc.collect()
    began = time.process_time()
    read_used_memory(SimpleNamespace(pages=lambda _: [page]))
    return time.process_time() - began


def _counting_seconds(snapshot: Snapshot) -> float:
    gc.collect()
    began = time.process_time()
    with_used_memory(snapshot)
    return time.process_time() - began


def write_objects(folder: Path, nodes: int) -> Path:
    """Write a cluster's objects to a file, and return that."""
    file = folder / f"objects-{nodes}.json"
    file.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": list(busy_cluster.objects(nodes))}))
    return file


def write_cluster(folder: Path, nodes: int) -> tuple[str, ...]:
    """Write a cluster's objects to a file, and return the arguments of Python that plan for it."""
    return (*plan_arguments(write_objects(folder, nodes)), "--now", NOW.isoformat())


def daemon_snapshot(folder: Path, command: tuple[str, ...]) -> Snapshot:
    """Return the cluster as the daemon's loop sees it: with EC2's instances, and without the search for savings."""
    file = folder / "snapshot.json"
    run_process((*command, "--what", "provision", "--save", str(file)), folder)
    snapshot = snapshot_file.decode(file.read_bytes())
    cluster = snapshot.cluster
    tags = {names.TAG_CLUSTER: cluster.name, names.TAG_CLUSTER_UID: cluster.uid, names.TAG_MANAGED: "true"}
    machines = tuple(
        Instance(node.name, busy_cluster.INSTANCE_TYPE, node.meta.labels[names.ZONE], "running", NOW, tags=tags)
        for node in snapshot.nodes
    )
    return replace(snapshot, instances=machines, disrupt=True, consolidate=False)


def cycle_seconds(snapshot: Snapshot) -> float:
    """Return the processor time of one decision, and of the status that is made from it."""
    gc.collect()
    began = time.process_time()
    plan = decide(snapshot)
    build_status_document(snapshot, plan, bundled_price_table(snapshot.cluster.region))
    assert any(isinstance(action, EvictPod) for action in plan.actions), "no drain was measured"
    return time.process_time() - began
