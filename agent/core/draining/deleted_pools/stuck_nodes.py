"""Reports the nodes of deleted NodePools that cannot be drained, in a warning and to forecasts.

The warning names the two ways out: apply the pool again, or delete the Node objects, which overrides the wait.
A *bare* pod has no controller. A *stranded* pod has no other node, and waiting will not bring one.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from agent.core.draining import delay_warnings
from agent.core.draining.deleted_pools.waiting_pods import (
    deleted_pool_blockers,
    is_bare_pod,
    must_keep_running,
    waits_for_capacity,
)
from agent.core.draining.drain_state import Drain, wait_timeout
from agent.core.scheduling.offerings import price_of
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import POOL_DELETED
from agent.core.state.removals import all_disruptions
from agent.model import names
from agent.model.commands import delete_node_command
from agent.model.kubernetes import NodeClaim
from agent.model.plan import Notice
from agent.model.reasons import BlockedNode, Reason, SchedulingFailure, format_monthly_price, pluralize

_MAX_NODES_IN_COMMAND: Final = 10
"""With more nodes than this, the warning's command selects them by label instead of by name."""


class _StuckNode(NamedTuple):
    name: str
    claim: NodeClaim
    causes: list[str]


def deleted_pool_warnings(cluster: ClusterState, drains: Iterable[Drain]) -> Iterator[Notice]:
    """Yield one warning for each deleted NodePool whose nodes will not drain unless the user acts."""
    stuck_by_pool: dict[str, list[_StuckNode]] = defaultdict(list)
    for drain in drains:
        claim = drain.disruption.claim
        causes = [blocker.message for blocker in deleted_pool_blockers(cluster, drain)]
        if claim is not None and causes and _needs_user_action(cluster, drain):
            stuck_by_pool[claim.pool or ""].append(_StuckNode(drain.node.name, claim, causes))
    for pool, nodes in sorted(stuck_by_pool.items()):
        yield _pool_warning(cluster, pool, nodes)


def _needs_user_action(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the drain has waited long enough for a warning. That is sooner if waiting cannot help."""
    now = cluster.snapshot.now
    if now >= drain.began_at + wait_timeout(cluster):
        return True
    is_stuck_for_good = any(pod.key in drain.placements.stranded or is_bare_pod(pod) for pod in drain.pods_to_move)
    return is_stuck_for_good and delay_warnings.is_reportable_delay(drain.began_at, now)


def _pool_warning(cluster: ClusterState, pool: str, nodes: Sequence[_StuckNode]) -> Notice:
    claims = [node.claim for node in nodes]
    node_names = sorted(node.name for node in nodes)
    first_cause, *other_causes = sorted(cause for node in nodes for cause in node.causes)

    prices = [price_of(cluster, claim) for claim in claims]
    cost = f" for {format_monthly_price(sum(prices))}" if all(prices) else ""  # a price of 0 is unknown
    more = f", and {pluralize(len(other_causes), 'other pod')} cannot be evicted either" if other_causes else ""
    selection = node_names if len(node_names) <= _MAX_NODES_IN_COMMAND else ["-l", f"{names.NODEPOOL}={pool}"]
    message = (
        f"NodePool {pool} was deleted, but Joinery keeps {len(node_names)} of its nodes running{cost}, because "
        f"{first_cause}{more}; to keep the pods running, reapply the NodePool and its EC2NodeClass, or apply another "
        f"NodePool that fits the pods; to stop the pods and remove the nodes: {delete_node_command('node', *selection)}"
    )
    return Notice("NodePool", pool, Reason(POOL_DELETED, message), uid=claims[0].pool_uid)


def nodes_that_cannot_drain(cluster: ClusterState, failures: Iterable[SchedulingFailure]) -> dict[str, BlockedNode]:
    """Return the nodes of deleted NodePools that will remain after all planned launches, by NodeClaim name.

    Forecasts use this, so that they count these nodes and their price as remaining. Unlike a drain, they do not
    count a pod that only waits for a launch.
    """
    unschedulable_pods = {failure.pod for failure in failures}
    blocked_nodes: dict[str, BlockedNode] = {}
    for disruption, node in all_disruptions(cluster):
        if disruption.claim is None or not waits_for_capacity(disruption):
            continue
        for pod in cluster.pods_by_node.get(node.name, ()):
            if not must_keep_running(cluster, pod):
                continue
            if is_bare_pod(pod):
                message = f"pod {pod.key} has no controller"
            elif pod.key in unschedulable_pods:
                message = f"pod {pod.key} has no other node to run on"
            else:
                continue
            blocked_nodes[disruption.claim.name] = BlockedNode(node.name, POOL_DELETED, f"Pod {pod.key}", message)
    return blocked_nodes
