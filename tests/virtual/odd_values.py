"""Extreme values that the API server accepts, as merge patches for one pod or one Node."""

import random

from agent.model import names
from tests.virtual.models.api_server import Json

INT32, INT64 = 2**31 - 1, 2**63 - 1
TIMES = (
    *("0000-01-01T00:00:00Z", "0001-01-01T00:00:01Z", "1969-12-31T23:59:59Z", "1970-01-01T00:00:00Z"),
    *("2099-01-01T00:00:00Z", "2262-04-12T00:00:00Z", "8999-12-31T23:59:59Z", "9999-12-31T23:59:59Z"),
    "10000-01-01T09:59:59Z",  # the server's own form of 9999-12-31T23:59:59-10:00
)
AMOUNTS = ("0", "1n", "1m", "1", "1Ki", "1Gi", "1Pi", "8Ei", str(INT64), "1e18", "1e400")
COUNTS = ("0", "1", str(INT32), str(INT64))
LABELS = ("", "0", "true", "9" * 63, "1e308", "nan", "a.b", "drained", "waiting", "idle", "spot", "reserved")
TEXTS = (*TIMES, *LABELS, "-1", "9" * 5000, "²", "٣", "2562047h", "1ns", "9999-12-31T23:59:59-23:59", "0001-01-01")
TEXTS += ("{", "[]", "null", "{0}%s`", "\x00\x1b[2J\n", "false")
NODE_LABELS = (
    *(names.ARCH, names.OS, names.HOSTNAME, names.ZONE, names.ZONE_ID, names.REGION, names.INSTANCE_TYPE),
    *(names.NODEPOOL, names.NODECLASS, names.CAPACITY_TYPE, names.REGISTERED, names.INITIALIZED, names.RESERVATION),
    *(names.INSTANCE_MEMORY, names.LOCAL_NVME, names.USER_DATA_STARTED, names.JOIN_STARTED, names.BAKED),
    *(
        names.EXCLUDE_FROM_LOAD_BALANCERS,
        names.DO_NOT_SYNC_TAINTS,
        names.PARTITION,
        names.REPLACE_LABEL,
        names.CONTROL_PLANE,
    ),
)
TAINTS = (names.FINISHING_TAINT, *names.SOFT_TAINTS, names.DISRUPTED_TAINT, names.DISRUPTING_TAINT)
TAINTS += (names.UNREGISTERED_TAINT, names.TEST_NODE, "node.kubernetes.io/memory-pressure", "example.com/odd")
CONDITIONS = ("MemoryPressure", "DiskPressure", "NetworkUnavailable", "KernelDeadlock", "AcceleratedHardwareReady")


