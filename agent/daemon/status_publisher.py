"""Publishes the leader's status in a ConfigMap, for commands that run on other computers.

Such a command, like `joinery status` on a laptop, can reach the API server but not the daemon's port. To keep writes
rare, only significant changes, such as a new problem, are written at once. Details are written once a minute.
"""

import math
import time
from collections.abc import Callable
from typing import Final

import structlog

from agent.kube.api import KubeApi
from agent.kube.errors import KubeError
from agent.kube.installation.recorded_settings import digest
from agent.kube.status_configmap import read_status, write_status
from agent.model.inputs.snapshot import Snapshot
from agent.model.plan import Plan
from agent.report.status.leader_status import build_leader_status, decode_leader_status, encode_leader_status
from agent.report.status_document import StatusDocument
from agent.settings import Settings

log = structlog.get_logger(__name__)

PUBLISH_INTERVAL_SECONDS: Final = 5.0
"""How often ``StatusPublisher.publish`` runs."""
DETAILS_SECONDS: Final = 60.0
"""The minimum time between writes if only details have changed, such as a duration in a message."""
CURRENT_SECONDS: Final = 60.0
"""How long the published status counts as current after it was last compared with the daemon's."""
_PAUSE_FACTOR: Final = 20
"""Building a large cluster's status is expensive, so the publisher pauses for this multiple of the CPU time it took."""
_MAX_PAUSE_SECONDS: Final = CURRENT_SECONDS / 2
"""The pause must end while the published status still counts as current."""
_NEVER: Final = -math.inf


class StatusPublisher:
    """Keeps the status ConfigMap equal to the leader's status. Autoscaling does not depend on whether that works.

    ``latest`` returns the last cycle's snapshot, plan and status document, or None before the first cycle.
    """

    def __init__(
        self,
        api: KubeApi,
        settings: Settings,
        leading: Callable[[], bool],
        latest: Callable[[], tuple[Snapshot, Plan, StatusDocument] | None],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._api = api
        self._namespace = settings.namespace
        self._settings_digest = digest(settings)
        self._is_leader = leading
        self._get_latest_cycle = latest
        self._monotonic = monotonic
        self._compared_at = _NEVER
        """When the ConfigMap was last checked against this daemon's status. All three times are monotonic."""
        self._written_at = _NEVER
        self._paused_until = _NEVER
        self._last_error = ""

    def is_current(self) -> bool:
        """Return whether the published status was recently confirmed to be this daemon's.

        This becomes False by itself if ``publish`` fails or hangs.
        """
        return self._monotonic() - self._compared_at < CURRENT_SECONDS

    def publish(self) -> None:
        """Write the status if it differs from the published one. This runs as a periodic job, and logs new errors."""
        started_at = self._monotonic()
        if not self._is_leader():
            self._compared_at = _NEVER
            return
        if started_at < self._paused_until:
            return

        try:
            self._compare_and_write(started_at)
        except KubeError as error:
            if str(error) != self._last_error:
                log.warning("status.not_published", error=str(error))
            self._last_error = str(error)
            self._compared_at = _NEVER
        else:
            self._last_error = ""

    def _compare_and_write(self, started_at: float) -> None:
        stored = decode_leader_status(read_status(self._api, self._namespace))  # None if it is missing or damaged

        cpu_start = time.thread_time()
        latest_cycle = self._get_latest_cycle()
        if latest_cycle is None:
            return
        snapshot, _, status_document = latest_cycle
        text = encode_leader_status(build_leader_status(snapshot, status_document, self._settings_digest))
        cpu_seconds = time.thread_time() - cpu_start
        self._paused_until = started_at + min(_PAUSE_FACTOR * cpu_seconds, _MAX_PAUSE_SECONDS)

        # Decode our own text, so that both sides of the comparison have been through the same encoding.
        desired = decode_leader_status(text)
        assert desired is not None
        if stored is not None:
            stored = stored.at(desired.fleet.at)  # a newer timestamp alone is not a change
        # ``stable_part`` leaves out the details that may change in every cycle.
        has_significant_change = stored is None or stored.stable_part != desired.stable_part
        if has_significant_change or (stored != desired and started_at - self._written_at >= DETAILS_SECONDS):
            write_status(self._api, self._namespace, text)
            self._written_at = started_at
        self._compared_at = started_at
