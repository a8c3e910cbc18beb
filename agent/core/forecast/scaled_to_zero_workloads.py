"""Finds the workloads that have no pods for now, and whose next pods could run only on nodes that are to go."""

from collections.abc import Collection, Iterable, Iterator

import msgspec

from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.node_fit import suits
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, Pod

_PASSING_TAINTS = ("node.kubernetes.io/", "karpenter.sh/")
"""Prefixes of the taints that tell a node's state, such as a cordon."""


class IdleWorkload(msgspec.Struct, frozen=True):
    """A workload at zero replicas, or one that creates Jobs or runners."""

    kind: str
    template: Pod
    """A pod as it would create them, with the workload's namespace and name."""

    @property
    def runs_to_an_end(self) -> bool:
        """Whether its pods are those of Jobs or runners, and no servers."""
        return self.kind not in {"Deployment", "StatefulSet"}


def lost_places(cluster: ClusterState, going: Collection[str], workloads: Iterable[IdleWorkload]) -> Iterator[str]:
    """Yield a clause for each of the workloads that some of these nodes suit, but no other node and no pool."""
    snapshot = cluster.snapshot
    for workload in workloads:
        pod = workload.template
        if pod.node_name is None and any(may_run_in(pod, pool) for pool in snapshot.pools):
            continue
        places = [node for node in snapshot.nodes if is_place(cluster, pod, node)]
        lost = sorted(node.name for node in places if node.name in going)
        if lost and all(node.name in going or names.REPLACE in node.meta.labels for node in places):
            yield (
                f"{workload.kind} {pod.key} could run its next pod only on {', '.join(lost)}; "
                "let its template select the nodes of a NodePool too, or delete it"
            )


def is_place(cluster: ClusterState, pod: Pod, node: Node) -> bool:
    """Return whether a pod of this template may run on the node, once that has no taint that passes."""
    if pod.node_name is not None:
        return pod.node_name == node.name
    return suits(cluster, pod, node, [taint for taint in node.taints if not taint.key.startswith(_PASSING_TAINTS)])
