"""Finds the nodes that metrics-server leaves out, and tells the likely cause.

metrics-server answers with success although it cannot read some kubelets. Their pods are then missing from its list:
https://github.com/kubernetes-sigs/metrics-server/blob/v0.8.0/pkg/storage/pod.go
"""

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta
from typing import Final

from agent.model.kubernetes import CertificateRequest, Node, Pod
from agent.model.names import NodeName, PodKey
from agent.model.user_messages import shell

FIRST_FIGURES_WITHIN: Final = timedelta(minutes=5)
"""How long a node that has become ready may lack figures. They take two scrapes, by default a minute apart."""
_SERVING_SIGNER: Final = "kubernetes.io/kubelet-serving"
_NAMED: Final = 3


def unmeasured_nodes(nodes: Iterable[Node], pods: Iterable[Pod], measured: Collection[PodKey]) -> list[Node]:
    """Return the ready nodes that run pods of which none is ``measured``, sorted by name.

    The result is empty if no pod is measured at all: the metrics API is then missing or down.
    """
    if not measured:
        return []
    running, read = set[NodeName | None](), set[NodeName | None]()
    for pod in pods:
        if pod.phase == "Running" and pod.node_name not in read:
            if pod.key in measured:
                read.add(pod.node_name)
            elif not pod.is_crashing:  # a container that waits for its restart has no figures anywhere
                running.add(pod.node_name)
    unread = running - read
    return sorted((node for node in nodes if node.name in unread and node.ready == "True"), key=lambda node: node.name)


def has_just_become_ready(node: Node, now: datetime) -> bool:
    """Return whether it is too early to expect figures for the node."""
    return node.ready_since is not None and now - node.ready_since < FIRST_FIGURES_WITHIN


def no_figures_for(nodes: Sequence[str]) -> str:
    """Return a short clause that names these unmeasured nodes."""
    return f"metrics-server has no figures for {listed_nodes(nodes)}"


def likely_cause(nodes: Sequence[str], requests: Iterable[CertificateRequest]) -> str:
    """Return clauses on why these nodes are probably not measured, and on what to do. They end with a command.

    ``requests`` are the cluster's certificate requests; none if they cannot be read.
    """
    pending = _pending_requests(requests)
    waiting, others = [node for node in nodes if node in pending], [node for node in nodes if node not in pending]
    clauses = list[str]()
    if waiting:
        asked = [pending[node] for node in waiting[:_NAMED]]
        clauses.append(
            f"nobody has approved the request for a serving certificate of {listed_nodes(waiting)}; check that it "
            f"has only its machine's names and addresses: `kubectl describe csr {shell(*asked)}`; "
            f"then approve it: `kubectl certificate approve {shell(*asked)}`"
        )
    if others:
        clauses.append(
            f"on {listed_nodes(others)}, port 10250 is probably closed to the pod of metrics-server, or the "
            "kubelet's certificate is self-signed (see docs/workloads/memory.md); to see which: "
            "`kubectl logs -n kube-system deployment/metrics-server --tail 20`"
        )
    return "; ".join(clauses)


def _pending_requests(requests: Iterable[CertificateRequest]) -> dict[str, str]:
    """Return by node the name of its newest request for a serving certificate, if nobody has answered that one.

    A kubelet keeps only the key of its newest request. A request that somebody else has sent in the node's name is
    left out, so that nobody is told to approve it.
    """
    own = (one for one in requests if one.signer == _SERVING_SIGNER and one.username == one.common_name)
    by_age = sorted(own, key=lambda one: one.meta.created_at.timestamp() if one.meta.created_at else 0)
    newest = {one.username.removeprefix("system:node:"): one for one in by_age if "system:nodes" in one.groups}
    return {node: request.meta.name for node, request in newest.items() if not request.decided}


def listed_nodes(nodes: Sequence[str]) -> str:
    """Return a phrase that names the first nodes and counts the others."""
    more = f" and {len(nodes) - _NAMED} more" if len(nodes) > _NAMED else ""
    return f"{'node' if len(nodes) == 1 else 'nodes'} {', '.join(nodes[:_NAMED])}{more}"
