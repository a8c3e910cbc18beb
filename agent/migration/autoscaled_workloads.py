"""Reads what today's pods do not show of their workloads: which of them may grow, and which have no pods for now."""

from collections.abc import Iterator
from contextlib import suppress
from functools import reduce
from typing import Any, Final

import msgspec

from agent import wire
from agent.core.forecast.scaled_to_zero_workloads import IdleWorkload
from agent.kube.api import KubeApi
from agent.kube.api_paths import path_of
from agent.kube.errors import Denied
from agent.kube.installation.object_kinds import list_items
from agent.snapshot.limit_ranges_and_runtime_classes import LimitRange, admitted, limit_range
from agent.wire.common_fields import WireDecodeError

_SCALERS: Final = (path_of("autoscaling/v2", "horizontalpodautoscalers"), path_of("keda.sh/v1alpha1", "scaledobjects"))
"""A paused ScaledObject has no HPA (github.com/kedacore/keda/discussions/6800), so both are read."""
_SCALED: Final = ("Deployment", "StatefulSet")
_TEMPLATES: Final = (
    *(("apps/v1", kind, ("template",)) for kind in _SCALED),
    ("batch/v1", "CronJob", ("jobTemplate", "spec", "template")),
    ("keda.sh/v1alpha1", "ScaledJob", ("jobTargetRef", "template")),
    ("actions.github.com/v1alpha1", "AutoscalingRunnerSet", ("template",)),
)
"""The API version and kind of each workload that may be without pods, and where its spec has the pod template."""


def read_autoscaled(api: KubeApi) -> frozenset[tuple[str, str, str]]:
    """Return the kind, namespace and name of each workload that an HPA or KEDA scales. Raises ``KubeError``."""
    scaled = set[tuple[str, str, str]]()
    for path in _SCALERS:
        for scaler in list_items(api, path):
            target = _field(scaler, "spec", "scaleTargetRef")
            scaled.add((target.get("kind") or "Deployment", scaler["metadata"]["namespace"], target.get("name", "")))
    return frozenset(scaled)


def read_idle_workloads(api: KubeApi, namespace: str | None = None) -> Iterator[IdleWorkload]:
    """Yield the workloads at zero replicas, and then those that create Jobs or runners. Raises ``KubeError``.

    Their templates have the requests that a LimitRange would add.
    """
    ranges = list[LimitRange]()
    with suppress(Denied, WireDecodeError):
        ranges += map(limit_range, list_items(api, path_of("v1", "limitranges", namespace)))
    for version, kind, path in _TEMPLATES:
        for workload in list_items(api, path_of(version, f"{kind.lower()}s", namespace)):
            if kind in _SCALED and _field(workload, "spec").get("replicas") != 0:
                continue
            about = {key: workload["metadata"][key] for key in ("name", "namespace")}
            spec = admitted(_field(workload, "spec", *path, "spec"), about["namespace"], ranges, ())
            try:
                yield IdleWorkload(kind, wire.pod(msgspec.json.encode({"metadata": about, "spec": spec})))
            except WireDecodeError:
                continue  # Kubernetes would refuse such a pod, so it has no place to lose


def _field(manifest: dict[str, Any], *path: str) -> dict[str, Any]:
    """Return the map at this path, or an empty one."""
    return reduce(lambda outer, key: outer.get(key) or {}, path, manifest)
