"""Explains why a node is or is not being disrupted, for `joinery explain`.

An explanation has a state and a message, from ``node_status``. If that has no message, ``disruption_causes`` says what
each disruption reason (drift, emptiness and so on) means for the node. ``workload_impacts`` adds who would be harmed.

A *candidate* is a node that disruption considers at all. A *builder* is an instance that prepares an AMI.
"""

from collections.abc import Iterable

import msgspec

from agent.core.disruption_blockers.unmovable_pods import find_stranded_pod
from agent.core.explanations.disruption_causes import DisruptionCause, find_candidate, find_causes, summarize_causes
from agent.core.explanations.instances_without_pods import describe_builder_instance, describe_test_node
from agent.core.explanations.node_status import NodeState, node_status
from agent.core.explanations.workload_impacts import WorkloadImpact, workloads_losing_data, workloads_with_downtime
from agent.core.lifecycle.startup_durations import StartupDuration, measure_startup
from agent.core.scheduling.offerings import price_of
from agent.core.scheduling.pod_classification import is_active, is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.messages.quoting import shell_quote
from agent.model.names import PodKey
from agent.model.plan import Plan


class NodeExplanation(msgspec.Struct, frozen=True):
    """The explanation for one node."""

    node: str
    """The node's name. If there is no Node, the name of the NodeClaim or the ID of the builder."""
    state: NodeState
    message: str
    """Why the node is being removed, or why not."""
    claim: str = ""
    pool: str = ""
    instance_type: str = ""
    capacity_type: str = ""
    zone: str = ""
    price_nano_usd: int = 0
    """The price per hour, or 0 if it is unknown."""
    pods: tuple[PodKey, ...] = ()
    """The pods that would have to be rescheduled. Empty if the node is no candidate."""
    causes: tuple[DisruptionCause, ...] = ()
    """The disruption reasons that are blocked, followed by the others."""
    startup: StartupDuration | None = None
    """How long the node took to start."""
    downtimes: tuple[WorkloadImpact, ...] = ()
    """The workloads that would be down while their pods are rescheduled."""
    data_losses: tuple[WorkloadImpact, ...] = ()
    """The workloads that block the node's removal, because they would lose data."""


def explain_node(snapshot: Snapshot, plan: Plan, name: str) -> NodeExplanation | None:
    """Explain the node, NodeClaim or builder instance with this name or ID. Return None if there is none.

    ``plan`` must have been made from ``snapshot``.
    """
    cluster = ClusterState.of(snapshot)
    for claim in snapshot.claims:
        node = cluster.node_of(claim)
        node_name = node.name if node is not None else ""
        if name in {claim.name, node_name}:
            return _explain_managed_node(cluster, plan, claim, node)
    for node in snapshot.nodes:
        if node.name == name:
            return _explain_fixed_node(plan, node)
    return _explain_builder(cluster, name)


def _explain_managed_node(cluster: ClusterState, plan: Plan, claim: NodeClaim, node: Node | None) -> NodeExplanation:
    """Return the explanation for a node that Joinery launched. ``node`` is None if it has not joined."""
    candidate = find_candidate(cluster, plan, claim)
    state, message = node_status(cluster, plan, claim, node, candidate)
    causes: tuple[DisruptionCause, ...] = ()
    if message is None:
        causes = tuple(find_causes(cluster, plan, candidate)) if candidate is not None else ()
        message = summarize_causes(causes)
    if claim.is_test_node:
        message += f"; it is {describe_test_node(cluster, claim)}"

    pods: tuple[Pod, ...] = ()
    if node is not None:
        pods = tuple(pod for pod in cluster.pods_by_node.get(node.name, ()) if is_reschedulable(pod))
        message += _stranded_pod_advice(cluster, node, pods, state, causes)

    labels = claim.meta.labels
    owned_pods = [pod for pod in pods if is_active(pod) and pod.owner_uid]
    return NodeExplanation(
        node=node.name if node is not None else claim.name,
        state=state,
        message=message,
        claim=claim.name,
        pool=claim.pool or "",
        instance_type=labels.get(names.INSTANCE_TYPE, ""),
        capacity_type=labels.get(names.CAPACITY_TYPE, ""),
        zone=labels.get(names.ZONE, ""),
        price_nano_usd=price_of(cluster, claim),
        pods=tuple(pod.key for pod in candidate.pods) if candidate is not None else (),
        causes=causes,
        startup=measure_startup(claim, node, cluster.instance_of_claim(claim)),
        downtimes=workloads_with_downtime(cluster, claim, owned_pods),
        data_losses=workloads_losing_data(cluster, owned_pods),
    )


def _stranded_pod_advice(
    cluster: ClusterState, node: Node, pods: tuple[Pod, ...], state: NodeState, causes: Iterable[DisruptionCause]
) -> str:
    """Return an addition to the message if a pod that can run nowhere else hinders the node's removal, or else ""."""
    stranded = find_stranded_pod(cluster, pods, node.name)
    if stranded is None:
        return ""
    is_being_removed = state in {NodeState.REMOVAL_BEGINS, NodeState.REMOVAL_BEGAN_EARLIER}
    if is_being_removed or any(cause.is_blocked_by(stranded.pod) for cause in causes):
        return f"; what would help pod {stranded.pod}: {stranded.advice}"
    return ""


def _explain_fixed_node(plan: Plan, node: Node) -> NodeExplanation:
    """Return the explanation for a node that Joinery did not launch."""
    labels = node.meta.labels
    if names.REPLACE_LABEL in labels:
        message = "you have marked it for replacement, and must terminate its instance yourself once it is drained"
        notices = [notice for notice in plan.notices if notice.kind == "Node" and notice.name == node.name]
        if notices:
            message += f"; {notices[0].reason}"
        message += f". To keep it: `joinery replace --undo {shell_quote(node.name)}`"
    else:
        message = (
            "Joinery did not launch it, so Joinery never terminates this node, and drains it only if you run joinery "
            "replace"
        )
    return NodeExplanation(
        node=node.name,
        state=NodeState.FIXED,
        message=message,
        instance_type=labels.get(names.INSTANCE_TYPE, ""),
        zone=labels.get(names.ZONE, ""),
    )


def _explain_builder(cluster: ClusterState, instance_id: str) -> NodeExplanation | None:
    """Return the explanation for a builder, or None if no builder with this ID exists."""
    instance = cluster.instances_by_id.get(names.InstanceId(instance_id))
    if instance is None or not instance.bake or not instance.alive:
        return None
    return NodeExplanation(
        node=instance.id,
        state=NodeState.BUILDER,
        message=describe_builder_instance(instance),
        instance_type=instance.instance_type,
        capacity_type=instance.capacity_type,
        zone=instance.zone,
    )
