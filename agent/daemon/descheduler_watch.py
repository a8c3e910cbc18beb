"""Warns about a Kubernetes descheduler whose policy can take Services down when it runs alongside Joinery.

``migration.descheduler`` finds such policies. A periodic job repeats that check, so that the result appears among the
daemon's problems in `joinery status`.
"""

from collections.abc import Iterator
from typing import Final

import structlog

from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.migration.descheduler import DeschedulerConflict, find_descheduler_conflicts
from agent.report.status_document import Problem

log = structlog.get_logger(__name__)

DESCHEDULER_POLL_SECONDS: Final = 300.0
"""How often ``DeschedulerWatch.read`` runs."""


class DeschedulerWatch:
    """Remembers the conflicts that were last found in the deschedulers' policies."""

    def __init__(self, api: KubeApi, namespace: str) -> None:
        self._api = api
        self._namespace = namespace
        self._conflicts: list[DeschedulerConflict] = []

    def read(self) -> bool:
        """Read the policies, and return whether that worked. After a failure, the previous conflicts are kept."""
        try:
            self._conflicts = find_descheduler_conflicts(self._api, self._namespace)
        except KubeError as error:
            log.debug("descheduler.unreadable", error=str(error))
            return False
        return True

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each conflict.

        A conflict that the user cannot fix by an edit or a permission is marked as needing no action.
        """
        for conflict in self._conflicts:
            title = f"the descheduler {conflict.name} {conflict.headline}"
            message = f"{conflict.message}; {conflict.fix}"
            yield Problem(
                "Descheduler", conflict.name, "DeschedulerEvicts", message, title, handled=not conflict.needs_action
            )
