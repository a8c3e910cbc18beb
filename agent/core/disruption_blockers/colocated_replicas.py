"""Finds the workloads behind a Service whose replicas all run on one node, and what prevents separating them.

If that node fails, the Service is down until new pods have started. ``disruption.replica_separation`` moves one replica
of each workload for which ``separation_blocker`` finds nothing. Reports show the blockers of the others.

The replica is moved by a hand-over: its replacement pod starts before the old pod stops. Not every workload allows
that (``workload_blocker``). The move is also optional, so it obeys the same annotations and disruption budgets as
consolidation (``_node_blocker``). Here, a blocker is not a ``DisruptionBlocker`` but a message that completes
"Joinery moves none because …", in which "it" is Joinery and "they" are the replicas.

A serving worker is a node outside the control plane that runs a ready pod behind a Service. A fixed worker is a node
that Joinery did not launch.
"""

from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Final

import msgspec

from agent.core.disruption_blockers.budget_tracker import allowance_before_plan
from agent.core.disruption_blockers.candidates import as_candidate
from agent.core.disruption_blockers.nodepool_budgets import allowed_disruptions
from agent.core.disruption_blockers.pod_blockers import blocking_causes_of
from agent.core.disruption_blockers.rules.node_rules import blocked_by_annotation
from agent.core.disruption_blockers.rules.target_node_rules import blocked_by_load_balancer_reach
from agent.core.draining import hand_over_obstacles
from agent.core.draining.single_replica_blockers import is_serving
from agent.core.draining.workloads.downtime_causes import PDB_CAUSES, DowntimeCause
from agent.core.draining.workloads.workload_replicas import replicas_of, workload_of
from agent.core.scheduling.pod_classification import is_active
from agent.core.scheduling.taints import tolerates
from agent.core.state.cluster import ClusterState, StateNode, nodes_by_name
from agent.model import names
from agent.model.kubernetes import Meta, Node, NodeClaim, NodePool, Pod
from agent.model.names import ClassName

_SETTLING_TIME: Final = timedelta(minutes=5)
"""How long all replicas must have been ready. Until then, a rollout or an autoscaler may well separate them."""
_MAX_BURST_TIME: Final = timedelta(days=1)
"""A worker that is younger than this may have been launched only for a rollout or a peak."""
_DISRUPTION_REASON: Final = "Underutilized"
"""The reason under which disruption budgets and blocking rules judge a move: that of consolidation."""
ONE_WORKER: Final = "no second worker runs pods behind Services"
"""The blocker if ``has_two_serving_workers`` is false."""

