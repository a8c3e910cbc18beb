"""Finds the running pods for which Joinery must have capacity elsewhere before it evicts them.

Provisioning launches nodes for these pods, and drains wait for that capacity, so both must agree on which they are.
``needs_replacement_capacity`` decides for one pod. ``find_displaced_pods`` lists those that need the capacity now:
their node is being drained, or they are database standbys that keep their primary from switching over.
"""

from agent.core.scheduling.eviction_rules import may_be_evicted, pdbs_blocking_eviction
from agent.core.scheduling.pod_classification import is_active, is_expendable, is_reschedulable, local_volumes_of
from agent.core.scheduling.unrepeatable_work import must_finish
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import CordonReason, cordon_reason_of
from agent.core.state.removals import pods_to_drain, workers_being_replaced
from agent.core.state.replacement_progress import failed_replacements, is_disruption_cancelled
from agent.model.kubernetes import Node, NodeClaim, Pod


def needs_replacement_capacity(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether Joinery must find capacity for the pod before it removes the pod's node.

    That is so if the pod will be evicted, and its controller will recreate it. DaemonSet pods and finished pods can
    pass this test, so the caller must rule them out, for example with ``is_reschedulable``.
    """
    if not pod.owner_kind or is_expendable(cluster.snapshot, pod):  # nothing recreates a pod without an owner
        return False
    if must_finish(cluster.snapshot, pod):  # it runs to completion where it is
        return False
    # The user has marked the pod's local volume as disposable, so the volume is lost together with the node.
    if any(volume.is_disposable for volume in local_volumes_of(cluster, pod)):
        return False
    # A node repair deletes even protected pods within minutes, so ``may_be_evicted`` does not apply.
    if pod.node_name in cluster.nodes_due_for_repair:
        return not _is_terminating_after_failed_replacement(cluster, pod)
    return may_be_evicted(cluster, pod)


def _is_terminating_after_failed_replacement(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod is terminating on a node that is not drained yet, because its replacement failed.

    The next attempt at a repair does not wait for capacity for such a pod: if its zone gets no nodes, it would block
    all the node's other pods. A node is launched for it once the drain has begun.
    """
    claim = cluster.claim_of(pod.node_name or "")
    if claim is None or claim.meta.deleted_at is not None or pod.meta.deleted_at is None:
        return False
    return backoffs.find_last(cluster.snapshot, BackoffKind.REPLACEMENT, claim.name) is not None


def find_displaced_pods(cluster: ClusterState) -> tuple[Pod, ...]:
    """Return the pods that need capacity elsewhere before they are evicted, in a drain or for a database switchover.

    Pods that will never be evicted are left out, because their new capacity would remain unused.
    """
    pods = []
    for node in _nodes_to_drain(cluster):
        for pod in pods_to_drain(cluster, node.name):
            if is_reschedulable(pod) and needs_replacement_capacity(cluster, pod):
                pods.append(pod)
    for node in cluster.snapshot.nodes:
        pods += standbys_beside_primary(cluster, node)
    return tuple(pods)


def _nodes_to_drain(cluster: ClusterState) -> list[Node]:
    """Return the nodes that are being disrupted, followed by those that `joinery replace` has marked."""
    nodes = []
    for claim in cluster.snapshot.claims:
        if claim.is_being_removed and not _is_disruption_being_canceled(cluster, claim):
            node = cluster.node_of(claim)
            if node is not None:
                nodes.append(node)
    nodes += workers_being_replaced(cluster)
    # Some nodes are retained although their NodeClaim is deleted, for example because they have data.
    return [node for node in nodes if node.name not in cluster.removals.retained_nodes]


def _is_disruption_being_canceled(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the disruption of the NodeClaim's node is about to be canceled, or is being canceled now."""
    # ``is_disruption_cancelled`` is False while an action on the NodeClaim is in progress. If a replacement has failed,
    # that action is the cancellation.
    has_action_in_progress = claim.name in cluster.snapshot.busy
    if has_action_in_progress and claim.meta.deleted_at is None and claim.interruption is None:
        return bool(failed_replacements(cluster, claim))
    return is_disruption_cancelled(cluster, claim)


def standbys_beside_primary(cluster: ClusterState, node: Node) -> list[Pod]:
    """Return the database standbys that must be evicted from a node that Joinery has cordoned for a switchover.

    CloudNativePG moves its primary off a cordoned node, but only if no standby shares that node. A primary is
    recognized by a PDB that allows no eviction, and a standby by having the same owner and no such PDB.
    """
    claim = cluster.claim_of(node.name) if node.unschedulable else None
    if claim is None or claim.is_being_removed:  # a drain evicts all pods anyway
        return []
    if cordon_reason_of(node, claim) is not CordonReason.SWITCHOVER:
        return []

    # Terminating pods are included. They still need capacity, because the operator recreates them once they are gone.
    pods = [pod for pod in cluster.pods_by_node.get(node.name, ()) if not (pod.is_finished or pod.is_tied_to_node)]
    primaries = [pod for pod in pods if is_active(pod) and pdbs_blocking_eviction(cluster, pod)]
    # The pods of a Deployment or a Job are not taken for a database's members, even if a PDB blocks one of them.
    database_uids = {pod.owner_uid for pod in primaries if pod.owner_kind not in {"ReplicaSet", "Job"}}
    standbys = (pod for pod in pods if pod.owner_uid in database_uids and pod not in primaries)
    return [pod for pod in standbys if needs_replacement_capacity(cluster, pod)]
