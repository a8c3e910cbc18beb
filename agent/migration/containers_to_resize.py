"""Reads the workloads that a script of `joinery cost` may edit, and the containers whose requests it may raise."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.forecast.fixed_workers.cost_reduction_steps import FirstContainer
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.installation.object_kinds import Manifest, list_items
from agent.model.names import PodKey
from agent.model.plan import Snapshot
from agent.model.quantity import parse_amount


def read_workloads(api: KubeApi) -> dict[str, Manifest]:
    """Return the Deployments and StatefulSets that can be read, by UID."""
    paths = (api_paths.path_of("apps/v1", plural) for plural in ("deployments", "statefulsets"))
    return {workload["metadata"]["uid"]: workload for path in paths for workload in _listed(api, path)}


def pod_spec_of(workload: Manifest) -> Mapping[str, Any]:
    """Return the spec of a workload's pod template."""
    return ((workload.get("spec") or {}).get("template") or {}).get("spec") or {}


def read_first_containers(
    api: KubeApi, snapshot: Snapshot, workloads: Mapping[str, Manifest]
) -> dict[str, FirstContainer]:
    """Return the first container of each of these workloads that has pods, by the workload's UID.

    Its request and limit are those of the running pods too, which a LimitRange or a webhook may have set. A workload
    whose pods request memory as a whole is left out, because its containers' requests do not count. So is one that
    cannot be read.
    """
    templates = {uid: pod_spec_of(workload) for uid, workload in workloads.items()}
    owners = {pod.key: topmost_owner(pod, snapshot.workloads) for pod in snapshot.pods if not pod.is_finished}
    found = dict[str, FirstContainer]()
    for pod in _listed(api, api_paths.pods()):
        owner = owners.get(PodKey(f"{pod['metadata'].get('namespace')}/{pod['metadata']['name']}"))
        template = templates.get(owner.meta.uid, {}) if owner is not None else {}
        if owner is None or not template.get("containers") or any(_memory(template)):
            continue
        known = found.get(owner.meta.uid) or _parsed(template["containers"][0])
        running = [_parsed(one) for one in pod["spec"].get("containers") or () if one["name"] == known.name]
        request = max(one.request for one in (known, *running))
        limit = known.limit or next((one.limit for one in running), 0)
        found[owner.meta.uid] = FirstContainer(known.name, request, limit)
    return found


def _parsed(container: Mapping[str, Any]) -> FirstContainer:
    request, limit = _memory(container)
    return FirstContainer(container["name"], request or limit, limit)  # Kubernetes takes the limit for no request


def _memory(holder: Mapping[str, Any]) -> tuple[int, int]:
    """Return the bytes that a container or a whole pod requests, and those that it is limited to; 0 for none."""
    resources = holder.get("resources") or {}
    request, limit = ((resources.get(part) or {}).get("memory", 0) for part in ("requests", "limits"))
    return parse_amount(str(request)), parse_amount(str(limit))


def _listed(api: KubeApi, path: str) -> list[Manifest]:
    with suppress(KubeError):
        return list_items(api, path)
    return []
