"""Finds the nodes that metrics-server cannot read, and explains the likely cause to the user.

Joinery sizes nodes by the memory that pods really use, so without metrics it may plan too little for them. Such a gap
is easy to miss: metrics-server responds with success, and simply leaves out the pods of the kubelets it cannot read
(https://github.com/kubernetes-sigs/metrics-server/blob/v0.8.0/pkg/storage/pod.go).

So a node counts as *unmeasured* if it runs pods, and none of them has metrics.
"""

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta
from typing import Final

from agent.model.kubernetes import CertificateRequest, Node, Pod
from agent.model.messages.quoting import shell_quote
from agent.model.names import NodeName, PodKey

FIRST_METRICS_TIMEOUT: Final = timedelta(minutes=5)
"""How long a node or pod that has become ready may lack metrics. They take two scrapes, by default a minute apart."""
_SERVING_SIGNER: Final = "kubernetes.io/kubelet-serving"
_MAX_NODES_IN_MESSAGE: Final = 3


def unmeasured_nodes(nodes: Iterable[Node], pods: Iterable[Pod], measured: Collection[PodKey]) -> list[Node]:
    """Return the ready nodes that are unmeasured, sorted by name. ``measured`` are the pods that have metrics."""
    if not measured:
        return []  # the whole metrics API is missing or down, so no single node is to blame

    nodes_with_metrics: set[NodeName | None] = set()
    nodes_with_unmeasured_pod: set[NodeName | None] = set()
    for pod in pods:
        if pod.phase != "Running" or pod.node_name in nodes_with_metrics:
            continue
        if pod.key in measured:
            nodes_with_metrics.add(pod.node_name)
        elif not pod.is_crashing:  # a container that waits for its restart has no metrics on any node
            nodes_with_unmeasured_pod.add(pod.node_name)

    unmeasured_names = nodes_with_unmeasured_pod - nodes_with_metrics
    unmeasured = [node for node in nodes if node.name in unmeasured_names and node.ready == "True"]
    return sorted(unmeasured, key=lambda node: node.name)


def has_just_become_ready(node: Node, now: datetime) -> bool:
    """Return whether it is too early to expect metrics for the node."""
    return node.ready_since is not None and now - node.ready_since < FIRST_METRICS_TIMEOUT


def describe_missing_metrics(node_names: Sequence[str]) -> str:
    """Return a short message that says that these nodes have no metrics."""
    return f"metrics-server has no metrics for {format_node_names(node_names)}"


def explain_missing_metrics(node_names: Sequence[str], requests: Iterable[CertificateRequest]) -> str:
    """Return a message on why these nodes are probably unmeasured, with the commands to run next.

    ``requests`` are the cluster's CertificateSigningRequests (CSRs). Pass none if they cannot be read.
    """
    csr_by_node = _pending_serving_csrs(requests)
    nodes_with_csr = [name for name in node_names if name in csr_by_node]
    other_nodes = [name for name in node_names if name not in csr_by_node]

    causes = []
    if nodes_with_csr:
        csr_names = [csr_by_node[name] for name in nodes_with_csr[:_MAX_NODES_IN_MESSAGE]]
        causes.append(
            "nobody has approved the request for a kubelet serving certificate of "
            f"{format_node_names(nodes_with_csr)}; check that the request lists only the names and addresses of the "
            f"node's instance: `kubectl describe csr {shell_quote(*csr_names)}`; then approve it: "
            f"`kubectl certificate approve {shell_quote(*csr_names)}`"
        )
    if other_nodes:
        causes.append(
            f"on {format_node_names(other_nodes)}, metrics-server probably cannot reach the kubelet's port 10250, or "
            "the kubelet's certificate is self-signed (see docs/workloads/memory.md); to see which: "
            "`kubectl logs -n kube-system deployment/metrics-server --tail 20`"
        )
    return "; ".join(causes)


def _pending_serving_csrs(requests: Iterable[CertificateRequest]) -> dict[str, str]:
    """Return, by node, the name of its newest CSR for a serving certificate, if that one is still undecided.

    Older CSRs do not matter, because a kubelet keeps only the key of its newest one.
    """
    oldest_first = sorted(filter(_is_kubelets_own_serving_csr, requests), key=_creation_timestamp)
    newest_by_node = {request.username.removeprefix("system:node:"): request for request in oldest_first}
    return {node_name: request.meta.name for node_name, request in newest_by_node.items() if not request.decided}


def _is_kubelets_own_serving_csr(request: CertificateRequest) -> bool:
    # The user must never be told to approve a CSR that somebody else has sent in a node's name.
    is_from_that_node = request.username == request.common_name and "system:nodes" in request.groups
    return request.signer == _SERVING_SIGNER and is_from_that_node


def _creation_timestamp(request: CertificateRequest) -> float:
    return request.meta.created_at.timestamp() if request.meta.created_at else 0


def format_node_names(node_names: Sequence[str]) -> str:
    """Return a phrase such as "node a" or "nodes a, b, c and 2 more"."""
    noun = "node" if len(node_names) == 1 else "nodes"
    phrase = f"{noun} {', '.join(node_names[:_MAX_NODES_IN_MESSAGE])}"
    if len(node_names) > _MAX_NODES_IN_MESSAGE:
        phrase += f" and {len(node_names) - _MAX_NODES_IN_MESSAGE} more"
    return phrase
