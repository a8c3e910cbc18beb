"""Reports when the metrics API persistently omits nodes, denies the daemon access, or is down.

Joinery uses the pods' measured memory to size nodes, so the user should know when measurements are missing. Short gaps
are normal, so a gap is only reported once it has lasted a while. A cluster without any metrics API is not reported.
"""

from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from http import HTTPStatus
from typing import Final

from agent.core.memory_usage.nodes_without_metrics import has_just_become_ready, unmeasured_nodes
from agent.daemon.pod_metrics import PodMetricsCache
from agent.daemon.watches import CSRS
from agent.kube.api import KubeApi
from agent.kube.errors import KubeError, NotFound
from agent.kube.metrics_api import METRICS_API
from agent.kube.watch_cache import WatchCache
from agent.report.problems.missing_metrics import (
    metrics_denied_problem,
    metrics_unreadable_problem,
    unmeasured_nodes_problem,
)
from agent.report.status_document import Problem

_REPORT_AFTER: Final = timedelta(seconds=150)
"""How long a gap must last to be reported. After a missed scrape, a node has no metrics for two minutes at most.

Keep this well below five minutes: a restarted daemon has to find a gap again by then, or the webhook gets an all-clear.
"""


class MetricsGaps:
    """Tracks what the recent readings of the metrics API have lacked, and since when."""

    def __init__(
        self, api: KubeApi, pod_metrics: PodMetricsCache, cache: WatchCache, clock: Callable[[], datetime]
    ) -> None:
        self._api = api
        self._pod_metrics = pod_metrics
        self._cache = cache
        self._clock = clock
        self._unmeasured_since: dict[str, datetime] = {}
        """By node name: since when the node has had no metrics."""
        self._reported_nodes: tuple[str, ...] = ()
        """The nodes that have had no metrics for ``_REPORT_AFTER``."""
        self._failing_since: datetime | None = None
        """Since when the metrics API has been failing. None if it works, or if the cluster has none."""
        self._reported_error: KubeError | None = None
        """The metrics API's last error, once it has been failing for ``_REPORT_AFTER``."""

    def refresh(self) -> None:
        """Read the metrics API again, and record what it lacks. This runs as a periodic job."""
        self._pod_metrics.refresh()
        now = self._clock()
        error = self._pod_metrics.error

        if error is None or self._is_api_absent(error):
            self._failing_since = None
            self._reported_error = None
            nodes = unmeasured_nodes(self._cache.items("nodes"), self._cache.items("pods"), self._pod_metrics.used)
            unmeasured: list[str] = [node.name for node in nodes if not has_just_become_ready(node, now)]
        else:
            if self._failing_since is None:
                self._failing_since = now
            self._reported_error = error if now - self._failing_since >= _REPORT_AFTER else None
            # A failed reading does not show that a node has metrics again, so keep reporting those that still exist.
            unmeasured = [name for name in self._reported_nodes if self._cache.get("nodes", name) is not None]

        self._unmeasured_since = {name: self._unmeasured_since.get(name, now) for name in unmeasured}
        self._reported_nodes = tuple(
            name for name, since in self._unmeasured_since.items() if now - since >= _REPORT_AFTER
        )

    def _is_api_absent(self, error: KubeError) -> bool:
        """Return whether the error means that the cluster has no metrics API."""
        # The API server checks permissions before it looks for the API, so a 403 can hide a 404. Every authenticated
        # client may use discovery, which tells them apart.
        if error.status == HTTPStatus.FORBIDDEN:
            try:
                self._api.get(f"/apis/{METRICS_API}")
            except KubeError as discovery_error:
                return isinstance(discovery_error, NotFound)
        return isinstance(error, NotFound)

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for the nodes that stay without metrics, and one if the metrics API keeps failing."""
        if node_names := self._reported_nodes:
            yield unmeasured_nodes_problem(node_names, self._cache.items(CSRS))
        if (error := self._reported_error) is not None:
            is_denied = error.status == HTTPStatus.FORBIDDEN
            yield metrics_denied_problem() if is_denied else metrics_unreadable_problem(str(error))
