"""Warns about nodes that keep running while their NodePool is closed, because they have data.

A pool with closed hours (the annotation ``joinery.sh/closed``) is meant to cost nothing during them. But Joinery never
removes a node that has data, so the user should learn why the saving does not happen. Some data is only suspected, as
in an emptyDir or in the memory of a cache. For that, the warning has the commands that mark it as disposable, which
allows its loss.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from agent.core.disruption_blockers.blocker import DisruptionBlocker
from agent.core.disruption_blockers.data_blockers import find_data_blocker
from agent.core.draining.workloads.disposable_pods import mark_disposable_commands
from agent.core.draining.workloads.pod_storage import has_pod_or_host_data
from agent.core.scheduling.do_not_disrupt import NODE_PROTECTIONS, find_protecting_annotation
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState
from agent.core.state.cron_windows import upcoming_changes
from agent.model import names
from agent.model.commands import mark_disposable, protect_nodes
from agent.model.kubernetes import NodeClaim, NodePool, Pod
from agent.model.names import NodeName
from agent.model.plan import Notice
from agent.model.reasons import Reason, pluralize

_MAX_NAMES_IN_MESSAGE: Final = 8


def data_warnings(cluster: ClusterState) -> Iterator[Notice]:
    """Yield a warning for each pool in which data has kept a node running past a closing time.

    The warning remains while the pool is open, or it would be sent again each night.
    """
    for pool in cluster.snapshot.pools:
        if not pool.closed:
            continue  # it has no closed hours
        blocked_nodes = _nodes_with_data(cluster, pool)
        if blocked_nodes:
            reason = Reason("DataKeepsPoolOpen", _message(cluster, pool, blocked_nodes))
            yield Notice("NodePool", pool.name, reason, uid=pool.meta.uid)


def _nodes_with_data(cluster: ClusterState, pool: NodePool) -> list[tuple[NodeClaim, DisruptionBlocker]]:
    """Return the pool's NodeClaims that have data and have outlived a closing time, each with its blocker."""
    blocked_nodes: list[tuple[NodeClaim, DisruptionBlocker]] = []
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if claim.pool != pool.name or claim.is_being_removed or node is None:
            continue
        if find_protecting_annotation(node.meta, NODE_PROTECTIONS):
            continue  # the user keeps it on purpose, with an annotation such as do-not-disrupt
        blocker = find_data_blocker(cluster, node)
        if blocker is not None and _has_outlived_closing(cluster, pool, claim):
            blocked_nodes.append((claim, blocker))
    return blocked_nodes


def _has_outlived_closing(cluster: ClusterState, pool: NodePool, claim: NodeClaim) -> bool:
    """Return whether one of the pool's closed windows has begun or ended since the NodeClaim was created."""
    now = cluster.snapshot.now
    time_zone = pool.meta.annotations.get(names.TIME_ZONE, "")
    for window in pool.closed:
        if any(time <= now for time in upcoming_changes(window, claim.meta.created_at or now, time_zone)):
            return True
    return False


def _message(
    cluster: ClusterState, pool: NodePool, blocked_nodes: Sequence[tuple[NodeClaim, DisruptionBlocker]]
) -> str:
    """Return a message with the cost of the nodes, the owners of the data, and the commands that allow its loss."""
    claims = [claim for claim, _ in blocked_nodes]
    prices = [price_of(cluster, claim) for claim in claims]
    cost = f", at ${sum(prices) / 1e9:.4f}/h" if all(prices) else ""  # in nano-dollars; 0 is unknown
    parts = [f"NodePool {pool.name} keeps {pluralize(len(claims), 'node')} during its scheduled shutdown{cost}"]

    suspected_pods: list[Pod] = []
    for claim in claims:
        pods = cluster.pods_by_node.get(NodeName(claim.node_name or ""), ())
        suspected_pods += [pod for pod in pods if has_pod_or_host_data(cluster, pod)]
    if suspected_pods:
        parts += _describe_suspected_data(cluster, pool, suspected_pods)

    # Of the other blockers, such as a local PersistentVolume, only the first is shown.
    already_described = {f"Pod {pod.key}" for pod in suspected_pods}
    for claim, blocker in blocked_nodes:
        if blocker.source not in already_described:
            parts.append(f"node {claim.node_name} is not removed, because {blocker.message}")
            break

    node_names = [str(claim.node_name) for claim in claims[:_MAX_NAMES_IN_MESSAGE]]
    kept = "the node" if len(claims) == 1 else pluralize(len(node_names), "node")
    advice = f"To stop consolidating and updating {kept} and silence this warning: {protect_nodes(*node_names)}"
    return f"{'; '.join(parts)}. {advice}"


def _describe_suspected_data(cluster: ClusterState, pool: NodePool, pods: Sequence[Pod]) -> list[str]:
    """Return message fragments that name the pods' workloads, and the commands that mark them as disposable."""
    pod_by_workload = {cluster.disposable.owner_of(pod): pod for pod in pods}
    shown = sorted(pod_by_workload)[:_MAX_NAMES_IN_MESSAGE]
    omitted = len(pod_by_workload) - len(shown)
    more = f" and {omitted} more" if omitted else ""
    workload_commands = mark_disposable_commands(cluster, (pod_by_workload[workload] for workload in shown))
    pool_command = mark_disposable("nodepool", pool.name, destroys="their memory and files, at their next eviction")
    return [
        f"{', '.join(map(str, shown))}{more} may have data that eviction would destroy",
        f"to allow the loss of this data: {workload_commands}",
        f"or, for all pods of the NodePool: {pool_command}",
    ]
