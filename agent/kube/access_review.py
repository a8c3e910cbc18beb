"""Asks the API server what the caller or another user may do, as `kubectl auth can-i` does."""

from typing import Final

import msgspec

from agent.kube.api import KubeApi

_API: Final = "authorization.k8s.io/v1"


class _Status(msgspec.Struct):
    allowed: bool = False


class _Review(msgspec.Struct):
    status: _Status


def is_allowed(
    api: KubeApi, verb: str, resource: str, *, group: str = "", namespace: str = "", name: str = "", user: str = ""
) -> bool:
    """Return whether ``user`` may use the verb on a resource, such as ``pods`` or ``pods/status``.

    An empty ``user`` means the caller, and an empty namespace or name means all. If ``user`` is given, permissions
    that come only from that user's groups are not counted. Raises ``KubeError``.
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
    spec: dict[str, object] = {"resourceAttributes": {key: value for key, value in attributes.items() if value}}
    if user:
        kind = "SubjectAccessReview"
        spec["user"] = user
    else:
        kind = "SelfSubjectAccessReview"

    response = api.create(f"/apis/{_API}/{kind.lower()}s", {"apiVersion": _API, "kind": kind, "spec": spec})
    return msgspec.json.decode(response, type=_Review).status.allowed
