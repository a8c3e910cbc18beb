"""Warns of idle workloads whose next pods could run only on nodes that are about to be removed.

A drain checks only the pods that exist. A nightly CronJob whose nodeSelector matches just one worker has no pod during
the day, so removing that worker seems safe until the next run stays Pending. This module checks the pod templates of
such workloads against the remaining nodes and the NodePools.
"""

from collections.abc import Collection, Iterable, Iterator

import msgspec

from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, Pod

_TEMPORARY_TAINT_PREFIXES = ("node.kubernetes.io/", "karpenter.sh/")
"""These taints reflect a node's current state, such as a cordon, and not what the node is for."""


class IdleWorkload(msgspec.Struct, frozen=True):
    """A workload that may have no pods now: it is scaled to zero, or it creates Jobs or CI runners."""

    kind: str
    template: Pod
    """A pod as the workload would create it, with the workload's namespace and name."""

    @property
    def runs_to_completion(self) -> bool:
        """Whether its pods are those of Jobs or runners, and not long-running ones."""
        return self.kind not in {"Deployment", "StatefulSet"}


def warn_of_stranded_workloads(
    cluster: ClusterState, nodes_to_remove: Collection[str], workloads: Iterable[IdleWorkload]
) -> Iterator[str]:
    """Yield a warning for each workload that can run on some of these nodes, but on no other node and in no pool."""
    snapshot = cluster.snapshot
    for workload in workloads:
        pod = workload.template
        # A template that sets nodeName cannot use any node that a pool launches.
        if pod.node_name is None and any(may_run_in(pod, pool) for pool in snapshot.pools):
            continue

        suitable_nodes = [node for node in snapshot.nodes if may_run_on_node(cluster, pod, node)]
        lost_nodes = sorted(node.name for node in suitable_nodes if node.name in nodes_to_remove)
        # A node with this label is already being drained by `joinery replace`.
        has_remaining_node = any(
            node.name not in nodes_to_remove and names.REPLACE_LABEL not in node.meta.labels for node in suitable_nodes
        )
        if lost_nodes and not has_remaining_node:
            yield (
                f"{workload.kind} {pod.key} could run its next pod only on {', '.join(lost_nodes)}, which would be "
                f"removed; change its pod template to allow the nodes of a NodePool too, or delete the {workload.kind}"
            )


def may_run_on_node(cluster: ClusterState, template: Pod, node: Node) -> bool:
    """Return whether a pod of this template may run on the node. Free capacity and temporary taints are ignored."""
    if template.node_name is not None:
        return template.node_name == node.name
    permanent_taints = [taint for taint in node.taints if not taint.key.startswith(_TEMPORARY_TAINT_PREFIXES)]
    return node_allows_pod(cluster, template, node, permanent_taints)
