"""Asks the API server what the caller may do, as `kubectl auth can-i` does."""

from typing import Final

import msgspec

from agent.kube.api import KubeApi

_REVIEWS: Final = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"


class _Status(msgspec.Struct):
    allowed: bool = False


class _Review(msgspec.Struct):
    status: _Status


def is_allowed(api: KubeApi, verb: str, resource: str, *, group: str = "", namespace: str = "", name: str = "") -> bool:
    """Return whether the caller may use the verb on a resource, such as ``pods`` or ``pods/status``.

    An empty namespace or name stands for all. Raises ``KubeError``.
    """
    resource, _, subresource = resource.partition("/")
    attributes = {
        "namespace": namespace,
        "group": group,
        "resource": resource,
        "subresource": subresource,
        "verb": verb,
        "name": name,
    }
    body = {
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": {key: value for key, value in attributes.items() if value}},
    }
    return msgspec.json.decode(api.create(_REVIEWS, body), type=_Review).status.allowed
