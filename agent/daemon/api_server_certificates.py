"""Watches when the certificates of the API servers end."""

from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from typing import Final

import structlog

from agent.kube.api import KubeApi
from agent.kube.api_server_certificate import read_api_certificate
from agent.kube.errors import KubeError
from agent.report.problems.expiring_dependencies import certificate_ends
from agent.report.status_document import Trouble

log = structlog.get_logger(__name__)

CERTIFICATE_SECONDS: Final = 300.0
"""The interval of the job."""
FORGOTTEN_AFTER: Final = timedelta(hours=3)
"""An API server that has not answered for this long, while others have, is taken to be gone."""


class ApiCertificates:
    """Remembers the certificate of each API server, because a load balancer shows another one each time."""

    def __init__(self, api: KubeApi, clock: Callable[[], datetime]) -> None:
        self._api = api
        self._clock = clock
        self._seen: dict[frozenset[str], tuple[datetime, datetime]] = {}
        """When each certificate ends and when it was last seen, by its names."""

    def read(self) -> bool:
        """Read the certificate of the API server that answers, and return whether one did."""
        try:
            certificate = read_api_certificate(self._api)
        except KubeError as error:
            log.debug("certificate.unreadable", error=str(error))
            return False
        now = self._clock()
        recent = {names: times for names, times in self._seen.items() if now - times[1] < FORGOTTEN_AFTER}
        self._seen = recent | ({certificate.names: (certificate.ends_at, now)} if certificate else {})
        return True

    def troubles(self) -> Iterator[Trouble]:
        """Yield a trouble if one of the certificates ends soon."""
        first = min((ends_at for ends_at, _ in self._seen.values()), default=None)
        if first is not None and (trouble := certificate_ends(first, self._clock())):
            yield trouble
