"""`joinery cost` on untidy fixed workers before an installation, beside the previous release in the same run.

Workloads have one to six replicas. Some lack requests, and some have an anti-affinity, a spread or a budget.
"""

import random
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from agent.model import names
from agent.sim import sandbox
from agent.sim.apiserver.resources import BY_KIND
from benchmarks.previous_release import ROOT, Run, previous_tree, run
from benchmarks.report import RATIO, Row

RUNS = {3: 3, 30: 3, 100: 3, 300: 1}
"""By the number of workers."""
TYPE, ROOM = "m5.2xlarge", {"cpu": "8", "memory": "31000Mi", "pods": "110", "ephemeral-storage": "40Gi"}
SINCE = "2026-12-01T00:00:00Z"


def measure() -> Iterator[Row]:
    """Yield the processor time until the bill, the first saving and the end, and that of the previous release."""
    with previous_tree() as previous, tempfile.TemporaryDirectory(prefix="joinery-bench-") as name:
        for workers, runs in RUNS.items():
            with sandbox.Sandbox(Path(name, str(workers)), fixed=(), bare=True, installed=False) as box:
                what = f"joinery cost, {workers} workers + {_fill(box, workers):,} pods"
                environment = box.environment | {"KUBECONFIG": str(box.kubeconfig)}
                pairs = [[run(tree, ["cost"], environment) for tree in (previous, ROOT)] for _ in range(runs)]
            yield Row(f"{what}: until the cost is printed", tuple(now.lines[0][0] for _, now in pairs), "s")
            yield Row(f"{what}: until the first saving is printed", tuple(_saving(now)[0] for _, now in pairs), "s")
            yield Row(f"{what}: until the end", tuple(now.seconds for _, now in pairs), "s")
            yield Row(f"{what}: the previous release", tuple(then.seconds for then, _ in pairs), "s")
            shares = tuple(_saving(now)[0] / then.seconds for then, now in pairs)
            yield Row(f"{what}: first saving, relative to the previous release", shares, RATIO)
            differing = tuple(float(_saving(then)[1] != _saving(now)[1]) for then, now in pairs)
            yield Row(f"{what}: first saving differs between the releases", differing, "runs", 0, digits=0)


def _saving(done: Run) -> tuple[float, str]:
    """Return the processor seconds until the first saving was printed, and its amount; or the end, if there is none."""
    found = ((seconds, re.match(r"Save .*?(\$[\d,]+)", line)) for seconds, line in done.lines)
    return next(((seconds, amount[1]) for seconds, amount in found if amount), (done.seconds, ""))


def _fill(box: sandbox.Sandbox, workers: int) -> int:
    """Stop the simulated controllers, store the workers with six workloads for each, and return the number of pods."""
    box.controllers.__exit__(None, None, None)
    box.machine_runner.__exit__(None, None, None)
    _add_workers(box, workers)
    dice = random.Random(1)
    return sum(_add_workload(box, number, dice, workers) for number in range(6 * workers))


