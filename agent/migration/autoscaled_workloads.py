"""Reads which workloads may soon have pods that do not exist now.

A forecast that only looks at the current pods could advise removing a node that a workload needs later. So
`joinery cost` and `joinery replace` also ask which workloads an autoscaler may scale up, and which ones are *idle*:
scaled to zero, or running pods only now and then, like a CronJob.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from agent import wire
from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload
from agent.kube.api import KubeApi
from agent.kube.api_paths import path_of
from agent.kube.errors import Denied
from agent.kube.raw_objects import list_items
from agent.snapshot.limit_ranges_and_runtime_classes import LimitRange, apply_admission, parse_limit_range
from agent.wire.common_fields import WireDecodeError


class _WorkloadKind(NamedTuple):
    api_version: str
    name: str
    template_path: tuple[str, ...]
    """The fields that lead from the workload's ``spec`` to its pod template."""
    has_replicas: bool = False
    """If so, a workload of this kind is only idle at zero replicas. The other kinds always count as idle."""


_IDLE_KINDS: Final = (
    _WorkloadKind("apps/v1", "Deployment", ("template",), has_replicas=True),
    _WorkloadKind("apps/v1", "StatefulSet", ("template",), has_replicas=True),
    _WorkloadKind("batch/v1", "CronJob", ("jobTemplate", "spec", "template")),
    _WorkloadKind("keda.sh/v1alpha1", "ScaledJob", ("jobTargetRef", "template")),
    _WorkloadKind("actions.github.com/v1alpha1", "AutoscalingRunnerSet", ("template",)),
)
_AUTOSCALER_PATHS: Final = (
    path_of("autoscaling/v2", "horizontalpodautoscalers"),
    path_of("keda.sh/v1alpha1", "scaledobjects"),
)
"""A paused ScaledObject has no HPA (github.com/kedacore/keda/discussions/6800), so both are read."""


def read_autoscaled(api: KubeApi) -> frozenset[tuple[str, str, str]]:
    """Return the kind, namespace and name of each workload that an HPA or KEDA scales. Raises ``KubeError``."""
    workloads: set[tuple[str, str, str]] = set()
    for path in _AUTOSCALER_PATHS:
        for autoscaler in list_items(api, path):
            target = _nested_map(autoscaler, "spec", "scaleTargetRef")
            kind = target.get("kind") or "Deployment"  # KEDA's default
            workloads.add((kind, autoscaler["metadata"]["namespace"], target.get("name", "")))
    return frozenset(workloads)


def read_idle_workloads(api: KubeApi, namespace: str | None = None) -> Iterator[IdleWorkload]:
    """Yield the workloads at zero replicas, and then those that create Jobs or runners. Raises ``KubeError``.

    Each comes with the pod that it would create, including the requests that a LimitRange would add. With a
    ``namespace`` of None, all namespaces are read.
    """
    limit_ranges: list[LimitRange] = []
    with suppress(Denied, WireDecodeError):
        limit_ranges += map(parse_limit_range, list_items(api, path_of("v1", "limitranges", namespace)))

    for kind in _IDLE_KINDS:
        plural = f"{kind.name.lower()}s"
        for workload in list_items(api, path_of(kind.api_version, plural, namespace)):
            if kind.has_replicas and _nested_map(workload, "spec").get("replicas") != 0:
                continue
            metadata = {key: workload["metadata"][key] for key in ("name", "namespace")}
            template_spec = _nested_map(workload, "spec", *kind.template_path, "spec")
            pod_spec = apply_admission(template_spec, metadata["namespace"], limit_ranges, ())  # no RuntimeClasses
            try:
                yield IdleWorkload(kind.name, wire.pod(msgspec.json.encode({"metadata": metadata, "spec": pod_spec})))
            except WireDecodeError:
                continue  # Kubernetes would reject such a pod, so it needs no node


def _nested_map(manifest: dict[str, Any], *path: str) -> dict[str, Any]:
    """Return the map at this path, or an empty one if any field on the way is missing."""
    current = manifest
    for key in path:
        current = current.get(key) or {}
    return current
