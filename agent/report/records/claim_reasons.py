"""Remembers why this process launched or removed each NodeClaim.

Only the plan has these reasons. The history and the metrics need them later, when a snapshot shows the result.
"""

import threading
from collections.abc import Iterable
from typing import Final

from agent.model.actions import Action, Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.names import ClaimName
from agent.model.reasons import Reason
from agent.report.records.cost_causes import CostCauses, LaunchCause

_MAX_REMEMBERED_CLAIMS: Final = 2000
"""The most NodeClaims whose launch and removal reasons are remembered."""


class ClaimReasons:
    """The first reason for each launch and removal. The control loop writes them, and other threads read them."""

    def __init__(self) -> None:
        self.removals: dict[ClaimName, Reason] = {}
        """Only for the control loop. Other threads call ``removal_reason_of``, which takes the lock."""
        self._launches: dict[ClaimName, LaunchCause] = {}
        self._lock = threading.Lock()

    def remember_launches(self, snapshot: Snapshot, actions: Iterable[Action]) -> None:
        """Store the cause of each launch among the actions."""
        launches = [action for action in actions if isinstance(action, Launch)]
        if not launches:
            return
        causes = CostCauses(snapshot)
        for launch in launches:
            self._remember(self._launches, launch.draft.name, causes.cause_of_launch(launch))

    def remember_removal(self, claim: ClaimName, reason: Reason) -> None:
        """Store why the NodeClaim is disrupted or deleted."""
        self._remember(self.removals, claim, reason)

    def removal_reason_of(self, claim: ClaimName) -> Reason | None:
        """Return why this process disrupted or deleted the NodeClaim, or None if no reason is stored."""
        with self._lock:
            return self.removals.get(claim)

    def launch_cause_of(self, claim: ClaimName) -> LaunchCause | None:
        """Return why this process launched the NodeClaim, or None if no reason is stored."""
        with self._lock:
            return self._launches.get(claim)

    def _remember[T](self, reasons: dict[ClaimName, T], claim: ClaimName, reason: T) -> None:
        """Store the NodeClaim's reason in ``reasons``, unless it already has one, and drop the oldest if needed."""
        with self._lock:
            reasons.setdefault(claim, reason)
            while len(reasons) > _MAX_REMEMBERED_CLAIMS:
                oldest_claim = next(iter(reasons))
                del reasons[oldest_claim]
