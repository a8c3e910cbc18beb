"""Reads the versions of all API servers, because a kubelet must not be newer than any of them.

See kubernetes.io/releases/version-skew-policy. While a control plane is upgraded node by node, ``/version`` shows only
the API server that happens to respond. So the versions are also taken from the image tags of kubeadm's static pods.
"""

import re
from typing import Final

import msgspec

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import Denied

OLDEST_SUPPORTED_MINOR: Final = 28
"""The oldest supported Kubernetes 1.x: the first to serve SelfSubjectReview as v1.

install.sh has the same limit. tests/install/test_install.py fails if the two differ.
"""
_API_SERVER_SELECTOR: Final = "component=kube-apiserver"
"""The label that kubeadm gives the API servers' static pods."""
_VERSION_TAG: Final = re.compile(r":(v(\d+)\.(\d+)\.(\d+)[^@]*)")
"""Matches an image tag such as ``:v1.36.3``. The groups are the whole version, then major, minor and patch."""


class _Version(msgspec.Struct, rename="camel"):
    git_version: str


class _Container(msgspec.Struct):
    image: str = ""


class _Spec(msgspec.Struct):
    containers: tuple[_Container, ...] = ()


class _Pod(msgspec.Struct):
    spec: _Spec


class _Pods(msgspec.Struct):
    items: tuple[_Pod, ...] | None = None


def control_plane_versions(api: KubeApi) -> tuple[str, ...]:
    """Return the distinct versions of the cluster's API servers, such as ``v1.36.3``, lowest first.

    Without permission to list pods, only the version of the API server that responds is returned.

    Raises:
        KubeError: The API server does not respond.
    """
    versions = {msgspec.json.decode(api.get("/version"), type=_Version).git_version}
    for image in _api_server_images(api):
        tag = _VERSION_TAG.search(image)
        if tag is not None:
            versions.add(tag[1])
    return tuple(sorted(versions, key=_version_sort_key))


def _api_server_images(api: KubeApi) -> list[str]:
    """Return the container images of the API servers' static pods; none if listing pods is forbidden."""
    try:
        pages = list(api.pages(api_paths.pods("kube-system"), {"labelSelector": _API_SERVER_SELECTOR}))
    except Denied:
        return []

    images: list[str] = []
    for page in pages:
        for pod in msgspec.json.decode(page, type=_Pods).items or ():
            images += [container.image for container in pod.spec.containers]
    return images


def parse_minor_version(version: str) -> int:
    """Return the minor version, such as 36 for ``v1.36.3``, or 0 if the text is not a Kubernetes version."""
    match = re.match(r"v?1\.(\d+)", version)
    return int(match[1]) if match is not None else 0


def _version_sort_key(version: str) -> tuple[tuple[int, ...], str]:
    """Sort by (major, minor, patch), and then by the text. A version that cannot be parsed sorts first."""
    match = _VERSION_TAG.match(f":{version}")  # the pattern expects the colon of an image tag
    if match is None:
        return (), version
    _, major, minor, patch = match.groups()
    return (int(major), int(minor), int(patch)), version
