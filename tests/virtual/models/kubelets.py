"""The memory that pods use, the evictions and kills when a node has too little, and the metrics API.

https://kubernetes.io/docs/concepts/scheduling-eviction/node-pressure-eviction/ describes the evictions, and whom the
kernel kills if it is faster. The model is kinder than a real node, which may also hang.
"""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from agent.model import names
from agent.model.ec2 import InstanceType
from tests.virtual.models.api_server import GONE, NODES, PODS, Json, path_of, stamp
from tests.virtual.models.components import amounts, condition, requests_of
from tests.virtual.models.controllers import is_deleted, label, name_of
from tests.virtual.ordinary.site import MINUTE, Site

MIB = 1 << 20
METRICS_API = "/apis/metrics.k8s.io/v1beta1"
SYSTEM_MIB = 612
"""What a node's own system uses, and the kubelet's threshold of 100 MiB."""
PRESSURE = {"key": "node.kubernetes.io/memory-pressure", "effect": "NoSchedule"}
PRESSURE_SECONDS = 5 * MINUTE
GROWS_IN_SECONDS = 20
"""How long a restarted container takes to use its memory again."""


class Eviction(NamedTuple):
    at: float
    app: str
    node: str


class Kubelets:
    def __init__(self, site: Site, mib_of: Callable[[Json], float], *, metrics_status: int = 200) -> None:
        self.mib_of = mib_of
        """Returns what a running pod uses now."""
        self.metrics_status = metrics_status
        """How the metrics API answers: 404 without metrics-server, and 503 while that is down."""
        self.may_read_metrics = True
        """Whether the daemon has the right. The API server refuses it first, even without metrics-server."""
        self.is_scraped: Callable[[str], bool] = lambda _: True
        """Tells whether metrics-server can read the named node. It leaves out the pods of the others."""
        self.is_sudden: Callable[[Json], bool] = lambda _: False
        """Tells whether a pod grows faster than its kubelet and metrics-server look. The kernel then kills."""
        self.look_seconds = 5 * MINUTE
        self.evictions = list[Eviction]()
        self.kills = list[Eviction]()
        self._restarts = Counter[str]()
        self._backing_off = set[str]()
        self._fitted_mib = dict[str, float]()
        """By UID: what a pod used when its node last had room for all."""
        self._site, self._cluster, self._fibers = site, site.cluster, site.world.fibers
        self._running = set[str]()
        self._pressed_until = dict[str, float]()
        self._api, self._cluster.answer = self._cluster.answer, self._answer
        # kubeadm's workers have no zone label. On real nodes, such a worker got all eight pods beside an empty node.
        site.world.components.scores.ignores_zone_of = lambda node: label(node, names.NODEPOOL) is None
        site.world.components.types = self._types
        self._cluster.watchers.append(self._changed)
        self._look_at_all()

    def room_mib(self, node: str) -> float:
        """Return what the node's pods may use together."""
        return amounts(self._cluster.get(f"/{NODES}/{node}")["status"]["capacity"]).memory_bytes / MIB - SYSTEM_MIB

    def _types(self) -> dict[str, InstanceType]:
        """Return the instance types as the class is now, so that new nodes register with its reserve for the system."""
        *_, newest = self._site.world.market._made.values()
        return {kind.name: kind for kind in newest}

    def _changed(self, collection: str, event: str, pod: Json) -> None:
        if collection != PODS:
            return
        if event == GONE:
            self._running.discard(pod["metadata"]["uid"])
        elif _is_running(pod) and pod["metadata"]["uid"] not in self._running:
            self._running.add(pod["metadata"]["uid"])
            self._fibers.after(0, lambda: self._look_at(pod["spec"]["nodeName"]))

    def _look_at_all(self) -> None:
        for node in self._cluster.items(NODES):
            self._look_at(name_of(node))
        self._fibers.after(self.look_seconds, self._look_at_all)

    def _look_at(self, node: str) -> None:
        """Evict the pods that are furthest above their request, until the others fit. DaemonSets' pods are critical."""
        if self._cluster.get(f"/{NODES}/{node}") is None:
            return
        pods = list(filter(self._uses_memory, self._site.controllers.pods_on(node)))
        lacking = sum(map(self.mib_of, pods)) - self.room_mib(node)
        if lacking <= 0:
            self._fitted_mib |= {_uid(pod): self.mib_of(pod) for pod in pods if self.is_sudden(pod)}
            return
        evictable = [pod for pod in pods if _owner_kind(pod) != "DaemonSet"]
        if any(map(self.is_sudden, evictable)):
            self._kill(max(evictable, key=lambda pod: self._oom_score(pod, node)), node)
            self._look_at(node)
            return
        for pod in sorted(evictable, key=lambda pod: requests_of(pod).memory_bytes / MIB - self.mib_of(pod)):
            if lacking > 0:
                lacking -= self.mib_of(pod)
                self._evict(pod, node)
        self._pressed_until[node] = self._fibers.now + PRESSURE_SECONDS
        self._update_taint(node)
        self._fibers.after(PRESSURE_SECONDS + 1, lambda: self._update_taint(node))

    def _evict(self, pod: Json, node: str) -> None:
        """Let the pod fail. A ReplicaSet leaves it as it is, and a StatefulSet deletes it at once."""
        self.evictions.append(Eviction(self._fibers.now, label(pod, "app"), node))
        message = (
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 51200Ki. Container main was "
            f"using {round(self.mib_of(pod) * 1024)}Ki, request is {requests_of(pod).memory_bytes // MIB}Mi, has "
            "larger consumption of memory. "
        )
        unready = condition("Ready", "False") | {"lastTransitionTime": stamp(self._cluster.now())}
        status = {"phase": "Failed", "reason": "Evicted", "message": message, "conditions": [unready]}
        self._cluster.change(path_of(PODS, pod), {"status": status})
        if _owner_kind(pod) == "StatefulSet" or is_deleted(pod):
            self._cluster.remove(path_of(PODS, pod))
        else:  # the models of controllers go by this label, and would still count the pod
            self._cluster.change(path_of(PODS, pod), {"metadata": {"labels": {"app": "evicted"}}})

    def _uses_memory(self, pod: Json) -> bool:
        """Return whether the pod runs. The few MiB of Joinery's test of the network are left out."""
        is_of_story = pod["metadata"]["namespace"] != names.NAMESPACE
        return is_of_story and _is_running(pod) and _uid(pod) not in self._backing_off

    def _oom_score(self, pod: Json, node: str) -> float:
        """Return the pod's share of the node, less the share that it requests. The kernel kills the highest."""
        return (self.mib_of(pod) - requests_of(pod).memory_bytes / MIB) / self.room_mib(node)

    def _kill(self, pod: Json, node: str) -> None:
        """Kill the pod's container. It restarts in place after a growing back-off, and the node reports no pressure."""
        uid = _uid(pod)
        self.kills.append(Eviction(self._fibers.now, label(pod, "app"), node))
        self._backing_off.add(uid)
        ended = {"terminated": {"exitCode": 137, "reason": "OOMKilled", "finishedAt": stamp(self._cluster.now())}}

        def report(state: Json, *, is_ready: bool) -> None:
            if uid in self._running and not is_deleted(self._cluster.get(path_of(PODS, pod))):
                container = {"name": "main", "restartCount": self._restarts[uid], "state": state, "lastState": ended}
                ready = condition("Ready", str(is_ready)) | {"lastTransitionTime": stamp(self._cluster.now())}
                status = {"containerStatuses": [container], "conditions": [condition("PodScheduled", "True"), ready]}
                self._cluster.change(path_of(PODS, pod), {"status": status})

        def restart() -> None:
            self._restarts[uid] += 1
            report({"running": {"startedAt": stamp(self._cluster.now())}}, is_ready=True)
            self._fibers.after(GROWS_IN_SECONDS, grown)

        def grown() -> None:
            self._backing_off.discard(uid)
            self._look_at(node)

        report({"waiting": {"reason": "CrashLoopBackOff"}}, is_ready=False)
        self._fibers.after(min(10 * 2 ** self._restarts[uid], 5 * MINUTE), restart)

    def _reading_mib(self, pod: Json) -> float:
        """Return what metrics-server says of the pod. It never sees the use at which the kernel kills."""
        return self._fitted_mib.get(_uid(pod), 0) if self.is_sudden(pod) else self.mib_of(pod)

    def _update_taint(self, name: str) -> None:
        if (node := self._cluster.get(f"/{NODES}/{name}")) is not None:
            taints = [taint for taint in node["spec"].get("taints") or () if taint != PRESSURE]
            taints += [PRESSURE] if self._fibers.now < self._pressed_until[name] else []
            self._cluster.change(f"/{NODES}/{name}", {"spec": {"taints": taints}})

    def _answer(self, method: str, url: str, body: bytes | None, bearer: str = "") -> tuple[int, bytes]:
        if not url.startswith(METRICS_API):
            return self._api(method, url, body, bearer)
        is_discovery = url.partition("?")[0] == METRICS_API
        if not (is_discovery or self.may_read_metrics):
            return 403, b"forbidden"
        if self.metrics_status != 200:
            return self.metrics_status, b"not served"
        if not url.startswith(f"{METRICS_API}/pods"):
            return (200, b"{}") if is_discovery else self._api(method, url, body, bearer)
        items = [
            {
                "metadata": {"namespace": "default", "name": name_of(pod)},
                "containers": [{"name": "main", "usage": {"memory": f"{round(self._reading_mib(pod) * 1024)}Ki"}}],
            }
            for pod in filter(self._uses_memory, self._cluster.objects[PODS].values())
            if self.is_scraped(pod["spec"]["nodeName"])
        ]
        return 200, msgspec.json.encode({"metadata": {}, "items": items})


def _uid(pod: Json) -> str:
    return pod["metadata"]["uid"]


def _is_running(pod: Json) -> bool:
    return pod.get("status", {}).get("phase") == "Running"


def _owner_kind(pod: Json) -> str:
    return next((owner["kind"] for owner in pod["metadata"].get("ownerReferences") or ()), "")
