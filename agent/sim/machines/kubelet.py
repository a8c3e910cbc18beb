"""The simulated kubelet of a node in the sandbox, Joinery's simulated AWS and cluster.

Joinery waits for nodes to become Ready, and for pods to start and to terminate. So this kubelet writes what a real one
would: the Node's status, its Lease, and the status of its pods. But it runs no containers. A pod becomes ready after a
short delay, unless ``pod_failures`` says that it would fail, and a deleted pod is removed after another delay.

It takes over once ``boot`` has registered the Node.
"""

import time
from datetime import datetime
from typing import Any, Final, Literal

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError, NotFound
from agent.model.times import format_micro_time, rfc3339
from agent.sim.aws.subprocess_client import ListedInstance
from agent.sim.machines.boot import JoinedNode, Pauses
from agent.sim.machines.environment import NODES, PODS, MachineEnvironment
from agent.sim.machines.hardware import node_status
from agent.sim.machines.pod_failures import POD_NETWORK_PREFIX, is_probe_dropped, unpullable_image

_LEASE_NAMESPACE: Final = "kube-node-lease"
_LEASE_DURATION_SECONDS: Final = 40
"""The real kubelet's default."""

Manifest = dict[str, Any]
_PodAction = Literal["start", "stop"]


class Kubelet:
    """The kubelet of one node. It reads from the shared cache, and writes with the node's own certificate."""

    # tests/real/karpenter/machines.py subclasses this, and overrides several of the private methods.

    def __init__(self, instance: ListedInstance, joined: JoinedNode, environment: MachineEnvironment) -> None:
        self._instance = instance
        self._script = joined.script
        self._api: KubeApi = joined.api
        self._environment = environment
        self._pod_ip_counter = 1

        # These are times of ``time.monotonic``.
        self._next_heartbeat_at = 0.0
        self._network_ready_at = time.monotonic() + environment.timings.network
        self._waiting_since: dict[tuple[str, _PodAction], float] = {}
        """When each pod was first seen waiting to start or to stop, by its UID and that action."""

    @property
    def name(self) -> str:
        """The node's name."""
        return self._script.node_name

    def run(self) -> Pauses:
        """Run for as long as the caller resumes this generator. It yields the seconds to wait, instead of sleeping."""
        while True:
            try:
                self._sync_node()
                self._sync_pods()
            except KubeError:
                # Like the real kubelet, retry the failed step in the next iteration.
                yield self._environment.timings.retry
            yield self._environment.timings.tick

    def _sync_node(self) -> None:
        """Report the node ready once its pod network has started, and renew its Lease if a heartbeat is due."""
        node = self._environment.cache.get(NODES, self.name)
        now = time.monotonic()
        # This also restores a node that was marked Unknown because it missed its heartbeats.
        if node is not None and not _is_ready(node) and now >= self._network_ready_at:
            self._api.merge_patch(api_paths.status(api_paths.nodes(self.name)), self._ready_status_patch())

        if now >= self._next_heartbeat_at:
            self._renew_lease()
            self._next_heartbeat_at = now + self._environment.timings.heartbeat

    def _ready_status_patch(self) -> dict[str, object]:
        return {"status": node_status(self._instance, self._script, self._environment.clock())}

    def _renew_lease(self) -> None:
        """Renew the node's Lease, creating it if it does not exist."""
        spec = {
            "holderIdentity": self.name,
            "leaseDurationSeconds": _LEASE_DURATION_SECONDS,
            "renewTime": format_micro_time(self._environment.clock()),
        }
        try:
            self._api.merge_patch(api_paths.leases(_LEASE_NAMESPACE, self.name), {"spec": spec})
        except NotFound:
            lease = {
                "apiVersion": "coordination.k8s.io/v1",
                "kind": "Lease",
                "metadata": {"name": self.name, "namespace": _LEASE_NAMESPACE},
                "spec": spec,
            }
            self._api.create(api_paths.leases(_LEASE_NAMESPACE), lease)

    def _sync_pods(self) -> None:
        """Start the node's new pods and remove its terminating ones, each after its simulated delay."""
        timings = self._environment.timings
        pods = [pod for pod in self._environment.cache.items(PODS) if pod["spec"].get("nodeName") == self.name]
        for pod in pods:
            if pod["metadata"].get("deletionTimestamp"):
                if self._has_waited(pod, "stop", timings.pod_stop):
                    self._remove_pod(pod)
            elif not _has_started(pod) and self._has_waited(pod, "start", timings.pod_start):
                self._start_pod(pod)

        # Forget the pods that no longer exist.
        uids = {pod["metadata"]["uid"] for pod in pods}
        self._waiting_since = {(uid, action): at for (uid, action), at in self._waiting_since.items() if uid in uids}

    def _has_waited(self, pod: Manifest, action: _PodAction, seconds: float) -> bool:
        """Return whether ``seconds`` have passed since the first call for this pod and action."""
        now = time.monotonic()
        waiting_since = self._waiting_since.setdefault((pod["metadata"]["uid"], action), now)
        return now - waiting_since >= seconds

    def _start_pod(self, pod: Manifest) -> None:
        """Give the pod an IP address, and report it as running and ready, or else report its simulated failure."""
        failed_image = unpullable_image(pod, self._instance, self._script)
        # A pod without its image stays Pending, so it comes here at every tick. Report the failure only once.
        if failed_image and pod.get("status", {}).get("containerStatuses"):
            return

        status = running_status(pod, self._instance.private_ip, self._allocate_pod_ip(), self._environment.clock())
        if failed_image:
            status = _with_image_pull_error(status, failed_image)
        elif is_probe_dropped(pod, self._instance, self._environment):
            status = _with_unready_containers(status)  # for good, because a Running pod is not checked again

        path = api_paths.status(api_paths.pods(pod["metadata"]["namespace"], pod["metadata"]["name"]))
        try:
            # Update the cache at once, so that the next tick does not start the pod again.
            self._environment.cache.wrote(PODS, self._api.merge_patch(path, {"status": status}))
        except NotFound:
            return  # the pod was deleted meanwhile

    def _allocate_pod_ip(self) -> str:
        """Return the next address in the node's /24 of the pod network, such as 10.244.17.4 on the node x.x.x.17.

        Addresses repeat after 250 pods, and between nodes whose own addresses end in the same number.
        """
        self._pod_ip_counter += 1
        node_octet = self._instance.private_ip.split(".")[-1]
        return f"{POD_NETWORK_PREFIX}.{node_octet}.{self._pod_ip_counter % 250 + 2}"

    def _remove_pod(self, pod: Manifest) -> None:
        """Delete the pod without a grace period, as the real kubelet does once its containers have stopped."""
        namespace = pod["metadata"]["namespace"]
        name = pod["metadata"]["name"]
        uid = pod["metadata"]["uid"]
        try:
            self._api.delete(api_paths.pods(namespace, name), uid=uid, grace_seconds=0)
        except NotFound:
            return
        self._environment.cache.deleted(PODS, f"{namespace}/{name}", uid)


