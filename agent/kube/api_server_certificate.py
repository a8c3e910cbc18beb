"""Reads the expiry date of the API server's serving certificate, so that Joinery can warn before it expires."""

import ssl
from datetime import UTC, datetime
from typing import Final

import msgspec

from agent.kube.api import KubeApi

_KUBEADM_SUBJECT: Final = ("commonName", "kube-apiserver")
"""The subject attribute of the certificate that kubeadm issues to an API server."""


class ApiCertificate(msgspec.Struct, frozen=True):
    """The serving certificate of one API server."""

    names: frozenset[str]
    """Its subject alternative names. They identify the API server: they include its host's, and survive a renewal."""
    ends_at: datetime
    """When it expires."""


def read_api_certificate(api: KubeApi) -> ApiCertificate | None:
    """Return the certificate that the API server presents now, or None if kubeadm did not issue it.

    Raises ``KubeError`` if the server does not respond.
    """
    certificate = api.peer_certificate()
    # A proxy in front of the API server may have a certificate that lasts only days, and is renewed in another way.
    if not any(_KUBEADM_SUBJECT in attributes for attributes in certificate.get("subject", ())):
        return None

    names = frozenset(name for _, name in certificate.get("subjectAltName", ()))
    expires_at = datetime.fromtimestamp(ssl.cert_time_to_seconds(certificate["notAfter"]), UTC)
    return ApiCertificate(names, expires_at)
