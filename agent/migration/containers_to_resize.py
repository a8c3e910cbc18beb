"""Reads the workloads that a script of `joinery cost` may edit, and the containers whose requests it may raise.

If a workload's pods use more memory than they request, the script raises the request of their first container. It must
start from the request that the pods really have. That can differ from the pod template, because a LimitRange or a
webhook may have set it. So both the templates and the pods are read.

Whatever cannot be read is left out, and no error is raised.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.forecast.fixed_workers.declared_needs.memory_requests import FirstContainer
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.raw_objects import Manifest, list_items
from agent.model.inputs.snapshot import Snapshot
from agent.model.names import PodKey
from agent.model.quantity import parse_amount


class _Memory(NamedTuple):
    """A memory request and limit. Each is 0 if it is not set."""

    request_bytes: int
    limit_bytes: int


def read_workloads(api: KubeApi) -> dict[str, Manifest]:
    """Return the Deployments and StatefulSets that can be read, by UID."""
    workloads_by_uid = {}
    for plural in ("deployments", "statefulsets"):
        for workload in _list_or_empty(api, api_paths.path_of("apps/v1", plural)):
            workloads_by_uid[workload["metadata"]["uid"]] = workload
    return workloads_by_uid


def pod_spec_of(workload: Manifest) -> Mapping[str, Any]:
    """Return the spec of a workload's pod template; empty if it has none."""
    template = (workload.get("spec") or {}).get("template") or {}
    return template.get("spec") or {}


def read_first_containers(
    api: KubeApi, snapshot: Snapshot, workloads: Mapping[str, Manifest]
) -> dict[str, FirstContainer]:
    """Return the first container of each of these workloads that has pods. Both mappings are by the workload's UID.

    The container's request is the largest among the template and the pods. Its limit is the template's, or else that
    of the first pod that has one.
    """
    template_specs = {uid: pod_spec_of(workload) for uid, workload in workloads.items()}
    owners = {pod.key: topmost_owner(pod, snapshot.workloads) for pod in snapshot.pods if not pod.is_finished}
    first_containers: dict[str, FirstContainer] = {}
    # The pods are listed again, because this needs the resources of single containers.
    for pod in _list_or_empty(api, api_paths.pods()):
        owner = owners.get(PodKey(f"{pod['metadata'].get('namespace')}/{pod['metadata']['name']}"))
        if owner is None:
            continue
        uid = owner.meta.uid
        template_spec = template_specs.get(uid, {})
        if not template_spec.get("containers") or _has_pod_level_memory(template_spec):
            continue
        # Start from the template, and merge in one pod after another.
        container = first_containers.get(uid) or _parse_container(template_spec["containers"][0])
        first_containers[uid] = _merge_with_pod(container, pod)
    return first_containers


def _has_pod_level_memory(pod_spec: Mapping[str, Any]) -> bool:
    """Return whether the pod requests or limits memory as a whole, so that its containers' requests do not count."""
    memory = _memory_of(pod_spec)
    return bool(memory.request_bytes or memory.limit_bytes)


def _merge_with_pod(container: FirstContainer, pod: Manifest) -> FirstContainer:
    """Return the container, updated with the request and limit that it has in this pod."""
    for pod_container in pod["spec"].get("containers") or ():
        if pod_container["name"] == container.name:
            actual = _parse_container(pod_container)
            request = max(container.request, actual.request)
            return FirstContainer(container.name, request, container.limit or actual.limit)
    return container


def _parse_container(container: Mapping[str, Any]) -> FirstContainer:
    memory = _memory_of(container)
    request_bytes = memory.request_bytes or memory.limit_bytes  # in Kubernetes, the request defaults to the limit
    return FirstContainer(container["name"], request_bytes, memory.limit_bytes)


def _memory_of(container_or_pod_spec: Mapping[str, Any]) -> _Memory:
    resources = container_or_pod_spec.get("resources") or {}
    request = (resources.get("requests") or {}).get("memory", 0)
    limit = (resources.get("limits") or {}).get("memory", 0)
    return _Memory(parse_amount(str(request)), parse_amount(str(limit)))


def _list_or_empty(api: KubeApi, path: str) -> list[Manifest]:
    with suppress(KubeError):
        return list_items(api, path)
    return []
