"""Explains why a node is removed or stays, and what each reason for disruption means for it.

The holds are taken from the plan, so the plan, the Events and this explanation never differ.
"""

from collections.abc import Iterable, Iterator
from typing import Final, Literal

import msgspec

from agent.core.disruption.disrupt import METHODS
from agent.core.disruption.effects_on_pods import UPGRADE, WorkloadName, effect_of_move, workload_name
from agent.core.disruption.replica_separation import separated_pods
from agent.core.disruption_blockers.candidates import Candidate, candidates
from agent.core.disruption_blockers.unmovable_pods import stranded_pod
from agent.core.draining.workloads.pod_storage import give_up_commands, has_data_to_lose, sign_of_data
from agent.core.explanations.instances_without_pods import describe_builder_instance, describe_test_node
from agent.core.lifecycle.nodepool_status import paused
from agent.core.lifecycle.startup_durations import Startup, startup
from agent.core.scheduling.offerings import price_of
from agent.core.scheduling.pod_classification import is_active, is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.core.state.leaving_nodes import marked_reason
from agent.model import names
from agent.model.actions import DeleteClaim, DisruptNode, RecordPodEvent
from agent.model.kubernetes import Meta, Node, NodeClaim, NodePool, Pod
from agent.model.names import PodKey
from agent.model.plan import Plan, Snapshot
from agent.model.reasons import ReasonCode, why_kept
from agent.model.user_messages import shell

State = Literal["Fixed", "Starting", "Stays", "Goes", "Leaving", "Builder"]
_PAUSED: Final = "Joinery is paused; to continue: `joinery resume`"
_HEED_PAUSE: Final = frozenset(method.reason for method in METHODS if method.heeds_pause)


class Cause(msgspec.Struct, frozen=True):
    """One reason for disruption, and what it means for this node."""

    reason: ReasonCode
    applies: bool
    """Whether the node would be disrupted for this reason if nothing held it."""
    message: str
    """What holds the node, or why the reason does not apply."""
    blocker: str = ""
    """The object that holds the node, as kind and name."""


class Interruption(msgspec.Struct, frozen=True):
    """A workload that is down while its pod moves, or that loses data then."""

    workload: WorkloadName
    why: str


class NodeExplained(msgspec.Struct, frozen=True):
    """The explanation for one node."""

    node: str
    state: State
    message: str
    """Why it goes, or what keeps it."""
    claim: str = ""
    pool: str = ""
    instance_type: str = ""
    capacity_type: str = ""
    zone: str = ""
    price_nano_usd: int = 0
    """The price per hour, or 0 if it is unknown."""
    pods: tuple[PodKey, ...] = ()
    """The pods that would have to move."""
    causes: tuple[Cause, ...] = ()
    """The reasons that are blocked by a hold, followed by the others."""
    startup: Startup | None = None
    interruptions: tuple[Interruption, ...] = ()
    """The workloads that would be down while their pods move."""
    data_losses: tuple[Interruption, ...] = ()
    """The workloads that keep the node, because a move would lose their data."""


def explain_node(snapshot: Snapshot, plan: Plan, name: str) -> NodeExplained | None:
    """Explain why the node or NodeClaim with this name is removed or stays. Return None if there is no such name.

    ``plan`` must have been made from ``snapshot``.
    """
    cluster = ClusterState.of(snapshot)
    nodes = {claim.name: cluster.node_of(claim) for claim in snapshot.claims}
    claim = next((c for c in snapshot.claims if name in {c.name, n.name if (n := nodes[c.name]) else ""}), None)
    if claim is None:
        fixed = next((n for n in snapshot.nodes if n.name == name), None)
        return _explain_fixed_node(plan, fixed) if fixed is not None else _explain_builder(cluster, name)
    node = nodes[claim.name]
    events = {a.claim.name: a.at for a in plan.actions if isinstance(a, RecordPodEvent)}
    headroom = {key for key, placeholder in plan.placeholders.items() if placeholder.is_headroom}
    room = [placement for placement in plan.placements if placement.pod in headroom]
    candidate = next((c for c in candidates(cluster, room, events, headroom) if c.claim.name == claim.name), None)
    state, message = (
        _leaving_state(plan, claim, is_paused=paused(snapshot))
        or _test_node_state(cluster, claim)
        or _non_candidate_state(cluster, plan, claim, node, candidate)
        or ("Stays", "")
    )
    causes = tuple(_causes(cluster, plan, candidate)) if candidate is not None and not message else ()
    message = message or _verdict(causes)
    if claim.is_trial:
        message += f"; it is {describe_test_node(cluster, claim)}"
    pods = tuple(filter(is_reschedulable, cluster.pods_on.get(node.name, ()))) if node is not None else ()
    one = stranded_pod(cluster, pods, node.name) if node is not None else None
    if one is not None and (state in {"Goes", "Leaving"} or any(c.blocker == f"Pod {one.pod}" for c in causes)):
        message += f"; what would help pod {one.pod}: {one.advice}"
    labels = claim.meta.labels
    interruptions, data_losses = _harms(cluster, claim, pods)
    return NodeExplained(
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
        startup=startup(claim, node, cluster.machine_of(claim)),
        interruptions=interruptions,
        data_losses=data_losses,
    )


