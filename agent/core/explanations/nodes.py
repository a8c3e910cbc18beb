"""Explains why a node is or is not being disrupted, for `joinery explain`.

An explanation has a state and a message. For a *candidate*, a node that disruption considers at all, it also says what
each disruption reason (drift, emptiness and so on) means for the node: it does not apply, or something blocks it.

The blockers are read from the plan instead of being computed again, so that the plan, the Events and this explanation
never differ.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

import msgspec

from agent.core.disruption.effects_on_pods import DRIFT, WorkloadName, predict_move_effect, workload_name
from agent.core.disruption.methods.run_in_order import METHODS
from agent.core.disruption.replica_separation import separated_pods
from agent.core.disruption_blockers.candidates import Candidate, find_candidates
from agent.core.disruption_blockers.unmovable_pods import find_stranded_pod
from agent.core.draining.workloads.pod_storage import has_data_to_lose, mark_disposable_commands, sign_of_data
from agent.core.explanations.instances_without_pods import describe_builder_instance, describe_test_node
from agent.core.lifecycle.nodepool_status import is_joinery_paused
from agent.core.lifecycle.startup_durations import StartupDuration, measure_startup
from agent.core.scheduling.offerings import price_of
from agent.core.scheduling.pod_classification import is_active, is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import read_disruption_reason
from agent.model import names
from agent.model.actions import DeleteClaim, DisruptNode, RecordPodEvent
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Meta, Node, NodeClaim, NodePool, Pod
from agent.model.names import PodKey
from agent.model.plan import Placement, Plan
from agent.model.reasons import ReasonCode, describe_blocked_disruption
from agent.model.user_messages import shell_quote

State = Literal["Fixed", "Starting", "Stays", "Goes", "Leaving", "Builder"]
"""The state of a node, as `joinery explain` prints it.

* Fixed: Joinery did not launch the node, and does not manage it.
* Starting: it is not initialized yet.
* Stays: it is not being disrupted.
* Goes: this plan begins to disrupt it.
* Leaving: its disruption began earlier.
* Builder: it is no node, but an instance that prepares an AMI (see ``instances_without_pods``).
"""
_PAUSED_MESSAGE: Final = "Joinery is paused; to continue: `joinery resume`"
_REASONS_STOPPED_BY_PAUSE: Final = frozenset(method.reason for method in METHODS if method.heeds_pause)


class DisruptionCause(msgspec.Struct, frozen=True):
    """One reason for disruption, and what it means for this node."""

    reason: ReasonCode
    applies: bool
    """Whether the node would be disrupted for this reason if nothing blocked that."""
    message: str
    """What blocks the disruption, or why the reason does not apply."""
    blocker: str = ""
    """The object that blocks the disruption, such as "Pod shop/db-0", or "" if there is none."""


class WorkloadImpact(msgspec.Struct, frozen=True):
    """A workload that would be down, or would lose data, if its pod were rescheduled."""

    workload: WorkloadName
    message: str
    """A message that explains the downtime or the data loss."""


class NodeExplanation(msgspec.Struct, frozen=True):
    """The explanation for one node."""

    node: str
    """The node's name. If there is no Node, the name of the NodeClaim or the ID of the builder."""
    state: State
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


class _Status(NamedTuple):
    state: State
    message: str


_DEPENDS_ON_REASONS: Final = _Status("Stays", "")
"""The status of a node for which only the disruption reasons can supply the message."""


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
    candidate = _find_candidate(cluster, plan, claim)
    state, message = _node_status(cluster, plan, claim, node, candidate)
    causes: tuple[DisruptionCause, ...] = ()
    if not message:  # ``_DEPENDS_ON_REASONS``; every other status must have a message
        if candidate is not None:
            causes = tuple(_disruption_causes(cluster, plan, candidate))
        message = _summarize_causes(causes)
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
        downtimes=_workloads_with_downtime(cluster, claim, owned_pods),
        data_losses=_workloads_losing_data(cluster, owned_pods),
    )


def _find_candidate(cluster: ClusterState, plan: Plan, claim: NodeClaim) -> Candidate | None:
    """Return the NodeClaim's node as a candidate for disruption, or None if disruption does not consider it."""
    pod_event_times = {action.claim.name: action.at for action in plan.actions if isinstance(action, RecordPodEvent)}
    # Headroom is spare capacity, which the plan reserves with placeholder pods.
    headroom_keys = {key for key, placeholder in plan.placeholders.items() if placeholder.is_headroom}
    headroom_placements = [placement for placement in plan.placements if placement.pod in headroom_keys]
    for candidate in find_candidates(cluster, headroom_placements, pod_event_times, headroom_keys):
        if candidate.claim.name == claim.name:
            return candidate
    return None


