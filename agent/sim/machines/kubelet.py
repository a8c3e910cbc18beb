"""The kubelet of a machine that has joined: sends heartbeats, starts and stops pods, and reports their status."""

import time
from datetime import datetime
from typing import Any, Final

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError, NotFound
from agent.model.times import format_micro_time, rfc3339
from agent.sim.aws.subprocess_client import ListedInstance
from agent.sim.machines.boot import JoinedNode, Pauses
from agent.sim.machines.environment import NODES, PODS, MachineEnvironment
from agent.sim.machines.hardware import node_status
from agent.sim.machines.pod_failures import is_probe_dropped, unpullable_image

NAMESPACE: Final = "kube-node-lease"
LEASE_SECONDS: Final = 40

Manifest = dict[str, Any]


class Kubelet:
    """The simulated kubelet of one node. It makes every API call with the node's own certificate."""

    def __init__(self, machine: ListedInstance, joined: JoinedNode, world: MachineEnvironment) -> None:
        self._machine = machine
        self._script = joined.script
        self._api: KubeApi = joined.api
        self._world = world
        self._next_heartbeat_at = 0.0
        self._network_at = time.monotonic() + world.pace.network
        self._since: dict[str, float] = {}
        """When each pod was first seen waiting to start or stop, as monotonic time. Keys: "UID start", "UID stop"."""
        self._addresses = 1

    @property
    def name(self) -> str:
        """The node's name."""
        return self._script.node_name

    def run(self) -> Pauses:
        """Send heartbeats and start and stop pods, for as long as the caller resumes this generator."""
        while True:
            try:
                self._beat()
                self._sync_pods()
            except KubeError:
                # Like kubelet, retry the failed step in the next iteration.
                yield self._world.pace.retry
            yield self._world.pace.tick

    def _beat(self) -> None:
        """Report the node ready once its pod network has started, and renew its Lease if a heartbeat is due."""
        node, now = self._world.seen.get(NODES, self.name), time.monotonic()
        if node is not None and not _is_ready(node) and now >= self._network_at:
            self._api.merge_patch(api_paths.status(api_paths.nodes(self.name)), self._status())
        if now < self._next_heartbeat_at:
            return
        self._renew_lease()
        self._next_heartbeat_at = now + self._world.pace.heartbeat

    def _status(self) -> dict[str, object]:
        return {"status": node_status(self._machine, self._script, self._world.clock())}

    def _renew_lease(self) -> None:
        """Renew the node's Lease, creating it if it does not exist."""
        spec = {
            "holderIdentity": self.name,
            "leaseDurationSeconds": LEASE_SECONDS,
            "renewTime": format_micro_time(self._world.clock()),
        }
        try:
            self._api.merge_patch(api_paths.leases(NAMESPACE, self.name), {"spec": spec})
        except NotFound:
            body = {
                "apiVersion": "coordination.k8s.io/v1",
                "kind": "Lease",
                "metadata": {"name": self.name, "namespace": NAMESPACE},
                "spec": spec,
            }
            self._api.create(api_paths.leases(NAMESPACE), body)

    def _sync_pods(self) -> None:
        """Start the node's new pods and remove those that are being deleted, each after its simulated delay."""
        mine = [p for p in self._world.seen.items(PODS) if p["spec"].get("nodeName") == self.name]
        for pod in mine:
            if pod["metadata"].get("deletionTimestamp"):
                if self._waited(pod, "stop", self._world.pace.pod_stop):
                    self._remove_pod(pod)
            elif not is_started(pod) and self._waited(pod, "start", self._world.pace.pod_start):
                self._started(pod)
        uids = {str(p["metadata"]["uid"]) for p in mine}
        self._since = {key: at for key, at in self._since.items() if key.partition(" ")[0] in uids}

    def _waited(self, pod: Manifest, what: str, seconds: float) -> bool:
        """Return whether ``seconds`` have passed since the first call for this pod and ``what`` (start or stop)."""
        now = time.monotonic()
        return now - self._since.setdefault(f"{pod['metadata']['uid']} {what}", now) >= seconds

    def _started(self, pod: Manifest) -> None:
        """Give the pod an IP address and report it as running and ready, unless an obstacle keeps it from that."""
        image = unpullable_image(pod, self._machine, self._script)
        if image and pod.get("status", {}).get("containerStatuses"):
            return  # reported already
        self._addresses += 1
        octets = self._machine.private_ip.split(".")
        pod_ip = f"10.244.{octets[-1]}.{self._addresses % 250 + 2}"
        status = running_status(pod, self._machine.private_ip, pod_ip, self._world.clock())
        if image:
            status = _without_image(status, image)
        elif is_probe_dropped(pod, self._machine, self._world):
            status = _unready(status)
        path = api_paths.status(api_paths.pods(pod["metadata"]["namespace"], pod["metadata"]["name"]))
        try:
            self._world.seen.wrote(PODS, self._api.merge_patch(path, {"status": status}))
        except NotFound:
            return  # deleted meanwhile

    def _remove_pod(self, pod: Manifest) -> None:
        """Delete the pod without a grace period, as kubelet does once its containers have stopped."""
        namespace, name, uid = (str(pod["metadata"][k]) for k in ("namespace", "name", "uid"))
        try:
            self._api.delete(api_paths.pods(namespace, name), uid=uid, grace_seconds=0)
        except NotFound:
            return
        self._world.seen.deleted(PODS, f"{namespace}/{name}", uid)


