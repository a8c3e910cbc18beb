"""Predicts the sidecars that admission webhooks will inject into the pods of the workloads in a user's files.

A sidecar is not in the pod template, but its requests count toward the pod's. For Istio, the proxy is added here with
its default requests. Other injectors are only recognized, so that the user can be told that the plan lacks them.

Istio's rules: istio.io/latest/docs/setup/additional-setup/sidecar-injection.
"""

from collections.abc import Mapping
from typing import Any, Final

from agent.snapshot.pod_templates import mapping_field

ISTIO: Final = "Istio"
ISTIO_DEFAULT_REQUESTS: Final = {"cpu": "100m", "memory": "128Mi"}
"""What Istio's proxy requests in its default profile."""
_ISTIO_CONTAINER: Final = "istio-proxy"
_ISTIO_INJECT_KEY: Final = "sidecar.istio.io/inject"
_ISTIO_REVISION_LABEL: Final = "istio.io/rev"
_ISTIO_REQUEST_ANNOTATIONS: Final = {"cpu": "sidecar.istio.io/proxyCPU", "memory": "sidecar.istio.io/proxyMemory"}
"""The annotations by which a pod overrides those requests."""
_OTHER_INJECTORS: Final = {
    "consul.hashicorp.com/connect-inject": "Consul",
    "dapr.io/enabled": "Dapr",
    "kuma.io/sidecar-injection": "Kuma",
    "linkerd.io/inject": "Linkerd",
    "sidecar.opentelemetry.io/inject": "OpenTelemetry",
    "vault.hashicorp.com/agent-inject": "Vault",
}
"""The name of each other injector, by the label or annotation with which a pod or a namespace asks for its sidecar."""

_Json = Mapping[str, Any]


def find_injectors(pod: _Json, namespace: _Json) -> list[str]:
    """Return the names of the programs that inject a sidecar into a pod.

    Both arguments are manifests. ``namespace`` is {} if the files lack the pod's Namespace.
    """
    injectors = []
    if _gets_istio_proxy(pod, _labels(namespace)):
        injectors.append(ISTIO)

    settings = {**_annotations_and_labels(namespace), **_annotations_and_labels(pod)}  # the pod's take precedence
    for key, injector in _OTHER_INJECTORS.items():
        if key in settings and settings[key] not in {"false", "disabled"}:
            injectors.append(injector)
    return injectors


def spec_with_istio_proxy(pod: _Json) -> dict[str, Any]:
    """Return the pod's spec with Istio's proxy added. ``find_injectors`` must have returned ``ISTIO`` for the pod."""
    spec = mapping_field(pod, "spec")
    settings = _annotations_and_labels(pod)
    requests = {
        resource: settings.get(annotation, ISTIO_DEFAULT_REQUESTS[resource])
        for resource, annotation in _ISTIO_REQUEST_ANNOTATIONS.items()
    }
    proxy = {"name": _ISTIO_CONTAINER, "resources": {"requests": requests}}
    return {**spec, "containers": [*spec["containers"], proxy]}


def _gets_istio_proxy(pod: _Json, namespace_labels: _Json) -> bool:
    spec = mapping_field(pod, "spec")
    containers = spec.get("containers")
    if not isinstance(containers, list) or spec.get("hostNetwork"):
        return False
    if any(isinstance(container, Mapping) and container.get("name") == _ISTIO_CONTAINER for container in containers):
        return False  # it has the proxy already

    # An opt-out of the namespace or the pod overrides any opt-in.
    namespace_setting = namespace_labels.get("istio-injection")
    if namespace_setting == "disabled" or _annotations_and_labels(pod).get(_ISTIO_INJECT_KEY) == "false":
        return False

    pod_labels = _labels(pod)
    namespace_opts_in = namespace_setting == "enabled" or _ISTIO_REVISION_LABEL in namespace_labels
    pod_opts_in = pod_labels.get(_ISTIO_INJECT_KEY) == "true" or _ISTIO_REVISION_LABEL in pod_labels
    return namespace_opts_in or pod_opts_in


def _labels(obj: _Json) -> _Json:
    return mapping_field(mapping_field(obj, "metadata"), "labels")


def _annotations_and_labels(obj: _Json) -> dict[str, str]:
    """Return an object's annotations and labels in one dict. A label overrides an annotation with the same key."""
    annotations = mapping_field(mapping_field(obj, "metadata"), "annotations")
    merged = {**annotations, **_labels(obj)}
    return {key: str(value) for key, value in merged.items()}