def _stranded_pod_advice(
    cluster: ClusterState, node: Node, pods: tuple[Pod, ...], state: State, causes: Iterable[DisruptionCause]
) -> str:
    """Return an addition to the message if a pod that can run nowhere else hinders the node's removal, or else ""."""
    stranded = find_stranded_pod(cluster, pods, node.name)
    if stranded is None:
        return ""
    # This must match the ``source`` that the rules give a ``DisruptionBlocker``.
    is_blocker = any(cause.blocker == f"Pod {stranded.pod}" for cause in causes)
    if state in {"Goes", "Leaving"} or is_blocker:
        return f"; what would help pod {stranded.pod}: {stranded.advice}"
    return ""


def _workloads_with_downtime(
    cluster: ClusterState, claim: NodeClaim, pods: Iterable[Pod]
) -> tuple[WorkloadImpact, ...]:
    """Return the workloads of these pods that would be down if the node were replaced, sorted."""
    # If the NodePool is gone, one with default settings stands in for it.
    pool = cluster.pool_of(claim) or NodePool(Meta(""), claim.node_class)
    by_workload: dict[WorkloadName, WorkloadImpact] = {}
    for pod in pods:
        effect = predict_move_effect(cluster, pod, pool, DRIFT)
        if effect.causes_downtime:
            workload = workload_name(cluster, pod)
            by_workload[workload] = WorkloadImpact(workload, effect.cause.explanation)
    return tuple(by_workload[workload] for workload in sorted(by_workload))


def _workloads_losing_data(cluster: ClusterState, pods: Iterable[Pod]) -> tuple[WorkloadImpact, ...]:
    """Return the workloads of these pods that would lose data if the node were removed, sorted."""
    by_workload: dict[WorkloadName, WorkloadImpact] = {}
    for pod in pods:
        if has_data_to_lose(cluster, pod):
            workload = workload_name(cluster, pod)
            message = (
                f"it has {sign_of_data(cluster, pod)}; to allow the loss of this data: "
                f"{mark_disposable_commands(cluster, [pod])}"
            )
            by_workload[workload] = WorkloadImpact(workload, message)
    return tuple(by_workload[workload] for workload in sorted(by_workload))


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
        state="Fixed",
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
        state="Builder",
        message=describe_builder_instance(instance),
        instance_type=instance.instance_type,
        capacity_type=instance.capacity_type,
        zone=instance.zone,
    )


def _node_status(
    cluster: ClusterState, plan: Plan, claim: NodeClaim, node: Node | None, candidate: Candidate | None
) -> _Status:
    """Return the state of a node that Joinery launched, with the most important reason for that state."""
    if (removal := _removal_status(plan, claim, is_paused=is_joinery_paused(cluster.snapshot))) is not None:
        return removal
    if launch_error := cluster.launch_error(claim.name):
        return _Status("Starting", f"EC2 has rejected its launch: {launch_error}")

    state: State = "Stays" if claim.is_true("Initialized") else "Starting"
    if claim.is_test_node:
        return _Status(state, "its test has not ended yet")
    placements = [
        placement
        for placement in plan.placements
        if placement.claim == claim.name or (node is not None and placement.node == node.name)
    ]
    if separated_replicas := separated_pods(cluster, placements):
        pod = separated_replicas[0]
        message = f"pod {pod.key} is moving here, because all replicas of its Deployment run on node {pod.node_name}"
        return _Status(state, message)
    if state == "Starting":
        return _Status(state, "it is not in use yet")

    if message := _why_pods_need_node(claim, placements, candidate):
        return _Status("Stays", message)
    if cluster.snapshot.configmap.paused:
        return _Status("Stays", _PAUSED_MESSAGE)
    if candidate is None:
        return _Status("Stays", _why_no_candidate(cluster, claim, node))
    return _DEPENDS_ON_REASONS


