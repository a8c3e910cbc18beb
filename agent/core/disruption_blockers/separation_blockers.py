"""Says why Joinery does not separate replicas that all share one node. Start with ``separation_blocker``.

To separate them, Joinery moves one replica by a *hand-over*: its replacement pod starts before the old pod stops. Not
every workload allows that. The move is also optional, so it obeys the same annotations and disruption budgets as
consolidation.

Each check returns a message that completes "Joinery moves none because …", or "" if it has no objection. In a message,
"it" is Joinery and "they" are the replicas. A *fixed worker* is a node that Joinery did not launch.
"""

from typing import Final

from agent.core.disruption_blockers.budget_tracker import allowance_before_plan
from agent.core.disruption_blockers.candidates import claim_or_stand_in, pods_needing_new_node
from agent.core.disruption_blockers.colocated_replicas import ColocatedReplicas
from agent.core.disruption_blockers.nodepool_budgets import Allowance, allowed_disruptions
from agent.core.disruption_blockers.pod_blockers import blocking_causes_of
from agent.core.disruption_blockers.rules.node_rules import annotation_blocker
from agent.core.disruption_blockers.rules.target_node_rules import load_balancer_blocker
from agent.core.disruption_blockers.serving_workers import (
    former_only_worker,
    has_two_serving_workers,
    is_ready_and_not_disrupted,
    recently_added_workers,
)
from agent.core.draining import hand_over_obstacles
from agent.core.draining.workloads.downtime_causes import PDB_CAUSES, DowntimeCause
from agent.core.scheduling.taints import tolerates
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Meta, Node, NodePool
from agent.model.names import ClassName

_DISRUPTION_REASON: Final = "Underutilized"
"""The reason under which disruption budgets and blocking rules judge a move: that of consolidation."""
_STRICT_POOL: Final = NodePool(Meta(""), ClassName(""))
"""For judging pods apart from their node. Rules about pods ask a pool only if it allows downtime; this one does not."""
ONE_WORKER: Final = "no second worker runs pods behind Services"
"""The blocker if ``has_two_serving_workers`` is false."""

_MESSAGE_BY_CAUSE: Final = {
    DowntimeCause.NOT_A_DEPLOYMENT: "it can move only the pods of a Deployment without downtime",
    DowntimeCause.HAND_OVER_OFF: "the setting handOver, which lets it move a pod without downtime, is off",
    DowntimeCause.HAND_OVER_OFF_WITH_DATA: "the setting handOver, which lets it move a pod without downtime, is off",
    DowntimeCause.HAND_OVER_SECONDS_ZERO: "the setting handOverSeconds is 0",
    DowntimeCause.OPTED_OUT: f'they are annotated {names.HAND_OVER}: "false"',
    DowntimeCause.VOLUME: "they use a volume or a device",
    DowntimeCause.RECREATE: "their Deployment's strategy allows no extra pod",
    DowntimeCause.AFFINITY: (
        "their placement depends on other pods, through pod affinity, anti-affinity, topologySpreadConstraints or "
        "gang scheduling"
    ),
    DowntimeCause.HASH_SELECTOR: f"a Service or a PodDisruptionBudget selects them by {names.POD_TEMPLATE_HASH}",
    DowntimeCause.UNREADY: "an earlier attempt to move one replica by starting its new pod first has failed",
    DowntimeCause.DO_NOT_DISRUPT: "an annotation such as do-not-disrupt protects one of the replicas from eviction",
    DowntimeCause.EMPTY_DIR: "they have an emptyDir that looks like data",
    DowntimeCause.NODE_DISK: "their data is on the node's disk",
    DowntimeCause.PINNED: "they may run only on that node",
} | dict.fromkeys(PDB_CAUSES, "a PodDisruptionBudget allows no disruption")