def _is_ready(node: Manifest) -> bool:
    conditions = node.get("status", {}).get("conditions") or ()
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def _has_started(pod: Manifest) -> bool:
    return pod.get("status", {}).get("phase") in {"Running", "Succeeded", "Failed"}


def running_status(pod: Manifest, host_ip: str, pod_ip: str, now: datetime) -> Manifest:
    """Return the pod's status with all its containers started and ready."""
    timestamp = rfc3339(now)
    ready_conditions = [
        {"type": condition_type, "status": "True", "lastTransitionTime": timestamp}
        for condition_type in ("PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady")
    ]
    containers = pod["spec"]["containers"]
    return {
        "phase": "Running",
        # A merge patch replaces the whole list, so it has to repeat the PodScheduled condition.
        "conditions": [_scheduled_condition(pod, timestamp), *ready_conditions],
        "hostIP": host_ip,
        "hostIPs": [{"ip": host_ip}],
        "podIP": pod_ip,
        "podIPs": [{"ip": pod_ip}],
        "startTime": timestamp,
        "containerStatuses": [_running_container_status(container, timestamp) for container in containers],
    }


def _scheduled_condition(pod: Manifest, timestamp: str) -> Manifest:
    """Return the pod's PodScheduled condition, or a new one if the pod bypassed the scheduler."""
    conditions: list[Manifest] = pod.get("status", {}).get("conditions", [])
    for condition in conditions:
        if condition["type"] == "PodScheduled":
            return condition
    return {"type": "PodScheduled", "status": "True", "lastTransitionTime": timestamp}


def _running_container_status(container: Manifest, timestamp: str) -> Manifest:
    return {
        "name": container["name"],
        "image": container.get("image", ""),
        "imageID": container.get("image", ""),
        "containerID": f"containerd://{container['name']}",
        "ready": True,
        "started": True,
        "restartCount": 0,
        "state": {"running": {"startedAt": timestamp}},
    }


def _with_unready_containers(status: Manifest) -> Manifest:
    """Return a copy of a ``running_status`` in which no container is ready."""
    conditions = []
    for condition in status["conditions"]:
        is_readiness = condition["type"].endswith("Ready")  # Ready and ContainersReady
        conditions.append(condition | {"status": "False"} if is_readiness else condition)
    containers = [container | {"ready": False, "started": False} for container in status["containerStatuses"]]
    return status | {"conditions": conditions, "containerStatuses": containers}


def _with_image_pull_error(status: Manifest, image: str) -> Manifest:
    """Return a copy of a ``running_status`` in which the pod is Pending, because the registry denies it the image."""
    message = f'failed to pull image "{image}": authorization failed: no basic auth credentials'
    waiting = {"imageID": "", "containerID": "", "state": {"waiting": {"reason": "ErrImagePull", "message": message}}}
    unready_status = _with_unready_containers(status)
    containers = [container | waiting for container in unready_status["containerStatuses"]]
    return unready_status | {"phase": "Pending", "containerStatuses": containers}
