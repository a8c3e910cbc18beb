"""The rules that block a node's disruption because of the node itself or its NodePool, such as do-not-disrupt.

Each ``blocked_by_…`` function returns a blocker, or None if it does not block the node. ``blocking_rules.RULES`` says
to which reasons for disruption it applies.

Two rules wait for some time after ``Candidate.idle_since``, the node's last pod event. A caller skips both waits by
leaving that time out.
"""

from datetime import timedelta
from typing import Final

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker, format_time
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.repeated_repairs import MAX_FUTILE_REPAIRS, repair_subject, replaces_repaired_node
from agent.core.lifecycle.nodeclaims import lost_tags_reason
from agent.core.scheduling.do_not_disrupt import NODE_PROTECTIONS, find_protecting_annotation
from agent.core.state import backoffs, node_health
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import is_cordoned_by_other
from agent.core.state.replacement_progress import is_ready_to_take_over, replacement_names_of
from agent.model import names
from agent.model.kubernetes import Node, NodeClaim

_REBOOT_TIMEOUT: Final = timedelta(minutes=30)
"""How long a node that somebody else has cordoned and drained is given to come back, as from a reboot."""


def blocked_by_lost_tag(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node whose instance has lost an ownership tag, so that Joinery may not terminate it."""
    instance = cluster.untagged_instance_of(candidate.claim)
    if instance is None:
        return None
    return DisruptionBlocker(
        f"Node {candidate.node.name}", lost_tags_reason(cluster, instance).message, BlockerKind.LOST_TAG
    )


def blocked_by_annotation(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node that the user has protected with an annotation."""
    return annotation_blocker(cluster, candidate.claim, candidate.node)


def annotation_blocker(cluster: ClusterState, claim: NodeClaim, node: Node) -> DisruptionBlocker | None:
    """Return a blocker if the Node or its NodeClaim has an annotation such as do-not-disrupt, else None."""
    node_annotation = find_protecting_annotation(node.meta, NODE_PROTECTIONS)
    annotation = node_annotation or find_protecting_annotation(claim.meta, NODE_PROTECTIONS)
    if annotation is not None:
        value = node.meta.annotations.get(annotation) or claim.meta.annotations.get(annotation)
        return DisruptionBlocker(
            f"Node {node.name}", f'node {node.name} is annotated {annotation}: "{value}"', BlockerKind.ANNOTATION
        )

    # For a stopped instance, do-not-repair counts too. It would otherwise be removed as empty once its pods are gone.
    instance = cluster.instance_of_claim(claim)
    if instance is not None and instance.state in {"stopping", "stopped"}:
        return do_not_repair_blocker(claim, node)
    return None


def blocked_by_do_not_repair(_cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node that is annotated do-not-repair."""
    return do_not_repair_blocker(candidate.claim, candidate.node)


def do_not_repair_blocker(claim: NodeClaim, node: Node) -> DisruptionBlocker | None:
    """Return a blocker if the Node or its NodeClaim is annotated do-not-repair, else None."""
    if not node_health.has_do_not_repair(claim, node):
        return None
    message = f'node {node.name} is annotated {names.DO_NOT_REPAIR}: "true"'
    return DisruptionBlocker(f"Node {node.name}", message, BlockerKind.ANNOTATION)


def blocked_by_failed_replacement(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node during the back-off after its replacement has failed."""
    backoff = backoffs.find_active(cluster.snapshot, BackoffKind.REPLACEMENT, candidate.claim.name)
    if backoff is None or _have_replacements_become_ready(cluster, candidate.claim):
        return None
    return DisruptionBlocker(
        f"NodeClaim {candidate.claim.name}", backoff.reason.message, BlockerKind.BACKOFF, backoff.until
    )


def _have_replacements_become_ready(cluster: ClusterState, claim: NodeClaim) -> bool:
    """Return whether the NodeClaim has replacements, and all have become ready despite the back-off."""
    replacement_names = replacement_names_of(claim)
    if not replacement_names:
        return False
    for name in replacement_names:
        replacement = cluster.claims_by_name.get(name)
        if replacement is None or not is_ready_to_take_over(cluster, replacement) or replacement.is_being_removed:
            return False
    return True


def blocked_by_futile_repairs(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block the repair of a node whose predecessors were replaced for the same problem, which did not help."""
    subject = repair_subject(cluster, candidate)
    repairs = backoffs.find_active(cluster.snapshot, BackoffKind.REPAIR, subject)
    if repairs is None or repairs.tries < MAX_FUTILE_REPAIRS or not replaces_repaired_node(candidate.claim, repairs):
        return None
    next_repair = format_time(repairs.until, cluster.snapshot.now)
    message = (
        f"the {repairs.tries} nodes before this one were replaced for the same problem, which did not help. Fix the "
        "cause or add the node condition to the setting repairIgnoredConditions; the next repair is after "
        f"{next_repair}, or after you edit the NodePool or its EC2NodeClass, or run `joinery resume`"
    )
    return DisruptionBlocker(f"Node {candidate.node.name}", message, BlockerKind.BACKOFF, repairs.until)


def blocked_by_unready_class(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a drifted node with pods while its NodePool's EC2NodeClass cannot launch nodes.

    Otherwise an edit with a typo would crowd the pods onto other drifted nodes, and remove nodes that cannot be
    launched again. Even after a correct edit, the class takes a moment to resolve. Pods that moved to other drifted
    nodes in that moment would be evicted twice.
    """
    if not candidate.pods:
        return None
    class_name = candidate.pool.node_class
    node_class = cluster.node_classes_by_name.get(class_name)
    if node_class is None and class_name not in cluster.snapshot.instance_types:
        state = "does not exist"
    elif node_class is not None and node_class.resolving:
        state = "is still being resolved"
    elif node_class is not None and not node_class.ready:
        state = "is not ready"
    else:
        return None
    message = f"EC2NodeClass {class_name} {state}, so no node can be launched to replace this one"
    return DisruptionBlocker(f"NodePool {candidate.pool.name}", message, BlockerKind.NO_REPLACEMENT)


def blocked_by_consolidate_after(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node until its NodePool's consolidateAfter has passed, or forever if that is Never."""
    pool = candidate.pool
    if pool.consolidate_after_seconds is None:
        message = f"NodePool {pool.name} has consolidateAfter: Never"
        return DisruptionBlocker(f"NodePool {pool.name}", message, BlockerKind.CONSOLIDATE_AFTER)
    if candidate.idle_since is None:
        return None  # the caller skips this wait

    now = cluster.snapshot.now
    until = candidate.idle_since + timedelta(seconds=pool.consolidate_after_seconds)
    # A node that was tainted to let its pods finish does not have to wait for consolidateAfter again.
    if now >= until or candidate.is_finishing:
        return None
    message = f"consolidateAfter of NodePool {pool.name} blocks its removal until {format_time(until, now)}"
    return DisruptionBlocker(f"NodePool {pool.name}", message, BlockerKind.CONSOLIDATE_AFTER, until)


def blocked_by_cordon(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node that somebody else has cordoned, until ``_REBOOT_TIMEOUT`` after its last pod event.

    kured drains a node to reboot it. If the node never comes back, kured keeps its lock and reboots no other.
    """
    node = candidate.node
    if not is_cordoned_by_other(node, candidate.claim):
        return None
    if candidate.idle_since is None:
        return None  # the caller skips this wait
    now = cluster.snapshot.now
    until = candidate.idle_since + _REBOOT_TIMEOUT
    if now >= until:
        return None
    message = (
        "someone else cordoned it, perhaps for a reboot; "
        f"Joinery waits until {format_time(until, now)} before it considers removing the node"
    )
    return DisruptionBlocker(f"Node {node.name}", message, BlockerKind.CORDON, until)
