"""Reads objects of any kind as plain dicts or undecoded JSON, for callers that need more than Joinery's model has."""

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

from agent import wire
from agent.kube import api_paths
from agent.kube.errors import NotFound

if TYPE_CHECKING:  # commands that only read files should not wait for the client's import
    from agent.kube.api import KubeApi

Manifest = dict[str, Any]
"""A Kubernetes object as decoded JSON."""


def read_object(api: KubeApi, path: str) -> Manifest | None:
    """Return the object at this path, or None if it does not exist."""
    try:
        manifest: Manifest = msgspec.json.decode(api.get(path))
    except NotFound:
        return None
    return manifest


def uid_of_cluster(api: KubeApi) -> str:
    """Return the UID of the namespace kube-system, which identifies the cluster. Raises ``KubeError``."""
    return wire.uid(api.get(api_paths.namespaces("kube-system")))


class _Page(msgspec.Struct):
    items: list[msgspec.Raw] | None = None


def list_raw_items(api: KubeApi, *paths: str) -> list[msgspec.Raw]:
    """Return all objects of a collection as undecoded JSON; an empty list if the server does not know the kind.

    ``paths`` are the collection's paths in one or more API versions. The first that the server knows is used.
    """
    for path in paths:
        with suppress(NotFound):
            objects: list[msgspec.Raw] = []
            for page in api.pages(path):
                objects += msgspec.json.decode(page, type=_Page).items or ()
            return objects
    return []


def list_items(api: KubeApi, path: str, params: Mapping[str, str] | None = None) -> list[Manifest]:
    """Return all objects of a collection; an empty list if the server does not know the kind."""
    objects: list[Manifest] = []
    try:
        for page in api.pages(path, params):
            objects += msgspec.json.decode(page)["items"]
    except NotFound:
        return []
    return objects
