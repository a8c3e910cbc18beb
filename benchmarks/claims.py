"""Pods with resource claims: the time of a decision, and the daemon's memory."""

import gc
import json
import time
from collections.abc import Iterator

from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.devices.drivers import DEFAULT_DEVICE_CLASSES
from agent.core.devices.snapshot_with_device_resources import with_devices
from agent.manifests.device_selectors import device_matches_selector
from agent.model.devices import DeviceObjects, ResourceClaim
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import RESOURCE_CLAIMS_FIELD, PodResourceClaim
from agent.wire.devices import resource_claim, resource_slice
from benchmarks.cluster import Bench, Daemon
from benchmarks.mixes import UNBRAKED
from benchmarks.report import Row
from benchmarks.workloads import pending, world
from tests import device_objects as written

RUNS = 5
PODS = 1_000
FULL_NODES = 250
"""Nodes whose four GPUs are all allocated."""
LARGE = written.request(written.memory_at_least("20Gi"))


def measure() -> Iterator[Row]:
    """Yield the processor time of counting the devices and deciding. Only the first run loads the CEL library."""
    for nodes in (0, FULL_NODES):
        snapshot, objects = _world(nodes)
        beside = f"{nodes} nodes with four allocated GPUs + " if nodes else ""
        took = tuple(_seconds(snapshot, objects) for _ in range(RUNS))
        yield Row(f"decide, {beside}{PODS:,} pods that claim one GPU each: CPU time", took, "s", 1.0)


def memory(bench: Bench) -> Iterator[Row]:
    """Yield the daemon's resident memory in the cluster as it is, with one more pod that has a claim."""
    wanted = (written.gpu_class(), written.template("large", LARGE), written.claiming("train", template="large"))
    bench.stack.apply(*wanted, written.gpu_slice("bench-0", "g5.xlarge"))
    with Daemon(bench) as daemon:
        daemon.settle()
        yield Row(
            f"steady resident memory, {bench.size}, one with a ResourceClaim", (daemon.resident_mb(),), "MB", digits=0
        )
    bench.stack.control_plane.kubectl("delete", "pod", "train", "--force")


def _world(nodes: int) -> tuple[Snapshot, DeviceObjects]:
    """Return pending pods that each have their own claim with a selector, beside nodes without a free GPU."""
    pods = tuple(
        replace(pod, device_claims=(PodResourceClaim(pod.meta.name),), unsupported=(RESOURCE_CLAIMS_FIELD,))
        for pod in pending(PODS)
    )
    snapshot = replace(world(pods, nodes), settings=UNBRAKED)
    claims = [_claim(pod.meta.name) for pod in pods]
    claims += [_claim(f"{node.name}-{gpu}", node.name, gpu) for node in snapshot.nodes for gpu in range(4)]
    slices = (resource_slice(json.dumps(written.gpu_slice(n.name, "g5.12xlarge")).encode()) for n in snapshot.nodes)
    return snapshot, DeviceObjects(DEFAULT_DEVICE_CLASSES, tuple(slices), tuple(claims))


def _claim(name: str, node: str = "", gpu: int = 0) -> ResourceClaim:
    made = written.resource_claim(name, LARGE, node=node, devices=(gpu,))
    made["metadata"]["namespace"] = "default"
    return resource_claim(json.dumps(made).encode())


def _seconds(snapshot: Snapshot, objects: DeviceObjects) -> float:
    gc.collect()
    began = time.process_time()
    plan = decide(with_devices(snapshot, objects, device_matches_selector))
    took = time.process_time() - began
    assert len(plan.placements) == PODS, plan.scheduling_failures[:1]
    return took
