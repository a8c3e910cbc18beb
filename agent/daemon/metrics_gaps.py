"""Notices when the metrics API lastingly tells too little: it leaves out nodes, refuses the daemon, or is down."""

from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from http import HTTPStatus
from typing import Final

from agent.core.memory_usage.nodes_without_metrics import has_just_become_ready, unmeasured_nodes
from agent.daemon.pod_metrics import MemoryUse
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError, NotFound
from agent.kube.metrics_api import METRICS_API
from agent.kube.watch_cache import Cache
from agent.report.problems.missing_metrics import metrics_denied, metrics_unreadable, nodes_not_measured
from agent.report.status_document import Trouble

LASTING: Final = timedelta(seconds=150)
"""How long readings must agree. A missed scrape costs a node its figures for two minutes at most.

A restarted daemon has to find a gap again within five minutes, or the webhook gets an all-clear.
"""


class MetricsGaps:
    """What the last readings of the metrics API have lacked, and since when."""

    def __init__(self, api: KubeApi, use: MemoryUse, cache: Cache, clock: Callable[[], datetime]) -> None:
        self._api, self._use, self._cache, self._clock = api, use, cache, clock
        self._unmeasured_since = dict[str, datetime]()
        self._lasting: tuple[str, ...] = ()
        """The nodes that have been unmeasured for ``LASTING``."""
        self._failing_since: datetime | None = None
        self._lasting_error: KubeError | None = None

    def refresh(self) -> None:
        """Read the metrics API again, and note what it lacks. A periodic job."""
        self._use.refresh()
        now, error = self._clock(), self._use.error
        if error is None or self._is_missing(error):
            self._failing_since = self._lasting_error = None
            nodes = unmeasured_nodes(self._cache.items("nodes"), self._cache.items("pods"), self._use.used)
            unmeasured: list[str] = [node.name for node in nodes if not has_just_become_ready(node, now)]
        else:
            self._failing_since = self._failing_since or now
            self._lasting_error = error if now - self._failing_since >= LASTING else None
            # A reading that fails does not show that a node is measured again.
            unmeasured = [name for name in self._lasting if self._cache.get("nodes", name) is not None]
        self._unmeasured_since = {name: self._unmeasured_since.get(name, now) for name in unmeasured}
        self._lasting = tuple(name for name, since in self._unmeasured_since.items() if now - since >= LASTING)

    def _is_missing(self, error: KubeError) -> bool:
        """Return whether the cluster has no metrics API.

        The API server checks rights before it looks for the API. Everybody who is logged in may ask whether it exists.
        """
        if error.status == HTTPStatus.FORBIDDEN:
            try:
                self._api.get(f"/apis/{METRICS_API}")
            except KubeError as other:
                return isinstance(other, NotFound)
        return isinstance(error, NotFound)

    def troubles(self) -> Iterator[Trouble]:
        """Yield a trouble for the nodes that stay unmeasured, and one if the metrics API keeps failing."""
        if nodes := self._lasting:
            yield nodes_not_measured(nodes, self._cache.items("certificatesigningrequests"))
        if (error := self._lasting_error) is not None:
            yield metrics_denied() if error.status == HTTPStatus.FORBIDDEN else metrics_unreadable(str(error))
