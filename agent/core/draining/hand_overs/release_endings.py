"""Ends the release of each pod that no drain is going to evict.

A *released* pod was taken out of its ReplicaSet, so that a replacement starts while it still serves. No controller
manages it, so it would keep serving beside every later version. Its release is ended here in two cases:

* It was a *hand-over* in a drain, and the node is not drained after all.
* It was a *separation* of replicas that shared a node, and the wait for the replacement is over.

The pod is then *reattached* to its ReplicaSet, which deletes any surplus pod. If that ReplicaSet wants no pods any
more, the pod is deleted as soon as its Deployment can do without it.
"""

from agent.core.draining.hand_overs.release_actions import HAND_OVER, delete_released_pod, reattach
from agent.core.draining.hand_overs.released_pods import (
    OwnersGone,
    ReplicaSetScaledToZero,
    ReplicaSetWantsPods,
    awaits_adoption,
    find_released_pods,
    is_separating,
    is_still_needed,
    owner_state,
)
from agent.core.draining.hand_overs.separation_waits import active_pods_of, separation_wait
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.core.state.removals import all_disruptions
from agent.model.actions import DeletePod, ReturnPod
from agent.model.kubernetes import Pod, Workload
from agent.model.reasons import Reason


def end_releases(cluster: ClusterState) -> tuple[ReturnPod | DeletePod, ...]:
    """Return the actions that end finished separations, and hand-overs on nodes that are no longer drained."""
    draining_nodes = {
        node.name for disruption, node in all_disruptions(cluster) if disruption.drain_started_at is not None
    }
    # A node that is kept for its data, or because its NodePool is back, has a deleted NodeClaim but is not drained.
    draining_nodes -= cluster.removals.retained_nodes

    actions: list[ReturnPod | DeletePod] = []
    for pod in cluster.once(find_released_pods):
        if pod.node_name in draining_nodes or separation_wait(cluster, pod) is not None:
            continue
        if (action := _end_release(cluster, pod)) is not None:
            actions.append(action)
    return tuple(actions)


def _end_release(cluster: ClusterState, pod: Pod) -> ReturnPod | DeletePod | None:
    """Return the action that reattaches or deletes a released pod, or None if the pod is left as it is for now."""
    owners = owner_state(cluster, pod)
    match owners:
        case ReplicaSetWantsPods(replica_set):
            if awaits_adoption(pod):
                return None
            if is_separating(cluster, pod):
                return reattach(pod, _separation_reason(cluster, pod, replica_set), may_retry=True)
            return reattach(pod, _canceled_hand_over_reason(pod), may_retry=True)
        case ReplicaSetScaledToZero():
            return None if is_still_needed(cluster, pod, owners) else delete_released_pod(cluster, pod)
        case OwnersGone():
            return None  # Kubernetes deletes the pod with its Deployment


def _canceled_hand_over_reason(pod: Pod) -> Reason:
    message = (
        f"the removal of node {pod.node_name} is postponed; Joinery had detached pod {pod.key} from its ReplicaSet "
        "to start a replacement, and now reattaches it; no action is needed"
    )
    return Reason(HAND_OVER, message)


def _separation_reason(cluster: ClusterState, pod: Pod, replica_set: Workload) -> Reason:
    """Return the reason for ending a separation, which says whether it has succeeded."""
    siblings = active_pods_of(cluster, replica_set)
    new_nodes = {sibling.node_name for sibling in siblings if sibling.ready and sibling.node_name != pod.node_name}
    if new_nodes:
        outcome = f"a replica now runs on node {min(filter(None, new_nodes))}"
    else:
        outcome = "no replica has become ready on another node, so the move is canceled"
    message = (
        f"to spread replicas over nodes without downtime, Joinery had detached pod {pod.key} from its ReplicaSet; "
        f"{outcome}; Joinery now reattaches the pod, and the ReplicaSet deletes any surplus pod; no action is needed"
    )
    return Reason(BackoffKind.SEPARATION.code, message)
