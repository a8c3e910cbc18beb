"""The troubles of a cluster that has metrics-server, but whose daemon does not learn what all pods use."""

from collections.abc import Iterable, Sequence

from agent.core.memory_usage.nodes_without_metrics import likely_cause, no_figures_for
from agent.model.kubernetes import CertificateRequest
from agent.model.user_messages import quoted
from agent.report.status_document import Trouble


def nodes_not_measured(nodes: Sequence[str], requests: Iterable[CertificateRequest]) -> Trouble:
    """Return the one trouble for all nodes that metrics-server leaves out."""
    title = no_figures_for(nodes)
    message = (
        f"{title}; the pods there may use more memory than Joinery plans for them; {likely_cause(nodes, requests)}"
    )
    return Trouble("Cluster", "metrics", "NodesNotMeasured", message, title)


def metrics_denied() -> Trouble:
    """Return the trouble that the daemon lacks the right to read the metrics API."""
    title = "the daemon may not read what pods use"
    message = (
        f"{title}; the API server denies it the metrics API, so pods may use more memory than Joinery plans for them; "
        "to grant the right: `joinery install`"
    )
    return Trouble("Cluster", "metrics", "MetricsDenied", message, title)


def metrics_unreadable(error: str) -> Trouble:
    """Return the note that the metrics API fails. It alarms nobody, since a closed pool stops metrics-server too."""
    title = "metrics-server does not answer"
    message = (
        f"{title}: {quoted(error)}; pods count for their requests and their known peaks meanwhile; to see why: "
        "`kubectl describe apiservice v1beta1.metrics.k8s.io`"
    )
    return Trouble("Cluster", "metrics", "MetricsUnreadable", message, title, handled=True)