_MESSAGE_BY_CAUSE: Final = {
    DowntimeCause.NOT_A_DEPLOYMENT: (
        "they do not belong to a Deployment, and only a Deployment can start a new pod before an old one stops"
    ),
    DowntimeCause.HAND_OVER_OFF: "the setting handOver is off",
    DowntimeCause.HAND_OVER_OFF_WITH_DATA: "the setting handOver is off",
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
"""Messages that are worded for several replicas.

Other causes fall back on ``DowntimeCause.explanation``, which speaks of one.
"""


class ColocatedReplicas(msgspec.Struct, frozen=True):
    """The replicas of one controller, which are all ready, all behind a Service, and all on one node."""

    pods: tuple[Pod, ...]
    """Sorted by when they became ready, the oldest first."""
    node: Node
    ready_since: datetime
    """When the last of them became ready."""

    @property
    def youngest(self) -> Pod:
        """The pod to move. A ReplicaSet also prefers to delete its youngest pod."""
        return self.pods[-1]

    @property
    def settled_at(self) -> datetime:
        """When they have shared the node for long enough to be separated."""
        return self.ready_since + _SETTLING_TIME


def pods_sharing_one_node(cluster: ClusterState) -> dict[str, list[Pod]]:
    """Return the active pods of each controller that has several, all on one node, by the controller's UID.

    This is a cheap first filter over all pods. ``colocated_replicas`` makes the remaining checks for one controller.
    """
    if not cluster.snapshot.services:
        return {}
    pods_by_owner: dict[str, list[Pod]] = {}
    # The controllers that have pods on several nodes, and "" for the pods that have no controller.
    excluded_owners = {""}
    for pod in cluster.bound_pods:
        owner_uid = pod.owner_uid
        if owner_uid in excluded_owners or not is_active(pod):
            continue
        siblings = pods_by_owner.get(owner_uid)
        if siblings is None:
            pods_by_owner[owner_uid] = [pod]
        elif siblings[0].node_name == pod.node_name:
            siblings.append(pod)
        else:
            excluded_owners.add(owner_uid)
            del pods_by_owner[owner_uid]
    return {owner_uid: pods for owner_uid, pods in pods_by_owner.items() if len(pods) > 1}


def colocated_replicas(cluster: ClusterState, owner_uid: str) -> ColocatedReplicas | None:
    """Return the controller's replicas if they all serve from one node.

    Returns None if they do not, or if the workload is being scaled or rolled out.
    """
    pods = cluster.once(pods_sharing_one_node).get(owner_uid)
    if pods is None or not all(is_serving(cluster, pod) for pod in pods):
        return None
    workload = replicas_of(cluster, owner_uid)
    is_stable = len(pods) == workload.size == workload.active_count == workload.ready_count
    node = cluster.once(nodes_by_name).get(pods[0].node_name)
    if not is_stable or node is None:
        return None

    def ready_since(pod: Pod) -> datetime:
        return pod.ready_since or pod.started_at or cluster.snapshot.now

    oldest_first = sorted(pods, key=lambda pod: (ready_since(pod), pod.key))
    return ColocatedReplicas(tuple(oldest_first), node, ready_since(oldest_first[-1]))


def is_ready_and_not_disrupted(cluster: ClusterState, node: Node) -> bool:
    """Return whether the node is Ready, and is not being removed or replaced."""
    return node.ready == "True" and not StateNode(node, cluster.claim_of(node.name)).is_being_removed


def _is_serving_worker(cluster: ClusterState, node: Node) -> bool:
    if cluster.is_control_plane(node) or not is_ready_and_not_disrupted(cluster, node):
        return False
    return any(is_serving(cluster, pod) for pod in cluster.pods_by_node.get(node.name, ()))


def first_serving_workers(cluster: ClusterState, limit: int) -> list[Node]:
    """Return up to ``limit`` serving workers that are not being removed. The pods of DaemonSets do not count."""
    workers = (node for node in cluster.snapshot.nodes if _is_serving_worker(cluster, node))
    return list(islice(workers, limit))


def has_two_serving_workers(cluster: ClusterState) -> bool:
    """Return whether there are at least two serving workers.

    With only one, replicas are not separated, because a second node could double the bill of a small cluster.
    """
    return len(cluster.once(first_serving_workers, 2)) > 1


def former_only_worker(cluster: ClusterState, replicas: ColocatedReplicas) -> Node | None:
    """Return the worker that served alone until the others joined, or None if those are not just there for a burst.

    The others may be there for a burst if they joined recently, or after the replicas had settled. The replicas' age
    alone does not tell, because the rollout or the peak that needs more nodes often creates new replicas too.
    """
    workers = cluster.once(_serving_workers_oldest_first)
    if len(workers) <= 1:
        return None
    first, second = workers[:2]
    has_served_alone = _joined_at(second) - _joined_at(first) > _SETTLING_TIME
    may_be_burst = _joined_at(second) > min(replicas.settled_at, cluster.snapshot.now - _MAX_BURST_TIME)
    return first if has_served_alone and may_be_burst else None


def _serving_workers_oldest_first(cluster: ClusterState) -> list[Node]:
    return sorted((node for node in cluster.snapshot.nodes if _is_serving_worker(cluster, node)), key=_joined_at)


def _joined_at(node: Node) -> datetime:
    return node.meta.created_at or datetime.min.replace(tzinfo=UTC)


def only_worker_record_name(cluster: ClusterState, pod: Pod, node: Node) -> str:
    """Return the name of the ``BackoffKind.ONLY_WORKER`` record for this node and the pod's workload.

    That record says that the replicas were separated during a burst, so consolidation may gather them on this node.
    """
    return f"{node.name}/{workload_of(cluster, pod.owner_uid)}"


def _governing_pools(cluster: ClusterState, replicas: ColocatedReplicas) -> list[NodePool]:
    """Return the NodePools whose annotations and disruption budgets apply to a move of these replicas.

    That is the pool of their node. A fixed worker has none, so each pool counts whose taints the pods tolerate.
    """
    claim = cluster.claim_of(replicas.node.name)
    if claim is None:
        return [pool for pool in cluster.snapshot.pools if tolerates(replicas.youngest.tolerations, pool.taints)]
    pool = cluster.pool_of(claim)
    return [pool] if pool is not None else []


def is_downtime_allowed(cluster: ClusterState, replicas: ColocatedReplicas) -> bool:
    """Return whether the user has accepted an outage of these replicas, with the annotation allow-downtime."""
    pools = _governing_pools(cluster, replicas)
    return bool(pools) and all(pool.allows_downtime for pool in pools)


def workload_blocker(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return why the pods or the settings rule out a hand-over on any node, or "" if they do not."""
    for cause in hand_over_obstacles.obstacles(cluster, replicas.youngest):
        # A drain hands over only single replicas, and gives any other pod this cause. A separation has no such limit.
        if cause is not DowntimeCause.ONLY_SERVING_REPLICA:
            return _MESSAGE_BY_CAUSE.get(cause, cause.explanation)
    if replicas.youngest.preferred_affinity:
        return _MESSAGE_BY_CAUSE[DowntimeCause.AFFINITY]

    dummy_pool = NodePool(Meta(""), ClassName(""))
    # The ReplicaSet chooses which pod it deletes at the end, so each of them must be movable.
    for pod in replicas.pods:
        first_cause = next(blocking_causes_of(cluster, pod, dummy_pool, _DISRUPTION_REASON), None)
        if first_cause is not None:
            cause, _rule = first_cause
            return _MESSAGE_BY_CAUSE.get(cause, cause.explanation)
    if directory := fixed_worker_directory(cluster, replicas):
        return f"they use the hostPath directory {directory} on that node, and another node may lack those files"
    return ""


def fixed_worker_directory(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return a hostPath directory that the replicas use on a fixed worker, unless it is disposable, or else "".

    Somebody may have copied its files there by hand. On another node, a replica would be Ready and serve nothing.
    """
    pod = replicas.youngest
    if not replicas.node.is_fixed or cluster.disposable.covers(pod):
        return ""
    return pod.host_folder or pod.read_only_host_path


def _node_blocker(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return why no replica may be moved off this node now, or "" if one may."""
    node = replicas.node
    if cluster.is_control_plane(node):
        return "that node belongs to the control plane"
    if node.unschedulable or not is_ready_and_not_disrupted(cluster, node):
        return "that node is cordoned, not Ready or being removed"
    pools = _governing_pools(cluster, replicas)
    if not pools:
        return "no NodePool matches them"
    for pool in pools:
        # The blocking rules need a NodeClaim, so a fixed worker gets a dummy.
        claim = cluster.claim_of(node.name) or NodeClaim(Meta(node.name), pool.node_class)
        candidate = as_candidate(cluster, claim, node, pool, only_pod=replicas.youngest)
        blocker = blocked_by_annotation(cluster, candidate) or blocked_by_load_balancer_reach(cluster, candidate)
        if blocker is not None:
            return blocker.message
        if budget_message := _budget_blocker(cluster, pool, node):
            return budget_message
    return ""


def _budget_blocker(cluster: ClusterState, pool: NodePool, node: Node) -> str:
    """Return a message if a disruption budget of the pool forbids a move off this node now, else ""."""
    if cluster.claim_of(node.name) is not None:
        allowed_count, message = allowance_before_plan(cluster, pool, _DISRUPTION_REASON)
    else:
        # A fixed worker is not one of the pool's nodes, so only a budget of zero stops its pods from moving. With
        # ``total=1``, any other percentage rounds up to one node.
        allowed_count, message = allowed_disruptions(
            pool, _DISRUPTION_REASON, cluster.snapshot.now, total=1, used_count=0
        )
    return "" if allowed_count else message


def _burst_blocker(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return a message if a moved replica could keep a node after a burst, since nothing would move it back, or ""."""
    pool_names = {pool.name for pool in cluster.snapshot.pools if pool.consolidation_policy == "WhenEmpty"}
    if not pool_names or former_only_worker(cluster, replicas) is None:
        return ""
    for node in cluster.once(_serving_workers_oldest_first)[1:]:
        is_recent = _joined_at(node) > cluster.snapshot.now - _MAX_BURST_TIME
        if is_recent and node.meta.labels.get(names.NODEPOOL) in pool_names:
            return (
                f"a replica could keep the new node {node.name} running if moved there, because that node's NodePool "
                "removes only empty nodes (consolidationPolicy: WhenEmpty)"
            )
    return ""


def separation_blocker(cluster: ClusterState, replicas: ColocatedReplicas) -> str:
    """Return why Joinery does not try to separate the replicas now, or "" if it may."""
    if is_downtime_allowed(cluster, replicas):
        return f"their NodePool is annotated {names.ALLOW_DOWNTIME}"
    if blocker := workload_blocker(cluster, replicas):
        return blocker
    if not has_two_serving_workers(cluster):
        return ONE_WORKER
    if cluster.snapshot.configmap.paused:
        return "it is paused"
    return _node_blocker(cluster, replicas) or _burst_blocker(cluster, replicas)