def _add_workers(box: sandbox.Sandbox, count: int) -> None:
    box._create_roles()  # noqa: SLF001 - a sandbox makes them only for machines that it boots
    box.ec2.account(vcpus=8 * count)
    with box.aws_client("ec2") as ec2:
        for number in range(count):
            zone, name = sandbox.ZONES[2 * number // count], f"w{number}"
            [instance] = ec2.run_instances(
                ImageId=sandbox.IMAGE,
                InstanceType=TYPE,
                MinCount=1,
                MaxCount=1,
                SubnetId=box.seeded["subnets"][zone],
                IamInstanceProfile={"Name": sandbox.WORKER_PROFILE},
                SecurityGroupIds=[box.seeded["securityGroup"]],
            )["Instances"]
            labels = {names.HOSTNAME: name, names.ARCH: "amd64", names.OS: "linux", names.INSTANCE_TYPE: TYPE}
            status = {
                "capacity": ROOM,
                "allocatable": ROOM,
                "addresses": [{"type": "InternalIP", "address": instance["PrivateIpAddress"]}],
                "nodeInfo": {"kubeletVersion": "v1.35.0", "osImage": "Ubuntu 24.04 LTS", "architecture": "amd64"},
                "conditions": _true("Ready"),
            }
            spec = {"providerID": f"aws:///{zone}/{instance['InstanceId']}"}
            _put(box, "Node", {"name": name, "labels": labels | {names.ZONE: zone}}, spec, status)


def _add_workload(box: sandbox.Sandbox, number: int, dice: random.Random, workers: int) -> int:
    """Store a Deployment with all that belongs to it, and return the number of its pods."""
    name, replicas = f"app{number}", min(workers, dice.choice([1, 1, 2, 2, 3, 6]))
    meta, labels = {"name": name, "namespace": f"team{number // 12}"}, {"app": name}
    selector = {"matchLabels": labels}
    requests = {"cpu": f"{dice.choice([50, 100, 250, 500])}m", "memory": f"{128 << dice.randrange(5)}Mi"}
    container = {"name": "c", "image": f"shop/{name}:1", "resources": {"requests": requests} if number % 5 else {}}
    spec: dict[str, Any] = {"containers": [container | {"ports": [{"containerPort": 80}]}]}
    by_node = {"labelSelector": selector, "topologyKey": names.HOSTNAME}
    if number % 7 == 0:
        spec["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [by_node]}}
    if number % 7 == 1:
        spec["topologySpreadConstraints"] = [by_node | {"maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}]

    _put(box, "Namespace", {"name": meta["namespace"]}, {}, {"phase": "Active"})
    wanted = {"replicas": replicas, "selector": selector, "template": {"metadata": {"labels": labels}, "spec": spec}}
    ready = dict.fromkeys(("replicas", "readyReplicas", "availableReplicas", "updatedReplicas"), replicas)
    owned = _put(box, "Deployment", meta, wanted, ready)
    owned = _put(box, "ReplicaSet", meta | owned | {"name": f"{name}-abc", "labels": labels}, wanted, ready)
    if number % 3:
        _put(box, "Service", meta, {"selector": labels, "ports": [{"port": 80}], "type": "ClusterIP"}, {})
    if number % 4 == 0 and replicas > 1:
        healthy = {"currentHealthy": replicas, "desiredHealthy": replicas - 1, "expectedPods": replicas}
        budget = {"selector": selector, "maxUnavailable": 1}
        _put(box, "PodDisruptionBudget", meta, budget, healthy | {"disruptionsAllowed": 1})
    running = {"phase": "Running", "startTime": SINCE, "conditions": _true("PodScheduled", "Ready")}
    for node in dice.sample(range(workers), replicas):
        own = {"name": f"{name}-abc-{node}", "labels": labels | {names.POD_TEMPLATE_HASH: "abc"}}
        _put(box, "Pod", meta | owned | own, spec | {"nodeName": f"w{node}"}, running)
    return replicas


def _true(*conditions: str) -> list[dict[str, str]]:
    return [{"type": kind, "status": "True", "lastTransitionTime": SINCE} for kind in conditions]


def _put(box: sandbox.Sandbox, kind: str, meta: dict, spec: dict, status: dict) -> dict:
    """Store an object as it is, and return the metadata of those that it owns."""
    served, uid = BY_KIND[kind], f"{kind}-{meta['name']}"
    about = {"apiVersion": served.api_version, "kind": kind}
    metadata = meta | {"uid": uid, "generation": 1, "creationTimestamp": SINCE}
    observed = status | {"observedGeneration": 1}
    box.server.api.store.put(served.collection, about | {"metadata": metadata, "spec": spec, "status": observed})
    return {"ownerReferences": [about | {"name": meta["name"], "uid": uid, "controller": True}]}
