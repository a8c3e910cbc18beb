"""The objects of a cluster in use, at any size: workloads with Services, budgets and volumes, and nodes that drain.

Both the number of workloads and the size of the largest grow with the cluster, and all are in one namespace. So a rule
that walks through a workload or a namespace for each pod shows as quadratic time.
"""

import random
from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from itertools import accumulate
from typing import Any

from agent.model import names
from benchmarks.planning import CLASS, POOL
from benchmarks.workloads import NOW, ZONES

Json = dict[str, Any]
YESTERDAY = (NOW - timedelta(days=1)).isoformat()
DRAIN_BEGAN = (NOW - timedelta(seconds=90)).isoformat()
INSTANCE_TYPE = "m5.2xlarge"
ROOM = {"cpu": "7900m", "memory": "29Gi", "pods": "110", "ephemeral-storage": "17Gi"}
EBS = "ebs.csi.aws.com"


def objects(nodes: int) -> Iterator[Json]:
    """Yield a cluster with about 20 pods on each node, and a workload for every two nodes. One node in 25 drains."""
    chance = random.Random(1)
    disruption = {"consolidationPolicy": "WhenEmptyOrUnderutilized", "consolidateAfter": "0s"}
    yield POOL | {"spec": POOL["spec"] | {"disruption": disruption}}
    yield CLASS
    workloads = range(nodes // 2)
    popularity = list(accumulate(1 / (number + 1) for number in workloads))
    homes = defaultdict[int, list[int]](list)
    for node in range(nodes):
        yield from _node_and_claim(node, is_draining=node % 25 == 0)
        for workload in chance.choices(workloads, cum_weights=popularity, k=chance.randint(14, 26)):
            homes[workload].append(node)
    for workload, its_nodes in homes.items():
        yield from _workload(workload, its_nodes)


def _object(version: str, kind: str, name: str, meta: Json, **parts: Json) -> Json:
    metadata = {"name": name, "uid": f"{kind}-{name}", "creationTimestamp": YESTERDAY, **meta}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **parts}


def _conditions(*kinds: str) -> list[Json]:
    return [{"type": kind, "status": "True", "reason": kind, "lastTransitionTime": YESTERDAY} for kind in kinds]


def _zone(node: int) -> str:
    return ZONES[node % len(ZONES)]


def _node_and_claim(number: int, *, is_draining: bool) -> Iterator[Json]:
    name = f"i-{number}"
    provider = {"providerID": f"aws:///{_zone(number)}/{name}"}
    labels = {names.NODEPOOL: "default", names.INSTANCE_TYPE: INSTANCE_TYPE, names.CAPACITY_TYPE: "on-demand"}
    labels |= {names.ZONE: _zone(number), names.ARCH: "amd64", names.OS: "linux"}
    size = {"capacity": ROOM, "allocatable": ROOM}
    claim_meta: Json = {"labels": labels, "finalizers": [names.TERMINATION_FINALIZER]}
    node_meta: Json = {"labels": labels | {names.HOSTNAME: name, names.INITIALIZED: "true"}}
    node_spec: Json = dict(provider)
    if is_draining:
        claim_meta["deletionTimestamp"] = DRAIN_BEGAN
        node_spec |= {"unschedulable": True, "taints": [{"key": names.DISRUPTED_TAINT, "effect": "NoSchedule"}]}
        if number % 2:
            node_meta["labels"][names.EXCLUDE_FROM_LOAD_BALANCERS] = "karpenter"
            node_meta["annotations"] = {names.EXCLUDED_AT: DRAIN_BEGAN}
    spec = {"nodeClassRef": POOL["spec"]["template"]["spec"]["nodeClassRef"], "requirements": []}
    status = provider | size | {"nodeName": name, "conditions": _conditions("Launched", "Registered", "Initialized")}
    yield _object("karpenter.sh/v1", "NodeClaim", f"default-{number}", claim_meta, spec=spec, status=status)
    yield _object("v1", "Node", name, node_meta, spec=node_spec, status=size | {"conditions": _conditions("Ready")})


def _workload(number: int, nodes: list[int]) -> Iterator[Json]:
    """Yield a workload with one pod on each of the nodes. The second largest is an ingress, the tenth a database."""
    name = f"app-{number}"
    labels = {"release": "shop", "app": name}
    selector = {"matchLabels": labels}
    namespaced = {"namespace": "default"}
    kind = "StatefulSet" if number % 10 == 9 else "ReplicaSet"
    requests = {"cpu": f"{100 * (1 + number % 3)}m", "memory": f"{256 * (1 + number % 4)}Mi"}
    spec: Json = {"containers": [{"name": "app", "image": "app", "resources": {"requests": requests}}]}
    if number % 7 == 5:
        zonal = {"topologyKey": names.ZONE, "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
        spec["topologySpreadConstraints"] = [zonal | {"labelSelector": selector}]
    elif number % 7 == 6:
        apart = {"weight": 1, "podAffinityTerm": {"topologyKey": names.HOSTNAME, "labelSelector": selector}}
        spec["affinity"] = {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [apart]}}
    wanted = {"replicas": len(nodes), "selector": selector, "template": {"metadata": {"labels": labels}, "spec": spec}}
    yield _object("apps/v1", kind, name, namespaced, spec=wanted, status={"replicas": len(nodes)})

    service: Json = {"selector": labels, "ports": [{"port": 80}]}
    if number == 1:
        service |= {"type": "LoadBalancer", "externalTrafficPolicy": "Local"}
        service["ports"][0]["nodePort"] = 30080
    yield _object("v1", "Service", name, namespaced, spec=service)
    if number % 2 == 0:
        budget = {"selector": selector, "maxUnavailable": 0 if number % 100 == 98 else 1}
        yield _object("policy/v1", "PodDisruptionBudget", name, namespaced, spec=budget)

    owner = {"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": f"{kind}-{name}", "controller": True}
    meta = namespaced | {"labels": labels, "ownerReferences": [owner]}
    status = {"phase": "Running", "conditions": _conditions("Ready")}
    for replica, node in enumerate(nodes):
        pod = f"{name}-{replica}"
        placed = spec | {"nodeName": f"i-{node}"}
        if kind == "StatefulSet":
            placed["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": pod}}]
            yield from _volume(pod, node)
        yield _object("v1", "Pod", pod, meta, spec=placed, status=status)


def _volume(name: str, node: int) -> Iterator[Json]:
    in_zone = {"matchExpressions": [{"key": names.ZONE, "operator": "In", "values": [_zone(node)]}]}
    volume = {
        "csi": {"driver": EBS, "volumeHandle": name},
        "claimRef": {"namespace": "default", "name": name},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [in_zone]}},
    }
    claim = {"volumeName": name, "accessModes": ["ReadWriteOnce"]}
    attachment = {"attacher": EBS, "nodeName": f"i-{node}", "source": {"persistentVolumeName": name}}
    yield _object("v1", "PersistentVolume", name, {}, spec=volume)
    yield _object("v1", "PersistentVolumeClaim", name, {"namespace": "default"}, spec=claim, status={"phase": "Bound"})
    yield _object("storage.k8s.io/v1", "VolumeAttachment", name, {}, spec=attachment)