def _harms(
    cluster: ClusterState, claim: NodeClaim, pods: Iterable[Pod]
) -> tuple[tuple[Interruption, ...], tuple[Interruption, ...]]:
    """Return the workloads that replacing the claim's node would interrupt, and those whose data keeps it."""
    pool = cluster.pool_of(claim) or NodePool(Meta(""), claim.node_class)
    down, losing = dict[WorkloadName, Interruption](), dict[WorkloadName, Interruption]()
    for pod in (pod for pod in pods if is_active(pod) and pod.owner_uid):
        workload = workload_name(cluster, pod)
        if (effect := effect_of_move(cluster, pod, pool, UPGRADE)).interrupts:
            down[workload] = Interruption(workload, effect.cause.why)
        if has_data_to_lose(cluster, pod):
            losing[workload] = Interruption(
                workload, f"it has {sign_of_data(cluster, pod)}; to give that up: {give_up_commands(cluster, [pod])}"
            )
    return tuple(down[one] for one in sorted(down)), tuple(losing[one] for one in sorted(losing))


def _explain_fixed_node(plan: Plan, node: Node) -> NodeExplained:
    """Return the explanation for a node that Joinery did not launch."""
    labels = node.meta.labels
    message = "Joinery did not launch it, so it never drains or terminates it"
    if names.REPLACE in labels:
        waits = (f"; {notice.reason}" for notice in plan.notices if (notice.kind, notice.name) == ("Node", node.name))
        message = f"it is emptied by joinery replace, but its machine is yours to give back{next(waits, '')}"
        message += f". To keep it: `joinery replace --undo {shell(node.name)}`"
    return NodeExplained(
        node=node.name,
        state="Fixed",
        message=message,
        instance_type=labels.get(names.INSTANCE_TYPE, ""),
        zone=labels.get(names.ZONE, ""),
    )


def _explain_builder(cluster: ClusterState, instance_id: str) -> NodeExplained | None:
    """Return the explanation for a builder, or None if no builder with this ID exists."""
    builder = cluster.machine.get(names.InstanceId(instance_id))
    if builder is None or not (builder.bake and builder.alive):
        return None
    return NodeExplained(
        node=builder.id,
        state="Builder",
        message=describe_builder_instance(builder),
        instance_type=builder.instance_type,
        capacity_type=builder.capacity_type,
        zone=builder.zone,
    )


def _test_node_state(cluster: ClusterState, claim: NodeClaim) -> tuple[State, str] | None:
    """Return the state and the message for a test node that EC2 has not refused, or None for any other node."""
    if not claim.is_trial or cluster.launch_error(claim.name):
        return None
    return "Stays" if claim.is_true("Initialized") else "Starting", "its test has not ended yet"


