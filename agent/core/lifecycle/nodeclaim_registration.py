"""Decides the next step of a launched NodeClaim until its node is registered. Start with ``registration_step``.

A Node joins with the *unregistered taint*, which keeps pods off it. Registering it replaces that taint with the
NodeClaim's labels and taints. If the node cannot take its pods yet, it also gets the *startup cordon*, which
``starting_nodes.startup_cordon`` lifts later.

A *booked* node is reserved for a ProvisioningRequest, and stays cordoned until those pods arrive.
"""

from typing import Final

from msgspec.structs import replace

from agent.core.lifecycle.reconcile_results import ReconcileResult, deadline_after, delete_step
from agent.core.lifecycle.starting_nodes.startup_cordon import needs_startup_cordon
from agent.core.lifecycle.uncordoning import awaited_pods
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import RegisterNode, object_ref
from agent.model.kubernetes import Node, NodeClaim, Taint
from agent.model.plan import Notice
from agent.model.reasons import Reason, format_duration

_DEPRECATED_LABELS: Final = {
    "beta.kubernetes.io/instance-type": names.INSTANCE_TYPE,
    "failure-domain.beta.kubernetes.io/zone": names.ZONE,
    "failure-domain.beta.kubernetes.io/region": names.REGION,
}
"""Deprecated node labels, each with the label that replaced it. Joinery sets them because pods may still select by
them, kube-scheduler compares them literally, and the kubelet sets only those for the architecture and the OS.
"""


def registration_step(cluster: ClusterState, claim: NodeClaim) -> ReconcileResult:
    """Return the step that registers the NodeClaim's node once it has joined.

    Until then the step waits, and after the registration timeout it deletes the NodeClaim. It also warns about each
    impostor: a node that has the NodeClaim's provider ID, but is not its instance.
    """
    node, impostors = cluster.node_and_impostors(claim)
    notices = tuple(_impostor_notice(claim, impostor) for impostor in impostors)
    if node is None:
        timeout_seconds = cluster.snapshot.settings.registration_timeout_seconds
        deadline = deadline_after(claim.changed_at("Launched") or claim.meta.created_at, timeout_seconds)
        if deadline is not None and cluster.snapshot.now >= deadline:
            step = delete_step(
                claim, "RegistrationTimeout", f"no node joined within {format_duration(timeout_seconds)}"
            )
            return replace(step, notices=notices)
        return ReconcileResult(notices=notices, next_at=deadline)
    if node.is_control_plane:  # Joinery launches only workers, so this node is an impostor too
        return ReconcileResult(notices=(*notices, _impostor_notice(claim, node)))
    if node.meta.deleted_at is not None:
        # It cannot be registered, because the API server accepts no new finalizer on an object that is being deleted.
        return delete_step(claim, "NodeDeleted", f"node {node.name} was deleted by hand")

    if not node.has_taint(names.UNREGISTERED_TAINT) and names.REGISTERED not in node.meta.labels:
        reason = Reason(
            "UnregisteredTaintMissing",
            f"node {node.name} registered without the taint {names.UNREGISTERED_TAINT}:NoExecute; pods may have been "
            "scheduled before the node had its NodePool's labels and taints; change the userData of the EC2NodeClass "
            "so that the kubelet registers with that taint",
        )
        notices = (*notices, Notice("Node", node.name, reason, uid=node.meta.uid))
    return ReconcileResult((_register_action(cluster, claim, node),), notices, joined=True)


def _register_action(cluster: ClusterState, claim: NodeClaim, node: Node) -> RegisterNode:
    """Return the action that copies the NodeClaim's labels, annotations and taints to its newly joined node.

    The action also nominates the node for the pending pods that it was launched for. If they cannot be bound yet, or if
    the pod network has yet to start or to be tested, it cordons the node instead.
    """
    taints = _taints_after_registration(claim, node)
    claim_labels = claim.meta.labels
    deprecated_labels = {old: claim_labels[new] for old, new in _DEPRECATED_LABELS.items() if new in claim_labels}
    # Joinery's own annotations describe the launch. All others come from the pool's template, and are meant for nodes.
    annotations = {key: value for key, value in claim.meta.annotations.items() if not key.startswith("joinery.sh/")}

    is_booked = names.BOOKED_FOR in claim.meta.annotations  # it then has a cordon of its own
    gets_startup_cordon = not is_booked and needs_startup_cordon(cluster, claim, node, taints)
    if gets_startup_cordon:
        annotations[names.STARTUP_CORDON] = "true"

    has_registered_label = node.meta.labels.get(names.REGISTERED) == "true"
    return RegisterNode(
        reason=Reason("Registered", f"node {node.name} joined"),
        claim=object_ref(claim.meta),
        node=object_ref(node.meta),
        labels=claim_labels | deprecated_labels | {names.REGISTERED: "true"},
        annotations=annotations,
        taints=taints,
        # If an earlier action has updated the Node, only the NodeClaim's condition is left to write.
        is_already_synced=has_registered_label and not node.has_taint(names.UNREGISTERED_TAINT),
        pods=() if gets_startup_cordon else tuple(object_ref(pod.meta) for pod in awaited_pods(cluster, claim)),
        cordon=is_booked or gets_startup_cordon,
    )


def _taints_after_registration(claim: NodeClaim, node: Node) -> tuple[Taint, ...]:
    """Return the node's taints merged with the NodeClaim's, which take precedence, minus the unregistered taint."""
    manages_own_taints = node.meta.labels.get(names.DO_NOT_SYNC_TAINTS) == "true"
    claim_taints = () if manages_own_taints else (*claim.taints, *claim.startup_taints)
    overridden = {(taint.key, taint.effect) for taint in claim_taints}
    node_taints = [taint for taint in node.taints if (taint.key, taint.effect) not in overridden]
    # Pools that were written for Karpenter may list the unregistered taint too.
    return tuple(taint for taint in (*node_taints, *claim_taints) if taint.key != names.UNREGISTERED_TAINT)


def _impostor_notice(claim: NodeClaim, node: Node) -> Notice:
    reason = Reason(
        "NodeImpersonation",
        f"node {node.name} claims the provider ID of NodeClaim {claim.name} ({claim.provider_id}), but its name or "
        "role does not match that instance, so Joinery does not register it. If the machine is not yours, it may have "
        "joined with a stolen bootstrap token: delete the Node and revoke the token; to list the tokens: "
        "`joinery token list`",
    )
    return Notice("Node", node.name, reason, uid=node.meta.uid)
