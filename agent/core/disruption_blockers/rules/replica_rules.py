"""The rules that block a node's disruption because a workload cannot spare one of its replicas.

Each ``blocked_by_…`` function returns a blocker, or None if it does not block the node. ``blocking_rules.RULES`` says
to which reasons for disruption it applies.

* A *serving replica* is a Ready, long-running pod, whose replacement a drain waits for.
* In a *hand-over*, Joinery starts a pod's replacement before it evicts the pod. Meanwhile the old pod is *released*: it
  has been taken out of its ReplicaSet, and still runs.
* A *separation* is a hand-over that moves one replica away, because all replicas of its Deployment share a node.

A blocker of the kind ``REPLICAS`` only delays the start of a disruption. ``ONLY_REPLICA`` also cancels one that waits
for its replacement node.
"""

from agent.core.disruption_blockers.blocker import ALSO_BLOCKED_BY, BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.rules.tied_replica_rules import blocked_by_returning_pods, blocked_by_tied_replicas
from agent.core.draining import single_replica_advice, single_replica_blockers
from agent.core.draining.hand_overs import released_pods, separation_waits
from agent.core.draining.workloads.awaited_replacements import find_unready_replacement
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.draining.workloads.replica_roles import is_serving_replica
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod


def blocked_by_only_replica(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod whose eviction would take its Service down."""
    blocking_pods: list[Pod] = []
    causes: list[DowntimeCause] = []
    for pod in candidate.pods:
        cause = single_replica_blockers.why_not_consolidated(cluster, pod, candidate.pool)
        if cause is not None:
            blocking_pods.append(pod)
            causes.append(cause)
    if not blocking_pods:
        return None

    pod = blocking_pods[0]
    advice = _advice_for_only_replicas(cluster, candidate, blocking_pods)
    price = f" (${candidate.price / 1e9:.4f}/h)" if candidate.price else ""  # from billionths
    message = (
        f"{single_replica_advice.describe_only_replica(cluster, pod)}; the node{price} is therefore kept; {advice}"
    )
    return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.ONLY_REPLICA, cause=causes[0])


def _advice_for_only_replicas(cluster: ClusterState, candidate: Candidate, blocking_pods: list[Pod]) -> str:
    """Return how to unblock these pods, or name the other replicas that would block the node even then."""
    other_blocker = blocked_by_tied_replicas(cluster, candidate) or blocked_by_returning_pods(cluster, candidate)
    if other_blocker is not None:
        return f"{ALSO_BLOCKED_BY}: {other_blocker.message}"
    return single_replica_advice.how_to_free_node(cluster, blocking_pods)


def blocked_by_replica_shortage(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a pod that its workload cannot spare now, so that the drain could not finish."""
    for pod in candidate.pods:
        shortage = replicas_of(cluster, pod.owner_uid).why_no_pod_to_spare
        if shortage and is_serving_replica(cluster, pod):
            return DisruptionBlocker(
                f"Pod {pod.key}", f"pod {pod.key} cannot be evicted now: {shortage}", BlockerKind.REPLICAS
            )
    return None


def blocked_by_unready_replacement(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with a single replica while the replacement of any evicted pod is not Ready.

    New nodes may be broken, and a single replica would find that out only by going down.
    """
    unready_pod = cluster.once(find_unready_replacement)
    if unready_pod is None:
        return None
    for pod in candidate.pods:
        if is_serving_replica(cluster, pod) and replicas_of(cluster, pod.owner_uid).expected_count == 1:
            message = (
                f"pod {pod.key} has no second replica, so it is not moved while new nodes might be broken: the "
                f"replacement pod {unready_pod.key}, from an earlier move, is not ready"
            )
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.REPLICAS)
    return None


def blocked_by_separation(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block the nodes of both the old and the new pod of a separation, while it is in progress."""
    if not cluster.once(released_pods.find_released_pods):
        return None  # saves looking at each pod
    for pod in candidate.pods:
        old_pod = pod if pod.released_from else released_pods.released_predecessor(cluster, pod)
        if old_pod is None:
            continue
        if wait := separation_waits.separation_wait(cluster, old_pod):
            message = (
                f"pod {old_pod.key} is being handed over (it serves until a new pod is ready on another node), because "
                "all replicas of its Deployment ran on one node"
            )
            return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.REPLICAS, wait.until)
    return None
