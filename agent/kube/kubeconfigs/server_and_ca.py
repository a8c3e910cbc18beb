"""Builds the daemon's kubeconfig from the API server's address and CA in another one, usually kubeadm's admin.conf.

``read_endpoint`` takes only those two values, and never the administrator's credentials. ``render_kubeconfig``
combines them with the path of the daemon's own token.
"""

import base64
from pathlib import Path
from typing import Any

import msgspec

from agent.kube.kubeconfigs.parsing import read_yaml


class EndpointError(Exception):
    """A kubeconfig names no API server. The message names the file and the problem."""


class Endpoint(msgspec.Struct, frozen=True):
    """An API server. ``authority`` is its CA bundle in base64, as ``certificate-authority-data`` has it."""

    server: str
    authority: str = ""


class ClusterEntry(msgspec.Struct, rename="kebab"):
    """A ``cluster`` entry of a kubeconfig."""

    server: str
    certificate_authority_data: str = ""
    certificate_authority: str = ""


class _NamedCluster(msgspec.Struct):
    cluster: ClusterEntry
    name: str = ""


class _Context(msgspec.Struct):
    cluster: str


class _NamedContext(msgspec.Struct):
    name: str
    context: _Context


class Kubeconfig(msgspec.Struct, rename="kebab"):
    """The clusters and contexts of a kubeconfig. Kubernetes writes null for an empty list, as in cluster-info."""

    current_context: str = ""
    clusters: list[_NamedCluster] | None = None
    contexts: list[_NamedContext] | None = None


def read_endpoint(kubeconfig: Path) -> Endpoint | None:
    """Return the API server of the kubeconfig's current context, or None if the file does not exist.

    Raises:
        EndpointError: The file cannot be read, or names no API server.
    """
    try:
        return _current_endpoint(_read_kubeconfig(kubeconfig), kubeconfig.parent)
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        cause = " ".join(str(error).split())
        raise EndpointError(
            f"cannot read the API server's address and CA from kubeconfig {kubeconfig}: {cause}"
        ) from error


def _read_kubeconfig(file: Path) -> Kubeconfig:
    """Parse a kubeconfig. Raises ``ValueError`` or ``OSError``."""
    content = read_yaml(file)
    if not isinstance(content, dict):
        raise ValueError('the file must be a YAML mapping with keys such as "clusters" and "contexts"')  # noqa: TRY004 - bad input
    return msgspec.convert(content, type=Kubeconfig)


def _current_endpoint(kubeconfig: Kubeconfig, directory: Path) -> Endpoint:
    """Return the API server of the current context. Raises ``ValueError`` or ``OSError``."""
    cluster = _current_cluster(kubeconfig)
    if cluster is None:
        raise ValueError("its current context names no cluster")

    is_ca_in_file = cluster.certificate_authority and not cluster.certificate_authority_data
    if not is_ca_in_file:
        return Endpoint(cluster.server, cluster.certificate_authority_data)
    # A relative path starts at the kubeconfig's directory, as in client-go.
    ca_bundle = (directory / cluster.certificate_authority).read_bytes()
    return Endpoint(cluster.server, base64.b64encode(ca_bundle).decode())


def _current_cluster(kubeconfig: Kubeconfig) -> ClusterEntry | None:
    """Return the cluster of the current context, or None if that context or its cluster is missing."""
    contexts = (entry.context for entry in kubeconfig.contexts or () if entry.name == kubeconfig.current_context)
    context = next(contexts, None)
    if context is None:
        return None
    return next((entry.cluster for entry in kubeconfig.clusters or () if entry.name == context.cluster), None)


def render_kubeconfig(endpoint: Endpoint, token_file: Path) -> str:
    """Return a kubeconfig that authenticates with the token in ``token_file``.

    It is written as JSON, which is valid YAML, and contains no secrets.
    """
    cluster: dict[str, Any] = {"server": endpoint.server}
    if endpoint.authority:
        cluster["certificate-authority-data"] = endpoint.authority
    document = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "joinery", "cluster": cluster}],
        "users": [{"name": "joinery", "user": {"tokenFile": str(token_file)}}],
        "contexts": [{"name": "joinery", "context": {"cluster": "joinery", "user": "joinery"}}],
        "current-context": "joinery",
    }
    return msgspec.json.format(msgspec.json.encode(document), indent=2).decode() + "\n"
