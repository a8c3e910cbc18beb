"""Warns before the serving certificate of an API server expires.

kubeadm's certificates expire after a year unless they are renewed. A periodic job reads the certificate of whichever
API server responds. Behind a load balancer that can be a different server each time, so all recently seen certificates
are remembered, and the earliest expiry is reported.
"""

from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from typing import Final, NamedTuple

import structlog

from agent.kube.api import KubeApi
from agent.kube.api_server_certificate import read_api_certificate
from agent.kube.errors import KubeError
from agent.report.problems.expiring_dependencies import certificate_expiry_problem
from agent.report.status_document import Problem

log = structlog.get_logger(__name__)

CERTIFICATE_POLL_SECONDS: Final = 300.0
"""How often ``ApiCertificates.read`` runs."""
FORGOTTEN_AFTER: Final = timedelta(hours=3)
"""An API server that has not responded for this long, while others have, is assumed to be removed."""


class _SeenCertificate(NamedTuple):
    expires_at: datetime
    last_seen_at: datetime


class ApiCertificates:
    """Remembers when the certificate of each API server expires."""

    def __init__(self, api: KubeApi, clock: Callable[[], datetime]) -> None:
        self._api = api
        self._clock = clock
        self._seen: dict[frozenset[str], _SeenCertificate] = {}
        """Keyed by the names in the certificate, so that a renewed certificate replaces the server's old one."""

    def read(self) -> bool:
        """Read the certificate of whichever API server responds. Return False if none responds."""
        try:
            certificate = read_api_certificate(self._api)
        except KubeError as error:
            log.debug("certificate.unreadable", error=str(error))
            return False

        now = self._clock()
        recent = {names: seen for names, seen in self._seen.items() if now - seen.last_seen_at < FORGOTTEN_AFTER}
        if certificate:
            recent[certificate.names] = _SeenCertificate(certificate.ends_at, now)
        self._seen = recent  # replaced as a whole, because ``problems`` reads it from another thread
        return True

    def problems(self) -> Iterator[Problem]:
        """Yield a problem if one of the certificates expires soon."""
        earliest_expiry = min((seen.expires_at for seen in self._seen.values()), default=None)
        if earliest_expiry is None:
            return
        if problem := certificate_expiry_problem(earliest_expiry, self._clock()):
            yield problem
