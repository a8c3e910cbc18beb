"""The services that the team of the story runs on its eighteen fixed nodes."""

from collections.abc import Iterator
from typing import Final

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.model import names
from agent.sim.controllers.input_and_output import Manifest

NAMESPACE: Final = "team"
_APPS: Final = f"/apis/apps/v1/namespaces/{NAMESPACE}"
_PORT: Final = 8080
_ON_OWN_NODE: Final = {
    **dict.fromkeys(("auth", "my", "scan", "character", "location"), "1Gi"),
    **dict.fromkeys(("image", "chat", "ingress"), "2560Mi"),
}
"""The memory of each Deployment that has the node of its name to itself."""
_ON_ANY_WORKER: Final = {"ai-worker": 2, "storage-worker": 2}
"""The replicas of each Deployment that selects no node. They work off queues, and so have no Service."""
_WITH_DATA: Final = ("postgresql", "redis-1", "redis-2", "redis-3", "rabbitmq", "monitoring", "logging")
"""StatefulSets with a volume on the disk of the node of their name."""
PODS: Final = len(_ON_OWN_NODE) + sum(_ON_ANY_WORKER.values()) + len(_WITH_DATA)


def create_services(api: KubeApi) -> None:
    """Create the namespace with all its workloads, Services and volumes. The nodes must be there already."""
    api.create(api_paths.namespaces(), {"metadata": {"name": NAMESPACE}})
    for path, manifest in _objects():
        api.create(path, manifest)
    for name in _WITH_DATA:
        for path in (api_paths.persistent_volumes(name), api_paths.persistent_volume_claims(NAMESPACE, name)):
            api.merge_patch(api_paths.status(path), {"status": {"phase": "Bound"}})


def _objects() -> Iterator[tuple[str, Manifest]]:
    """Yield each object with the path of its collection."""
    for name, memory in _ON_OWN_NODE.items():
        yield f"{_APPS}/deployments", _workload(name, 1, memory, _in_domain(name))
        yield _service(name)
    for name, replicas in _ON_ANY_WORKER.items():
        yield f"{_APPS}/deployments", _workload(name, replicas, "300Mi", {})
    for name in _WITH_DATA:
        about, size = {"metadata": {"name": name}}, {"storage": "10Gi"}
        common = {"accessModes": ["ReadWriteOnce"], "storageClassName": "local"}
        term = {"matchExpressions": [{"key": names.HOSTNAME, "operator": "In", "values": [name]}]}
        volume = {
            "capacity": size,
            "local": {"path": f"/data/{name}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "claimRef": {"namespace": NAMESPACE, "name": name},
        }
        yield api_paths.persistent_volumes(), about | {"spec": common | volume}
        claim = {"resources": {"requests": size}, "volumeName": name}
        bound = {"name": name, "annotations": {"pv.kubernetes.io/bind-completed": "yes"}}
        yield api_paths.persistent_volume_claims(NAMESPACE), {"metadata": bound, "spec": common | claim}
        # The sandbox's scheduler knows nothing of volumes, so these pods name their node.
        pod = {"nodeName": name, "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]}
        yield f"{_APPS}/statefulsets", _workload(name, 1, "2560Mi", _in_domain(name) | pod)
        yield _service(name)


def _service(name: str) -> tuple[str, Manifest]:
    spec = {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": _PORT}]}
    return f"/api/v1/namespaces/{NAMESPACE}/services", {"metadata": {"name": name}, "spec": spec}


def _in_domain(name: str) -> Manifest:
    """Return the fields of a pod's spec that put it on the nodes that are labelled and tainted for it."""
    return {"nodeSelector": {"domain": name}, "tolerations": [{"key": "domain", "value": name, "effect": "NoSchedule"}]}


def _workload(name: str, replicas: int, memory: str, pod: Manifest) -> Manifest:
    requests = {"cpu": "250m", "memory": memory}
    container = {"name": name, "image": f"registry.example/{name}", "resources": {"requests": requests}}
    container["readinessProbe"] = {"tcpSocket": {"port": _PORT}}
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]} | pod}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"metadata": {"name": name}, "spec": spec}
