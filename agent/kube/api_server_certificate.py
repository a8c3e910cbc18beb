"""Reads when the certificate ends that kubeadm has issued to the API server."""

import ssl
from datetime import UTC, datetime
from typing import Final

import msgspec

from agent.kube.api import KubeApi

_SUBJECT: Final = ("commonName", "kube-apiserver")


class ApiCertificate(msgspec.Struct, frozen=True):
    """The certificate of one API server."""

    names: frozenset[str]
    """Its DNS names and addresses. They include those of its machine, and stay the same when it is renewed."""
    ends_at: datetime


def read_api_certificate(api: KubeApi) -> ApiCertificate | None:
    """Return the certificate that the API server presents now, or None if it presents none of kubeadm's.

    A proxy in front of it may have a certificate that lasts only days, and that is renewed in another way.
    Raises ``KubeError`` if the server does not answer.
    """
    presented = api.peer_certificate()
    if not any(_SUBJECT in part for part in presented.get("subject", ())):
        return None
    names = frozenset(name for _, name in presented.get("subjectAltName", ()))
    return ApiCertificate(names, datetime.fromtimestamp(ssl.cert_time_to_seconds(presented["notAfter"]), UTC))