class Odd(random.Random):
    """Draws patches. Each field is odd in about half of them."""

    def some(self, fields: Json, share: float = 0.5) -> Json:
        return {key: value for key, value in fields.items() if self.random() < share}

    def time(self) -> str:
        return self.choice(TIMES)

    def amounts(self) -> Json:
        sizes = {name: self.choice(AMOUNTS) for name in ("cpu", "memory", "ephemeral-storage", "hugepages-2Mi")}
        return self.some(sizes | {"nvidia.com/gpu": self.choice(COUNTS)})

    def annotations(self, keys: frozenset[str]) -> Json:
        return self.some({key: self.choice(TEXTS) for key in sorted(keys)}, 0.3)

    def condition(self, kind: str, *reasons: str) -> Json:
        about = {"reason": self.choice((*reasons, self.choice(TEXTS))), "message": self.choice(TEXTS)}
        dated = self.some({"lastTransitionTime": self.time(), "observedGeneration": INT64}, 0.8)
        return {"type": kind, "status": self.choice(("True", "False", "Unknown"))} | about | dated

    def node(self) -> Json:
        conditions = [self.condition("Ready"), *(self.condition(one, "XID" + "9" * 5000) for one in CONDITIONS)]
        status = {
            "capacity": self.amounts() | self.some({"pods": self.choice(COUNTS)}),
            "allocatable": self.amounts() | self.some({"pods": self.choice(COUNTS)}),
            "conditions": conditions[: self.randint(1, len(conditions))],
            "nodeInfo": {"kubeletVersion": self.choice(("", "v0.0.0", "v999.999.0", "v1." + "9" * 5000, "v٣.²"))},
            "addresses": [{"type": "InternalIP", "address": self.choice(TEXTS)}],
        }
        effects = ("NoSchedule", "PreferNoSchedule")
        taints = [{"key": self.choice(TAINTS), "value": self.choice(LABELS), "effect": self.choice(effects)}]
        labels = self.some({key: self.choice(LABELS) for key in NODE_LABELS}, 0.15)
        return {
            "metadata": self.some({"labels": labels, "annotations": self.annotations(names.NODE_ANNOTATIONS)}, 0.7),
            "spec": self.some({"taints": taints, "unschedulable": True}, 0.3),
            "status": self.some(status),
        }

    def pod(self) -> Json:
        keys = (names.POD_TEMPLATE_HASH, names.CONTROLLER_REVISION_HASH, "scheduling.x-k8s.io/pod-group")
        labels = self.some({key: self.choice(LABELS) for key in (*keys, names.RECORDED_WORKLOAD)}, 0.3)
        metadata = {"labels": labels, "annotations": self.annotations(names.POD_ANNOTATIONS)}
        return {"metadata": self.some(metadata, 0.7), "spec": self.pod_spec(), "status": self.pod_status()}

    def pod_spec(self) -> Json:
        amounts = self.amounts()
        container = {"name": "main", "image": self.choice(("a", "9" * 5000)), "resources": {"requests": amounts}}
        container["resources"] |= self.some({"limits": amounts | {"memory": str(INT64)}})
        container |= self.some({"ports": [{"containerPort": 65535, "hostPort": 65535}]})
        own = {
            "labelSelector": {"matchLabels": {"app": "odd"}},
            "topologyKey": self.choice((names.ZONE, names.HOSTNAME)),
        }
        spread = own | {"maxSkew": self.choice((1, INT32)), "minDomains": INT32, "whenUnsatisfiable": "DoNotSchedule"}
        number = self.choice(("0", "9" * 63, str(INT64)))
        compared = {"key": names.INSTANCE_MEMORY, "operator": self.choice(("Gt", "Lt")), "values": [number]}
        required = "requiredDuringSchedulingIgnoredDuringExecution"
        affinity = {"nodeAffinity": {required: {"nodeSelectorTerms": [{"matchExpressions": [compared]}]}}}
        rare = {
            "initContainers": [container | {"name": "init"} | self.some({"restartPolicy": "Always"})],
            "overhead": self.amounts(),
            "resources": {"requests": {"memory": self.choice(AMOUNTS)}},
            "topologySpreadConstraints": [spread],
            "affinity": self.some(affinity | {"podAntiAffinity": {required: [own]}, "podAffinity": {required: [own]}}),
            "nodeSelector": {self.choice(NODE_LABELS): self.choice(LABELS)},
            "tolerations": [{"key": "a", "operator": "Gt", "value": str(INT64)}, {"operator": "Exists"}],
            "restartPolicy": self.choice(("Never", "OnFailure")),
        }
        usual = {
            "containers": [container],
            "terminationGracePeriodSeconds": self.choice((0, INT32, 10**10, 10**12, INT64)),
            "priority": self.choice((-(2**31), 10**9, 2 * 10**9 + 1000)),
        }
        return self.some(rare, 0.2) | self.some(usual)

    def pod_status(self) -> Json:
        end = {"exitCode": self.choice((-(2**31), 0, 137, INT32)), "startedAt": self.time(), "finishedAt": self.time()}
        end |= {"reason": self.choice(("OOMKilled", "Error")), "message": self.choice(TEXTS)}
        waiting = {"reason": self.choice(("CrashLoopBackOff", "ErrImagePull", "")), "message": self.choice(TEXTS)}
        state = self.choice(({"running": {"startedAt": self.time()}}, {"terminated": end}, {"waiting": waiting}))
        given = {"resources": {"requests": self.amounts()}, "allocatedResources": self.some({"memory": "-1"}, 0.2)}
        container = {"name": "main", "state": state, "lastState": {"terminated": end}} | self.some(given, 0.7)
        container["restartCount"] = self.choice((0, 3, INT32))
        used = self.choice(("0", "9" * 15 + "Gi", "9" * 15 + "e9"))
        evicted = f"The node was low on resource: memory. Container main was using {used}, request is {used[1:] or 0}, "
        conditions = [self.condition("Ready"), self.condition("PodResizePending", "Infeasible", "Deferred")]
        status = {
            "startTime": self.time(),
            "conditions": [*conditions, self.condition("PodScheduled", "Unschedulable")],
            "containerStatuses": [container],
        }
        rare = {"initContainerStatuses": [container | {"name": "init"}], "nominatedNodeName": "no-such-node"} | given
        ended = {"phase": self.choice(("Failed", "Running")), "reason": "Evicted", "message": evicted}
        return self.some(status, 0.6) | self.some(rare, 0.2) | (ended if self.random() < 0.2 else {})
