"""Watches for a descheduler whose policy takes Services down beside Joinery."""

from collections.abc import Iterator
from typing import Final

import structlog

from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.migration.descheduler import Conflict, conflicts
from agent.report.status_document import Trouble

log = structlog.get_logger(__name__)

DESCHEDULER_SECONDS: Final = 300.0
"""The interval of the job."""


class Deschedulers:
    """Remembers what was last found in the deschedulers' policies."""

    def __init__(self, api: KubeApi, namespace: str) -> None:
        self._api = api
        self._namespace = namespace
        self._conflicts = list[Conflict]()

    def read(self) -> bool:
        """Read the policies, and return whether that worked."""
        try:
            self._conflicts = conflicts(self._api, self._namespace)
        except KubeError as error:
            log.debug("descheduler.unreadable", error=str(error))
            return False
        return True

    def troubles(self) -> Iterator[Trouble]:
        """Yield a trouble for each conflict. One that nobody can end by an edit or a right needs no action."""
        for one in self._conflicts:
            title = f"the descheduler {one.name} {one.headline}"
            message = f"{one.message}; {one.remedy}"
            yield Trouble("Descheduler", one.name, "DeschedulerEvicts", message, title, handled=not one.needs_action)
