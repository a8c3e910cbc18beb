"""Reads the versions of the API servers, because a kubelet must not be newer than any of them.

See kubernetes.io/releases/version-skew-policy. While a control plane is upgraded machine by machine, ``/version`` shows
only the API server that happens to answer. The images of kubeadm's static pods show the versions of all.
"""

import re
from typing import Final

import msgspec

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.errors import Denied

OLDEST_MINOR: Final = 28
"""The oldest supported Kubernetes 1.x. It is the first to serve SelfSubjectReview as v1. install.sh has it too."""
_API_SERVERS: Final = "component=kube-apiserver"
"""The label that kubeadm gives the static pods."""
_TAG: Final = re.compile(r":(v(\d+)\.(\d+)\.(\d+)[^@]*)")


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

    Without permission to list pods, only the version of the API server that answers is returned.

    Raises:
        KubeError: The API server does not answer.
    """
    answering = msgspec.json.decode(api.get("/version"), type=_Version).git_version
    try:
        pages = list(api.pages(api_paths.pods("kube-system"), {"labelSelector": _API_SERVERS}))
    except Denied:
        pages = []
    images = (
        c.image for page in pages for p in msgspec.json.decode(page, type=_Pods).items or () for c in p.spec.containers
    )
    versions = {tag[1] for tag in map(_TAG.search, images) if tag is not None}
    return tuple(sorted(versions | {answering}, key=_version_sort_key))


def minor_of(version: str) -> int:
    """Return the second number of a version, such as 36 for ``v1.36.3``; 0 if the text is no version."""
    found = re.match(r"v?1\.(\d+)", version)
    return int(found[1]) if found is not None else 0


def _version_sort_key(version: str) -> tuple[tuple[int, ...], str]:
    numbers = _TAG.match(f":{version}")
    return tuple(int(n) for n in numbers.groups()[1:]) if numbers is not None else (), version
