"""Handles a node whose NodeClaim is deleted, but which is not terminated because it has data.

If only the NodeClaim is deleted, the node simply stays in service. If a user has deleted the Node object too, it
cannot: kube-scheduler ignores a Node's deletionTimestamp, but cloud controllers and kube-proxy's health check take
such a node out of load balancers (https://github.com/kubernetes/enhancements/issues/3836). So its pods would lose
their traffic, and new pods would bring data that is destroyed when the deletion completes.

Such a node is therefore cordoned and partly drained: the pods with data are *exempt*. It is uncordoned briefly when one
of those restarts and needs its disks. Any other pod that arrives meanwhile is evicted afterwards.

Each cycle calls this module twice. ``deleted_nodeclaims.with_retained_nodes`` records the exempt pods in the cluster
state (``find_partial_drain``), so that the node's ``Drain`` leaves them out. ``node_steps`` then calls ``next_step``.
"""

from typing import Final, NamedTuple

from agent.core.disruption.pods_with_local_data import find_restarting_pod_with_data, has_data_while_running
from agent.core.draining.drain_state import Drain
from agent.core.draining.drain_steps import DrainPlanner
from agent.core.draining.load_balancers import exclusion
from agent.core.draining.load_balancers.targets import is_excluded
from agent.core.draining.single_replica_overlap import why_eviction_is_unsafe
from agent.core.draining.suspended_drains import is_drain_suspended, suspend_drain_step
from agent.core.draining.workloads.service_endpoints import is_reached_via_own_node
from agent.core.lifecycle.cordoning.cordon_requests import UNCHANGED, CordonRequest, CordonState, request_uncordon
from agent.core.lifecycle.cordoning.cordons import is_drain_request_applied
from agent.core.lifecycle.reconcile_results import ReconcileResult
from agent.core.scheduling.pod_classification import is_active
from agent.core.scheduling.unrepeatable_work import must_finish
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import is_cordoned_by_other
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.messages.quoting import shell_quote
from agent.model.names import PodKey
from agent.model.reasons import Reason

_REASON_CODE: Final = "NodeKept"


class PartialDrain(NamedTuple):
    """The drain of a deleted Node that evicts at least one pod."""

    exempt_pods: frozenset[PodKey]
    """The pods that are not evicted."""


def find_partial_drain(cluster: ClusterState, claim: NodeClaim, node: Node) -> PartialDrain | None:
    """Return the node's partial drain, or None if the Node is not deleted, is down, or has only exempt pods."""
    instance = cluster.instance_of_claim(claim)
    is_working = node.ready == "True" and instance is not None and instance.state == "running"
    if node.meta.deleted_at is None or not is_working:
        return None
    pods = cluster.pods_by_node.get(node.name, ())
    exempt_pods = frozenset(pod.key for pod in pods if _is_exempt(cluster, node, pod))
    return PartialDrain(exempt_pods) if len(exempt_pods) < len(pods) else None


def _is_exempt(cluster: ClusterState, node: Node, pod: Pod) -> bool:
    """Return whether evicting the pod would be pointless, or would lose work or data."""
    if pod.is_tied_to_node or pod.is_finished or must_finish(cluster.snapshot, pod):
        return True
    if has_data_while_running(cluster, node, pod):
        return True
    return bool(why_eviction_is_unsafe(cluster, pod))  # an eviction would run it twice on a shared volume


def next_step(cluster: ClusterState, drains: DrainPlanner, claim: NodeClaim, node: Node) -> ReconcileResult:
    """Return this cycle's actions and cordon request for a node with data whose NodeClaim is deleted.

    The first that applies:

    1. A drain began before the data blocked it: suspend that drain.
    2. Only the NodeClaim is deleted: stay in service.
    3. A pod with data restarts: uncordon, so that its replacement can return to the data. Joinery never lifts somebody
       else's cordon, so such a node goes on to step 4.
    4. Otherwise: cordon, and then evict the pods that are not exempt.
    """
    not_drained = Reason(
        _REASON_CODE,
        f"node {node.name} is not drained, because local data on it could be lost; to see which data and what to do: "
        f"`joinery explain node/{shell_quote(node.name)}`",
    )
    is_ordinary_drain_running = claim.condition("Drained") is not None and not is_drain_suspended(claim)
    if is_ordinary_drain_running:
        return suspend_drain_step(claim, not_drained, _REASON_CODE)
    is_only_claim_deleted = node.meta.deleted_at is None
    if is_only_claim_deleted:
        return ReconcileResult(cordon_request=request_uncordon(not_drained))

    restarting_pod = find_restarting_pod_with_data(cluster, node)
    if restarting_pod is not None and not is_cordoned_by_other(node, claim):
        reason = Reason(_REASON_CODE, f"node {node.name} is deleted, but pod {restarting_pod.key} needs its data")
        return ReconcileResult(cordon_request=request_uncordon(reason))
    return _partial_drain_step(cluster, drains, node)


def _partial_drain_step(cluster: ClusterState, drains: DrainPlanner, node: Node) -> ReconcileResult:
    """Return the request to cordon the node or, once it is cordoned, the evictions of the pods that are not exempt."""
    # The planner has built this drain from the result of `find_partial_drain`. It has none if that was None.
    drain = drains.by_node.get(node.name)
    reason = Reason(
        _REASON_CODE,
        f"node {node.name} is being deleted, but holds local data, so Joinery evicts only the pods that do not need "
        "that data",
    )
    cordon = CordonRequest(_cordon_state(cluster, node, drain), reason)
    if drain is None or not is_drain_request_applied(cluster, node, cordon):
        return ReconcileResult(cordon_request=cordon)
    step = drains.step(drain) or ReconcileResult()
    # The drain's notices are dropped, so that the warning about the node's data is its only one.
    # The cordon is in place, and `UNCHANGED` keeps it.
    return ReconcileResult(step.actions, next_at=step.next_at, cordon_request=UNCHANGED)


def _cordon_state(cluster: ClusterState, node: Node, drain: Drain | None) -> CordonState:
    """Return ``EXCLUDED`` to also take the node out of its load balancers, or ``CORDONED`` to leave it in them."""
    if is_excluded(node):
        return CordonState.EXCLUDED  # once out, it stays out, even after the drain has ended
    if drain is None or _has_exempt_pod_needing_load_balancer(cluster, node, drain):
        return CordonState.CORDONED
    return CordonState.EXCLUDED if exclusion.should_be_excluded(cluster, drain) else CordonState.CORDONED


def _has_exempt_pod_needing_load_balancer(cluster: ClusterState, node: Node, drain: Drain) -> bool:
    """Return whether a pod that outlasts the drain gets traffic only while its own node is in the load balancer."""
    for pod in cluster.pods_by_node[node.name]:
        outlasts_drain = is_active(pod) and pod not in drain.pods_to_wait_for
        if outlasts_drain and not pod.is_tied_to_node and is_reached_via_own_node(cluster, pod):
            return True
    return False
