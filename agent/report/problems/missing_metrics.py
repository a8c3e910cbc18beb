"""The troubles of a cluster that has metrics-server, but whose daemon does not learn what all pods use."""

from collections.abc import Iterable, Sequence

from agent.core.memory_usage.nodes_without_metrics import describe_missing_metrics, explain_missing_metrics
from agent.model.kubernetes import CertificateRequest
from agent.model.user_messages import quote_output
from agent.report.status_document import Problem


def nodes_not_measured(nodes: Sequence[str], requests: Iterable[CertificateRequest]) -> Problem:
    """Return the one trouble for all nodes that metrics-server leaves out."""
    title = describe_missing_metrics(nodes)
    message = f"{title}; the pods there may use more memory than Joinery plans for them; {explain_missing_metrics(nodes, requests)}"
    return Problem("Cluster", "metrics", "NodesNotMeasured", message, title)


def metrics_denied() -> Problem:
    """Return the trouble that the daemon lacks the right to read the metrics API."""
    title = "the daemon may not read what pods use"
    message = (
        f"{title}; the API server denies it the metrics API, so pods may use more memory than Joinery plans for them; "
        "to grant the right: `joinery install`"
    )
    return Problem("Cluster", "metrics", "MetricsDenied", message, title)


def metrics_unreadable(error: str) -> Problem:
    """Return the note that the metrics API fails. It alarms nobody, since a closed pool stops metrics-server too."""
    title = "metrics-server does not answer"
    message = (
        f"{title}: {quote_output(error)}; pods count for their requests and their known peaks meanwhile; to see why: "
        "`kubectl describe apiservice v1beta1.metrics.k8s.io`"
    )
    return Problem("Cluster", "metrics", "MetricsUnreadable", message, title, handled=True)
