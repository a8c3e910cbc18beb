"""Adds Istio's sidecar to the pods of workloads in files, and recognizes pods into which others inject one.

Rules: istio.io/latest/docs/setup/additional-setup/sidecar-injection.
"""

from collections.abc import Mapping
from typing import Any, Final

from agent.snapshot.pod_templates import mapping

ISTIO: Final = "Istio"
REQUESTS: Final = {"cpu": "100m", "memory": "128Mi"}
"""What Istio's proxy requests in its default profile."""
_PROXY: Final = "istio-proxy"
_INJECT: Final = "sidecar.istio.io/inject"
_REVISION: Final = "istio.io/rev"
_OWN_REQUESTS: Final = {"cpu": "sidecar.istio.io/proxyCPU", "memory": "sidecar.istio.io/proxyMemory"}
_OTHERS: Final = {
    "consul.hashicorp.com/connect-inject": "Consul",
    "dapr.io/enabled": "Dapr",
    "kuma.io/sidecar-injection": "Kuma",
    "linkerd.io/inject": "Linkerd",
    "sidecar.opentelemetry.io/inject": "OpenTelemetry",
    "vault.hashicorp.com/agent-inject": "Vault",
}
"""The label or annotation by which a pod or a namespace asks each of these for a sidecar."""

_Json = Mapping[str, Any]


def injectors(pod: _Json, namespace: _Json) -> list[str]:
    """Return the names of the programs that inject a sidecar into a pod. Both arguments are manifests."""
    asked = {**_marks(namespace), **_marks(pod)}
    others = [name for key, name in _OTHERS.items() if asked.get(key, "false") not in {"false", "disabled"}]
    return [ISTIO] * _gets_proxy(pod, mapping(mapping(namespace, "metadata"), "labels")) + others


def with_proxy(pod: _Json) -> dict[str, Any]:
    """Return the spec of a pod that has containers, with Istio's proxy added."""
    spec, marks = mapping(pod, "spec"), _marks(pod)
    requests = {name: marks.get(key, REQUESTS[name]) for name, key in _OWN_REQUESTS.items()}
    return {**spec, "containers": [*spec["containers"], {"name": _PROXY, "resources": {"requests": requests}}]}


def _gets_proxy(pod: _Json, namespace_labels: _Json) -> bool:
    """Return whether Istio adds its proxy to a pod. It does not if the pod has one, or anything says no."""
    spec, labels = mapping(pod, "spec"), mapping(mapping(pod, "metadata"), "labels")
    containers = spec.get("containers")
    if not isinstance(containers, list) or spec.get("hostNetwork"):
        return False
    if any(isinstance(one, Mapping) and one.get("name") == _PROXY for one in containers):
        return False
    of_namespace = namespace_labels.get("istio-injection")
    if of_namespace == "disabled" or _marks(pod).get(_INJECT) == "false":
        return False
    return of_namespace == "enabled" or labels.get(_INJECT) == "true" or _REVISION in {*labels, *namespace_labels}


def _marks(obj: _Json) -> dict[str, str]:
    """Return an object's annotations and labels together."""
    metadata = mapping(obj, "metadata")
    return {k: str(v) for field in ("annotations", "labels") for k, v in mapping(metadata, field).items()}
