"""Stores a copy of the daemon's settings in an annotation on Joinery's namespace.

The settings are in a file on the daemon's host. CLI commands on other computers cannot read that file, so
`joinery install` leaves this copy in the cluster.

It is on the Namespace because the daemon may not write namespaces. So the daemon cannot choose the region, the tags or
the policies that an administrator's command uses.
"""

import hashlib
from typing import Any, Final, NamedTuple

import msgspec

from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.installation import rbac
from agent.kube.raw_objects import Manifest, read_object
from agent.model import names
from agent.settings import Settings, SettingsError, parse

HOST_LOCAL_SETTINGS: Final = frozenset(
    {
        "kubeconfig",
        "observeRecord",
        "userdataTemplates",
        "listenAddress",
        "apiServerEndpoint",
        "webhookUrl",
        "heartbeatUrl",
        "packageMirror",
        "packageKey",
        "registryMirrors",
        "httpProxy",
        "httpsProxy",
        "noProxy",
    }
)
"""The settings whose values are never copied to or from the cluster: paths, addresses and URLs, which can be secret."""


class RecordedSettings(NamedTuple):
    """The daemon's settings, as read from the copy in the cluster."""

    settings: Settings
    withheld: frozenset[str]
    """Those of ``HOST_LOCAL_SETTINGS`` that are set on the daemon's host. ``settings`` has their defaults instead."""
    digest: str
    """The ``digest`` of the settings that were recorded."""


def record_settings(api: KubeApi, namespace: str, settings: Settings) -> None:
    """Write the copy to the namespace, which must exist. Raises ``KubeError``."""
    _set_annotation(api, namespace, _encode(settings))


def remove_recorded_settings(api: KubeApi) -> None:
    """Remove the copy. Uninstalling does not delete a namespace that the user created. Raises ``KubeError``."""
    if namespace := _find_annotated_namespace(api):
        _set_annotation(api, namespace["metadata"]["name"], None)


def read_settings(api: KubeApi) -> RecordedSettings | None:
    """Return the recorded settings, or None if there are none.

    Raises ``KubeError``, or ``SettingsError`` if the copy is not valid.
    """
    namespace = _find_annotated_namespace(api)
    if namespace is None:
        return None

    text = namespace["metadata"]["annotations"][names.SETTINGS]
    source = f"the annotation {names.SETTINGS} of namespace {namespace['metadata']['name']}"
    try:
        values = msgspec.json.decode(text, type=dict[str, Any])
    except msgspec.MsgspecError as error:
        problem = (
            f"Joinery cannot read the copy of its settings in {source}, because it is not a valid JSON object; to "
            "write it again, with the SSH login of the daemon's host as USER@HOST: `joinery install USER@HOST`"
        )
        raise SettingsError([problem]) from error

    # Ignore unknown settings, which a newer release may have written. Never take a path or an address from the cluster.
    accepted_names = {field.alias or name for name, field in Settings.model_fields.items()} - HOST_LOCAL_SETTINGS
    settings = parse({name: value for name, value in values.items() if name in accepted_names}, source)
    return RecordedSettings(settings, withheld=HOST_LOCAL_SETTINGS.intersection(values), digest=_hash_text(text))


def digest(settings: Settings) -> str:
    """Return a hash of the copy that these settings would give. If a recorded copy has another hash, it is outdated."""
    return _hash_text(_encode(settings))


def _hash_text(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _encode(settings: Settings) -> str:
    """Return the explicitly set settings as JSON.

    Those in ``HOST_LOCAL_SETTINGS`` are listed, but with null as their value. Empty lists are left out, so a setting
    whose default is a non-empty list would be read back wrongly.
    """
    values = settings.model_dump(mode="json", by_alias=True, exclude_unset=True, exclude_none=True)
    # At its first start, the service adds kube-scheduler's default spread constraints to the settings. In most clusters
    # that is an empty list, which must not make the copy outdated.
    values = {name: value for name, value in values.items() if value != []}
    for name in HOST_LOCAL_SETTINGS.intersection(values):
        values[name] = None
    return msgspec.json.encode(values, order="sorted").decode()


def _set_annotation(api: KubeApi, namespace: str, text: str | None) -> None:
    """Set the annotation, or remove it if ``text`` is None."""
    api.merge_patch(api_paths.namespaces(namespace), {"metadata": {"annotations": {names.SETTINGS: text}}})


def _find_annotated_namespace(api: KubeApi) -> Manifest | None:
    """Return Joinery's Namespace object if it has the copy, or else None."""
    if default_namespace := _read_namespace_if_annotated(api, names.NAMESPACE):
        return default_namespace

    namespace = find_installed_namespace(api)
    return _read_namespace_if_annotated(api, namespace) if namespace else None


def find_installed_namespace(api: KubeApi) -> str | None:
    """Return the namespace that the daemon's ClusterRoleBinding names, or None if there is no such binding."""
    # A search by label would be unsafe, because it would also find a namespace that a tenant has created.
    binding = read_object(api, f"/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/{rbac.SERVICE_ACCOUNT}") or {}
    for subject in binding.get("subjects") or ():
        if "namespace" in subject:
            return str(subject["namespace"])
    return None


def _read_namespace_if_annotated(api: KubeApi, name: str) -> Manifest | None:
    namespace = read_object(api, api_paths.namespaces(name))
    if not namespace:
        return None
    annotations = namespace["metadata"].get("annotations") or {}
    return namespace if names.SETTINGS in annotations else None