def _leaving_state(plan: Plan, claim: NodeClaim, *, is_paused: bool) -> tuple[State, str] | None:
    """Return (state, message) if the node is already leaving or this plan removes it. Otherwise return None.

    A removal that is postponed because Joinery is paused gets the state Stays.
    """
    said = marked_reason(claim)
    because = f": {said.message}" if said is not None and said.message else ""
    if claim.meta.deleted_at is not None:
        held = next((n.reason.message for n in plan.notices if n.name in {claim.name, claim.node_name}), "")
        return "Leaving", f"since {claim.meta.deleted_at:%H:%M:%S} UTC{because}{f'; {held}' if held else ''}"
    for action in plan.actions:
        if isinstance(action, DisruptNode | DeleteClaim) and action.claim.name == claim.name:
            if is_paused and not because and action.reason.code in _HEED_PAUSE:
                return "Stays", f"{_PAUSED}. After that, it is removed: {action.reason.message}"
            waits = isinstance(action, DisruptNode) and action.waits_for
            return "Goes", f"{action.reason.message}{'; its replacement comes first' if waits else ''}"
    if because:
        return "Leaving", f"it is waiting for its replacement{because}"
    return None


def _non_candidate_state(
    cluster: ClusterState, plan: Plan, claim: NodeClaim, node: Node | None, candidate: Candidate | None
) -> tuple[State, str] | None:
    """Return the state and the message for a node that is not considered for disruption at all.

    For example, the node is still starting, or a pod needs it. Returns None for a node that is considered.
    """
    if refusal := cluster.launch_error(claim.name):
        return "Starting", f"EC2 has refused to launch it: {refusal}"
    arriving = [p for p in plan.placements if p.claim == claim.name or (node is not None and p.node == node.name)]
    if separated := separated_pods(cluster, arriving):
        pod = separated[0]
        why = f"pod {pod.key} is moving here, because all replicas of its Deployment run on node {pod.node_name}"
        return "Stays" if claim.is_true("Initialized") else "Starting", why
    if not claim.is_true("Initialized"):
        return "Starting", "it has not taken pods yet"
    wanted = [placement.pod for placement in arriving]
    if wanted and (request := claim.meta.annotations.get(names.BOOKED_FOR)):
        return "Stays", f"it is booked for ProvisioningRequest {request}, and cordoned until its pods come"
    if wanted and (candidate is None or len(wanted) > len(candidate.headroom)):
        more = f" (+{len(wanted) - 1})" if len(wanted) > 1 else ""
        return "Stays", f"{min(wanted)}{more} needs it"
    if cluster.snapshot.configmap.paused:
        return "Stays", _PAUSED
    if candidate is not None:
        return None
    pool = cluster.pool.get(claim.pool) if claim.pool is not None else None
    if pool is None:
        return (
            "Stays",
            f"its NodePool {claim.pool} no longer exists, so it is never disrupted; to remove it, delete its NodeClaim",
        )
    if pool.faults:
        return "Stays", f"NodePool {pool.name} cannot be used: {'; '.join(pool.faults)}"
    if node is not None and any(p.nominated_node == node.name for p in cluster.unbound):
        return "Stays", "a pod is about to be scheduled on it"
    return "Stays", "it is being changed right now"


def _causes(cluster: ClusterState, plan: Plan, candidate: Candidate) -> Iterator[Cause]:
    """Yield what each disruption reason means for the node.

    The reasons that the plan reports as blocked come first. Other reasons with nothing to report are skipped.
    """
    held = [b for b in plan.blocked if b.node in {candidate.node.name, candidate.claim.name}]
    yield from (Cause(b.reason, True, b.message, b.blocker) for b in held)
    goes_first = _others_first(plan)
    for method in METHODS:
        why_not = method.why_not(cluster, candidate)
        if why_not is not None and method.reason not in {b.reason for b in held}:
            yield Cause(method.reason, not why_not, why_not or goes_first)


def _others_first(plan: Plan) -> str:
    """Return the message for a node that could be disrupted but that the plan does not mention.

    Usually other nodes are being removed first, because only one disruption reason acts in a cycle.
    """
    going = [a for a in plan.actions if isinstance(a, DisruptNode)]
    if not going:
        return "this was not checked for the current plan"
    nodes = "another node is being removed" if len(going) == 1 else f"{len(going)} other nodes are being removed"
    return f"{nodes} first ({going[0].reason.code}); it is checked again after that"


def _verdict(causes: Iterable[Cause]) -> str:
    """Return a sentence about why the node stays: the first reason that applies, and what blocks it.

    If no reason applies, the sentence says so.
    """
    first = next((c for c in causes if c.applies), None)
    return why_kept(first.reason, first.message) if first is not None else "there is no reason to disrupt it"
