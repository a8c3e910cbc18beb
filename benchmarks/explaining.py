"""`joinery explain` of a pod that is gone, with a month's record. The cluster itself is empty."""

import os
import tempfile
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import msgspec

from agent.model.inputs.snapshot import ClusterIdentity, Snapshot
from agent.model.names import PodKey
from agent.model.pod_changes import EVICTED, ChangedPod, PodChange, ReplicaShortage, WorkloadWait
from agent.report.plans import snapshot_file
from agent.report.records.history_record import HistoryLine
from agent.report.status_document import NodeChange, PoolCost
from benchmarks.previous_release import ROOT, run
from benchmarks.report import Row
from benchmarks.workloads import NOW

DAYS = 30
WORKLOADS = [f"Deployment team-{number % 10}/service-{number}" for number in range(20)]
PODS_OF_NODE = 10


def measure() -> Iterator[Row]:
    """Yield the processor time of the whole command, and the size of the record."""
    with tempfile.TemporaryDirectory(prefix="joinery-bench-") as name:
        record, present = Path(name, "history.jsonl"), Path(name, "snapshot.json")
        present.write_bytes(snapshot_file.encode(Snapshot(NOW, ClusterIdentity("team", "uid"))))
        arguments = ["explain", "pod/team-0/pod-0-0", "--snapshot", str(present), "--record", str(record)]
        for nodes in (10, 150):  # the second fills the record
            record.write_bytes(msgspec.json.Encoder().encode_lines(month(nodes)))
            seconds = tuple(run(ROOT, arguments, os.environ).seconds for _ in range(3))
            title = f"joinery explain, {DAYS} days with {nodes * PODS_OF_NODE:,} evictions each"
            yield Row(f"{title}: CPU time", seconds, "s", 1, 2)
            yield Row(f"{title}: size of the record", (record.stat().st_size / 2**20,), "MiB", digits=1)


def month(nodes_a_day: int) -> Iterator[HistoryLine]:
    """Yield the lines of a month in which so many nodes are bought and drained, beside the regular lines."""
    shares = tuple(PoolCost(pool, "on-demand", 5, 0.52, 0.123456789) for pool in ("", "general", "spot"))
    namespaces = {f"team-{number}": 0.123456789 for number in range(10)}
    usual = HistoryLine(NOW, shares, namespaces, causes=dict.fromkeys(WORKLOADS, 0.12345))
    lines = [msgspec.structs.replace(usual, at=NOW + timedelta(minutes=10 * n)) for n in range(DAYS * 144)]
    for number in range(DAYS * nodes_a_day):
        at, claim, node = NOW + timedelta(days=number / nodes_a_day), f"general-{number}", f"i-{number:017x}"
        why = f"node {node} drifted: it was launched before NodePool general changed"
        pods = tuple(ChangedPod(at, WORKLOADS[n], PodKey(f"team-{n}/pod-{number}-{n}")) for n in range(PODS_OF_NODE))
        bought = NodeChange(at, "bought", claim, "general", "m5.large", "spot", 0.04, "for a pod", instance=node)
        news = (
            {"changes": (bought,), "waited": (WorkloadWait(at, WORKLOADS[0], 1, {pods[0].key: 50}),)},
            {
                "changes": (msgspec.structs.replace(bought, action="removed", reason=why, launched_at=at),),
                "pods": (PodChange(EVICTED, node, "Drifted", why, claim, pods),),
                "shortages": tuple(ReplicaShortage(at, pod.workload, 9, 1, 2, at) for pod in pods),
            },
        )
        lines += (msgspec.structs.replace(usual, at=at, **fields) for fields in news)
    yield from sorted(lines, key=lambda line: line.at)
