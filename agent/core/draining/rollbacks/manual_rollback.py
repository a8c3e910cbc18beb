"""Tells the user how to move a single replica back to its old node. Each function returns clauses of a warning.

The old node is one that `joinery replace` drains, or Joinery's own, whose NodeClaim is deleted during the drain.
"""

from agent.core.draining.hand_overs.released_pods import released_predecessor
from agent.core.draining.undoable_deletions import can_undo_deletion
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.state.cluster import ClusterState
from agent.core.state.removals import workers_being_replaced
from agent.model import names
from agent.model.commands import annotate, delete_node_command, delete_pod
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.messages.quoting import shell_quote


def rollback_advice(cluster: ClusterState, replacement: Pod) -> list[str]:
    """Return how to bring the pod back to its old node, or nothing if that is gone."""
    node_name = _old_node_name(cluster, replacement)
    if any(node.name == node_name for node in workers_being_replaced(cluster)):
        keep_node = f"keep the old node: `joinery replace --undo {shell_quote(node_name)}`"
        return [*_rollback_steps(replacement, keep_node), *_stop_old_pod_advice(cluster, replacement)]

    claim = cluster.claim_of(node_name)
    instance = cluster.instance_of_claim(claim) if claim is not None else None
    if claim is None or instance is None or instance.state != "running":
        return []
    if claim.meta.deleted_at is None:
        return _advice_after_canceled_drain(node_name, replacement)
    return _advice_during_drain(cluster, claim, node_name, replacement)


def _old_node_name(cluster: ClusterState, replacement: Pod) -> str:
    """Return the node that the pod's predecessor was evicted from, or "". It is recorded only for a single replica."""
    records = cluster.snapshot.configmap.stored.replicas_before_drain
    owner_uids = replicas_of(cluster, replacement.owner_uid).moves_in_progress
    recorded_names = [records[owner_uid].node for owner_uid in owner_uids if records[owner_uid].node]
    return max(recorded_names, default="")


def _advice_after_canceled_drain(node_name: str, replacement: Pod) -> list[str]:
    if replacement.node_name == node_name:
        return []
    return [f"the old node {node_name} accepts pods again", *_rollback_steps(replacement)]


def _advice_during_drain(cluster: ClusterState, claim: NodeClaim, node_name: str, replacement: Pod) -> list[str]:
    clauses = [f"the old node {node_name} still runs"]
    if can_undo_deletion(cluster, claim):
        undo_deletion = annotate("nodeclaim", claim.name, f"{names.UNDO_DELETION}=true")
        clauses += _rollback_steps(replacement, f"keep the old node: {undo_deletion}")
    if stop_advice := _stop_old_pod_advice(cluster, replacement):
        return clauses + stop_advice  # deleting the Node would not stop that pod
    return [*clauses, f"or, to remove the old node without rolling back: {delete_node_command('node', node_name)}"]


def _rollback_steps(replacement: Pod, *first_steps: str) -> list[str]:
    """Return the steps of a rollback, numbered if there are several."""
    steps = list(first_steps)
    if replacement.node_name:
        # Without the cordon, kube-scheduler may choose the same new node again.
        steps.append(f"cordon the new node: `kubectl cordon {shell_quote(replacement.node_name)}`")
    steps.append(f"recreate the pod: {delete_pod(replacement.meta.namespace, replacement.meta.name)}")
    if len(steps) > 1:
        steps = [f"({number}) {step}" for number, step in enumerate(steps, start=1)]
    return [f"to roll back, {steps[0]}", *steps[1:]]


def _stop_old_pod_advice(cluster: ClusterState, replacement: Pod) -> list[str]:
    """Return how to stop the old pod of a hand-over, if there is one.

    In a hand-over, the old pod serves until its replacement is ready. That is a deadlock for an operator that becomes
    ready only once it is the leader.
    """
    old_pod = released_predecessor(cluster, replacement)
    if old_pod is None:
        return []
    command = delete_pod(old_pod.meta.namespace, old_pod.meta.name)
    return [
        "the old pod still runs",
        (
            "if the new pod is only waiting for a lock that the old pod holds, such as a leader election Lease, "
            f"stop the old pod: {command}"
        ),
    ]