def _is_ready(node: dict[str, Any]) -> bool:
    conditions = node.get("status", {}).get("conditions") or ()
    return any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)


def is_started(pod: Manifest) -> bool:
    """Return whether the pod is running or has finished."""
    return pod.get("status", {}).get("phase") in {"Running", "Succeeded", "Failed"}


def running_status(pod: Manifest, host_ip: str, pod_ip: str, now: datetime) -> Manifest:
    """Return the pod's status with all its containers started and ready."""
    stamp = rfc3339(now)
    scheduled = next((c for c in pod.get("status", {}).get("conditions", ()) if c["type"] == "PodScheduled"), None)
    scheduled_condition = scheduled or {"type": "PodScheduled", "status": "True", "lastTransitionTime": stamp}
    ready = [
        {"type": kind, "status": "True", "lastTransitionTime": stamp}
        for kind in ("PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady")
    ]
    return {
        "phase": "Running",
        "conditions": [scheduled_condition, *ready],
        "hostIP": host_ip,
        "hostIPs": [{"ip": host_ip}],
        "podIP": pod_ip,
        "podIPs": [{"ip": pod_ip}],
        "startTime": stamp,
        "containerStatuses": [_running_container_status(c, stamp) for c in pod["spec"]["containers"]],
    }


def _unready(status: Manifest) -> Manifest:
    """Return a running pod's status with no container ready."""
    conditions = [c | {"status": "False"} if c["type"].endswith("Ready") else c for c in status["conditions"]]
    containers = [one | {"ready": False, "started": False} for one in status["containerStatuses"]]
    return status | {"conditions": conditions, "containerStatuses": containers}


def _without_image(status: Manifest, image: str) -> Manifest:
    """Return a running pod's status changed to that of a pod whose image a registry refuses."""
    message = f'failed to pull image "{image}": authorization failed: no basic auth credentials'
    waiting = {"imageID": "", "containerID": "", "state": {"waiting": {"reason": "ErrImagePull", "message": message}}}
    status = _unready(status)
    return status | {"phase": "Pending", "containerStatuses": [one | waiting for one in status["containerStatuses"]]}


def _running_container_status(container: Manifest, stamp: str) -> Manifest:
    return {
        "name": container["name"],
        "image": container.get("image", ""),
        "imageID": container.get("image", ""),
        "containerID": f"containerd://{container['name']}",
        "ready": True,
        "started": True,
        "restartCount": 0,
        "state": {"running": {"startedAt": stamp}},
    }