def _removal_status(plan: Plan, claim: NodeClaim, *, is_paused: bool) -> _Status | None:
    """Return the status if the node is being removed or this plan removes it. Otherwise return None."""
    # The reason is stored on a NodeClaim when its disruption begins. Until the NodeClaim is deleted too, the node
    # waits for its replacement.
    stored_reason = read_disruption_reason(claim)
    stored_message = stored_reason.message if stored_reason is not None else ""

    if claim.meta.deleted_at is not None:
        message = f"since {claim.meta.deleted_at:%H:%M:%S} UTC"
        if stored_message:
            message += f": {stored_message}"
        notices = [notice for notice in plan.notices if notice.name in {claim.name, claim.node_name}]
        if notices and notices[0].reason.message:
            message += f"; {notices[0].reason.message}"
        return _Status("Leaving", message)

    for action in plan.actions:
        if not isinstance(action, DisruptNode | DeleteClaim) or action.claim.name != claim.name:
            continue
        # A pause postpones only the disruptions that have not begun.
        if is_paused and not stored_message and action.reason.code in _REASONS_STOPPED_BY_PAUSE:
            return _Status("Stays", f"{_PAUSED_MESSAGE}. After that, it is removed: {action.reason.message}")
        if isinstance(action, DisruptNode) and action.waits_for:
            return _Status("Goes", f"{action.reason.message}; its replacement is launched first")
        return _Status("Goes", action.reason.message)

    if stored_message:
        return _Status("Leaving", f"it is waiting for its replacement: {stored_message}")
    return None


def _why_pods_need_node(claim: NodeClaim, placements: Sequence[Placement], candidate: Candidate | None) -> str:
    """Return why the pods that the plan puts on the node prevent its disruption, or "" if they do not."""
    if not placements:
        return ""
    if request := claim.meta.annotations.get(names.BOOKED_FOR):
        return f"it is booked for ProvisioningRequest {request}, and cordoned until that request's pods are created"
    # ``candidate.headroom`` is the part of these placements that only reserves capacity, so the counts can be compared.
    has_only_headroom = candidate is not None and len(placements) <= len(candidate.headroom)
    if has_only_headroom:
        return ""  # headroom can be rescheduled
    others_text = f" (+{len(placements) - 1})" if len(placements) > 1 else ""
    return f"{min(placement.pod for placement in placements)}{others_text} needs it"


def _why_no_candidate(cluster: ClusterState, claim: NodeClaim, node: Node | None) -> str:
    """Return why disruption does not consider an initialized node that the plan gives no pod.

    The cases repeat the conditions of ``find_candidates``. One that is missing here gets the last message.
    """
    pool = cluster.pools_by_name.get(claim.pool) if claim.pool is not None else None
    if pool is None:
        return (
            f"its NodePool {claim.pool} no longer exists, so Joinery never replaces or consolidates the node; to "
            "remove the node, delete its NodeClaim"
        )
    if pool.faults:
        return f"NodePool {pool.name} cannot be used: {'; '.join(pool.faults)}"
    if node is not None and any(pod.nominated_node == node.name for pod in cluster.unbound_pods):
        return "a pod is about to be scheduled on it"
    return "another operation on the node is in progress"


def _disruption_causes(cluster: ClusterState, plan: Plan, candidate: Candidate) -> Iterator[DisruptionCause]:
    """Yield what each disruption reason means for the node, beginning with those that the plan reports as blocked."""
    own_names = {candidate.node.name, candidate.claim.name}
    blocked_reasons = set()
    for blocked in plan.blocked:
        if blocked.node in own_names:
            blocked_reasons.add(blocked.reason)
            yield DisruptionCause(blocked.reason, applies=True, message=blocked.message, blocker=blocked.blocker)

    deferred_message = _why_deferred(plan)
    for method in METHODS:
        if method.reason in blocked_reasons:
            continue
        applies, why_not = method.applicability(cluster, candidate)
        if applies:
            yield DisruptionCause(method.reason, applies=True, message=deferred_message)
        elif why_not:
            yield DisruptionCause(method.reason, applies=False, message=why_not)


def _why_deferred(plan: Plan) -> str:
    """Return the message for a node that could be disrupted but that the plan does not mention.

    Usually other nodes are being removed first, because only one disruption reason acts in a cycle.
    """
    disruptions = [action for action in plan.actions if isinstance(action, DisruptNode)]
    if not disruptions:
        return "this was not checked for the current plan"
    if len(disruptions) == 1:
        nodes_text = "another node is being removed"
    else:
        nodes_text = f"{len(disruptions)} other nodes are being removed"
    return f"{nodes_text} first ({disruptions[0].reason.code}); it is checked again after that"


def _summarize_causes(causes: Iterable[DisruptionCause]) -> str:
    """Return why the node is not disrupted: what blocks the first reason that applies, or that none applies."""
    for cause in causes:
        if cause.applies:
            return describe_blocked_disruption(cause.reason, cause.message)
    return "there is no reason to disrupt it"