def separation_blocker(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return why Joinery does not try to separate the replicas now, or "" if it may.

    Waiting for ``replicas.settled_at`` is no blocker; ``disruption.separation`` does that.
    """
    if is_downtime_allowed(cluster, replicas):
        return f"their NodePool is annotated {names.ALLOW_DOWNTIME}"
    if blocker := workload_blocker(cluster, replicas):
        return blocker
    if not has_two_serving_workers(cluster):
        return ONE_WORKER
    if cluster.snapshot.configmap.paused:
        return "it is paused"
    return _node_blocker(cluster, replicas) or _burst_blocker(cluster, replicas)


def is_downtime_allowed(cluster: ClusterState, replicas: ColocatedReplicas) -> bool:
    """Return whether the user has accepted an outage of these replicas, with the annotation allow-downtime."""
    pools = _governing_pools(cluster, replicas)
    return bool(pools) and all(pool.allows_downtime for pool in pools)


def _governing_pools(cluster: ClusterState, replicas: ColocatedReplicas) -> list[NodePool]:
    """Return the NodePools whose annotations and disruption budgets apply to a move of these replicas.

    That is the pool of their node. A fixed worker has none, so each pool counts whose taints the pods tolerate.
    """
    claim = cluster.claim_of(replicas.node.name)
    if claim is None:
        return [pool for pool in cluster.snapshot.pools if tolerates(replicas.pod_to_move.tolerations, pool.taints)]
    pool = cluster.pool_of(claim)
    return [pool] if pool is not None else []


def workload_blocker(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return why the pods or the settings rule out a hand-over on any node, or "" if they do not."""
    for cause in hand_over_obstacles.obstacles(cluster, replicas.pod_to_move):
        # A drain hands over only single replicas, and gives any other pod this cause. A separation has no such limit.
        if cause is not DowntimeCause.ONLY_SERVING_REPLICA:
            return _describe(cause)
    if replicas.pod_to_move.preferred_affinity:
        return _describe(DowntimeCause.AFFINITY)

    # The ReplicaSet chooses which pod it deletes at the end, so each of them must be movable.
    for pod in replicas.pods:
        causes = (cause for cause, _rule in blocking_causes_of(cluster, pod, _STRICT_POOL, _DISRUPTION_REASON))
        if (first_cause := next(causes, None)) is not None:
            return _describe(first_cause)
    if directory := fixed_worker_directory(cluster, replicas):
        return f"they use the hostPath directory {directory} on that node, and another node may lack those files"
    return ""


def _describe(cause: DowntimeCause) -> str:
    """Return the cause in words for several replicas if it has such a wording, or else its general explanation."""
    return _MESSAGE_BY_CAUSE.get(cause, cause.explanation)


def fixed_worker_directory(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return a hostPath directory that the replicas use on a fixed worker, unless it is disposable, or else "".

    Somebody may have copied its files there by hand. On another node, a replica would be Ready and serve nothing.
    """
    pod = replicas.pod_to_move
    if not replicas.node.is_fixed or cluster.disposable.covers(pod):
        return ""
    return pod.host_folder or pod.read_only_host_path


def _node_blocker(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return why no replica may be moved off this node now, or "" if one may."""
    node = replicas.node
    if node.is_control_plane:
        return "that node belongs to the control plane"
    if node.unschedulable or not is_ready_and_not_disrupted(cluster, node):
        return "that node is cordoned, not Ready or being removed"
    pools = _governing_pools(cluster, replicas)
    if not pools:
        return "no NodePool matches them"

    claim = claim_or_stand_in(cluster, node)
    moved_pods = pods_needing_new_node(cluster, [replicas.pod_to_move])
    if blocker := annotation_blocker(cluster, claim, node) or load_balancer_blocker(cluster, node, moved_pods):
        return blocker.message
    for pool in pools:
        allowance = _allowance_for_move(cluster, pool, node)
        if not allowance.nodes:
            return allowance.message
    return ""


def _allowance_for_move(cluster: ClusterState, pool: NodePool, node: Node) -> Allowance:
    """Return what the pool's disruption budgets allow for a move off this node."""
    if cluster.claim_of(node.name) is not None:
        return allowance_before_plan(cluster, pool, _DISRUPTION_REASON)
    # A fixed worker is not one of the pool's nodes, so only a budget of zero stops its pods from moving. With
    # ``total=1``, any other percentage rounds up to one node.
    return allowed_disruptions(pool, _DISRUPTION_REASON, cluster.snapshot.now, total=1, used_count=0)


def _burst_blocker(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return a message if a moved replica could keep running a node that came only for a rollout or a peak, or ""."""
    when_empty_pools = {pool.name for pool in cluster.snapshot.pools if pool.consolidation_policy == "WhenEmpty"}
    if not when_empty_pools or former_only_worker(cluster, replicas) is None:
        return ""  # consolidation can remove the node, or the cluster has several workers even without a burst
    for node in recently_added_workers(cluster):
        if node.meta.labels.get(names.NODEPOOL) in when_empty_pools:
            return (
                f"a replica could keep the new node {node.name} running if moved there, because that node's NodePool "
                "removes only empty nodes (consolidationPolicy: WhenEmpty)"
            )
    return ""
