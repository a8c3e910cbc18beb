"""Describes the problems of a cluster that has metrics-server, but whose pod metrics the daemon cannot fully read.

Joinery plans with the memory that a pod uses if that is more than it requests. Without metrics, it may therefore
launch nodes that are too small. Each function returns a ``Problem``, which `joinery status` and the alerts show.
"""

from collections.abc import Iterable, Sequence

from agent.core.memory_usage.nodes_without_metrics import describe_missing_metrics, explain_missing_metrics
from agent.model.kubernetes import CertificateRequest
from agent.model.messages.quoting import quote_output
from agent.report.status_document import Problem


def unmeasured_nodes_problem(node_names: Sequence[str], csrs: Iterable[CertificateRequest]) -> Problem:
    """Return one problem for all nodes that metrics-server has no metrics for.

    ``csrs`` are the cluster's CertificateSigningRequests, which help to find the likely cause.
    """
    title = describe_missing_metrics(node_names)
    cause = explain_missing_metrics(node_names, csrs)
    message = (
        f"{title}; without metrics, Joinery cannot tell whether the pods there use more memory than they request; "
        f"{cause}"
    )
    return Problem("Cluster", "metrics", "NodesNotMeasured", message, title)


def metrics_denied_problem() -> Problem:
    """Return the problem that the daemon lacks the RBAC permission to read the metrics API."""
    title = "the daemon lacks permission to read pod metrics"
    message = (
        f"{title}; without the metrics API, Joinery cannot detect pods that use more memory than they request; to "
        "grant the permission: `joinery install`"
    )
    return Problem("Cluster", "metrics", "MetricsDenied", message, title)


def metrics_unreadable_problem(error: str) -> Problem:
    """Return the problem that requests to the metrics API fail."""
    title = "metrics-server does not respond"
    message = (
        f"{title}: {quote_output(error)}; meanwhile, Joinery uses the pods' requests and known peak usage; "
        "to see why: `kubectl describe apiservice v1beta1.metrics.k8s.io`"
    )
    # This raises no alert (``handled``), because metrics-server also stops whenever its NodePool shuts down at night.
    return Problem("Cluster", "metrics", "MetricsUnreadable", message, title, handled=True)
