"""The workloads that already run in the sandbox's cluster before Joinery launches anything.

The sandbox imitates a team that runs each of its services on a fixed worker: an instance that was set up by hand, and
that Joinery does not manage. These workloads give commands such as `joinery cost` something realistic to look at.

Most workloads have a node to themselves. It has the workload's name, and the label and taint ``domain=<name>``. So the
names here must match those in ``sandbox._FIXED_NAMES_BY_TYPE``.
"""

from collections.abc import Iterator
from typing import Final

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.model import names
from agent.sim.controllers.input_and_output import Manifest

NAMESPACE: Final = "team"
_DEPLOYMENTS_PATH: Final = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments"
_STATEFULSETS_PATH: Final = f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets"
_SERVICES_PATH: Final = f"/api/v1/namespaces/{NAMESPACE}/services"
_CONTAINER_PORT: Final = 8080
_VOLUME_SIZE: Final = "10Gi"

_MEMORY_BY_DEDICATED_DEPLOYMENT: Final = {
    **dict.fromkeys(("auth", "my", "scan", "character", "location"), "1Gi"),
    **dict.fromkeys(("image", "chat", "ingress"), "2560Mi"),
}
"""The Deployments that have one replica on a node of their own, with their memory requests."""
_REPLICAS_BY_QUEUE_WORKER: Final = {"ai-worker": 2, "storage-worker": 2}
"""The Deployments that run on any untainted node. They consume queues, and so have no Service."""
_STATEFULSETS: Final = ("postgresql", "redis-1", "redis-2", "redis-3", "rabbitmq", "monitoring", "logging")
"""Each has one replica on a node of its own, with a local volume there."""
POD_COUNT: Final = len(_MEMORY_BY_DEDICATED_DEPLOYMENT) + sum(_REPLICAS_BY_QUEUE_WORKER.values()) + len(_STATEFULSETS)


def create_workloads(api: KubeApi) -> None:
    """Create the namespace with all its workloads, Services and volumes. The nodes must have joined already."""
    api.create(api_paths.namespaces(), {"metadata": {"name": NAMESPACE}})
    for path, manifest in _manifests():
        api.create(path, manifest)
    # The sandbox has no controller that would bind the volumes.
    for name in _STATEFULSETS:
        for path in (api_paths.persistent_volumes(name), api_paths.persistent_volume_claims(NAMESPACE, name)):
            api.merge_patch(api_paths.status(path), {"status": {"phase": "Bound"}})


def _manifests() -> Iterator[tuple[str, Manifest]]:
    """Yield the API path to post each object to, and the object."""
    for name, memory in _MEMORY_BY_DEDICATED_DEPLOYMENT.items():
        yield _DEPLOYMENTS_PATH, _workload(name, replicas=1, memory=memory, pod_spec=_on_dedicated_node(name))
        yield _SERVICES_PATH, _service(name)

    for name, replicas in _REPLICAS_BY_QUEUE_WORKER.items():
        yield _DEPLOYMENTS_PATH, _workload(name, replicas=replicas, memory="300Mi", pod_spec={})

    for name in _STATEFULSETS:
        yield api_paths.persistent_volumes(), _local_volume(name)
        yield api_paths.persistent_volume_claims(NAMESPACE), _bound_volume_claim(name)
        pod_spec = _on_dedicated_node(name) | {
            "nodeName": name,  # the sandbox's scheduler knows nothing of volumes
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        }
        yield _STATEFULSETS_PATH, _workload(name, replicas=1, memory="2560Mi", pod_spec=pod_spec)
        yield _SERVICES_PATH, _service(name)


def _local_volume(name: str) -> Manifest:
    """Return a PersistentVolume on the disk of the node ``name``, reserved for the PVC of the same name."""
    node_term = {"matchExpressions": [{"key": names.HOSTNAME, "operator": "In", "values": [name]}]}
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": "local",
        "capacity": {"storage": _VOLUME_SIZE},
        "local": {"path": f"/data/{name}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [node_term]}},
        "claimRef": {"namespace": NAMESPACE, "name": name},
    }
    return {"metadata": {"name": name}, "spec": spec}


def _bound_volume_claim(name: str) -> Manifest:
    metadata = {"name": name, "annotations": {"pv.kubernetes.io/bind-completed": "yes"}}
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": "local",
        "resources": {"requests": {"storage": _VOLUME_SIZE}},
        "volumeName": name,
    }
    return {"metadata": metadata, "spec": spec}


def _service(name: str) -> Manifest:
    spec = {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": _CONTAINER_PORT}]}
    return {"metadata": {"name": name}, "spec": spec}


def _on_dedicated_node(name: str) -> Manifest:
    """Return the fields of a pod's spec that put it on the node that is labeled and tainted for it."""
    return {
        "nodeSelector": {"domain": name},
        "tolerations": [{"key": "domain", "value": name, "effect": "NoSchedule"}],
    }


def _workload(name: str, *, replicas: int, memory: str, pod_spec: Manifest) -> Manifest:
    """Return a manifest that serves as a Deployment or a StatefulSet. ``pod_spec`` has further fields of its pods."""
    container = {
        "name": name,
        "image": f"registry.example/{name}",
        "resources": {"requests": {"cpu": "250m", "memory": memory}},
        "readinessProbe": {"tcpSocket": {"port": _CONTAINER_PORT}},
    }
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]} | pod_spec}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"metadata": {"name": name}, "spec": spec}
