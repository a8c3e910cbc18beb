"""Predicts the cluster after a plan: disrupted nodes are gone, new ones have joined, and pods are where planned.

Everything is assumed to succeed: EC2 has the capacity, machines join, and pods end in time.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Final

import msgspec

from agent.core.disruption.deleted_nodeclaims import kept_although_deleted
from agent.core.disruption.replica_separation import separated_pods
from agent.core.draining.deleted_pools import waiting_nodes
from agent.core.scheduling.offerings import is_allowed
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.scheduling.requirements import Requirements
from agent.core.scheduling.taints import lasting_taints
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import DeleteClaim, DisruptNode, Launch, RecordPodEvent, WritePoolStatus
from agent.model.ec2 import InstanceType, Offering
from agent.model.kubernetes import Condition, Meta, Node, NodeClaim, NodePool, Pod
from agent.model.names import ClaimName, NodeName, PodKey, ProviderId
from agent.model.plan import Plan, Snapshot
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement

STEPS: Final = ("Launched", "Registered", "Initialized")
"""The conditions that a NodeClaim has once its node takes pods."""


def simulate_plan(snapshot: Snapshot, plan: Plan, now: datetime) -> Snapshot:
    """Return the cluster as expected at ``now``, with the plan and everything already in progress completed."""
    cluster = ClusterState.of(snapshot)
    coming = {claim.name: pair for claim in snapshot.claims if (pair := _once_joined(cluster, claim, now)) is not None}
    made = {launch.id: expected_node(cluster, launch, now) for launch in plan.launches}
    gone = {action.claim.name for action in plan.actions if isinstance(action, DisruptNode | DeleteClaim)}
    gone |= {claim.name for claim in snapshot.claims if claim.meta.deleted_at is not None}
    waiting = waiting_nodes(cluster, plan.refusals)
    gone -= kept_although_deleted(cluster).keys() | waiting.keys()
    left = {node.name for claim in snapshot.claims if claim.name in gone and (node := cluster.node_of(claim))}
    places: dict[PodKey, NodeName] = {}
    for placement in plan.placements:
        if placement.launch is not None:
            places[placement.pod] = made[placement.launch][1].name
        elif placement.claim is not None:
            # If no known type suits the claim, its node cannot be predicted, and its pods stay pending.
            if (pair := coming.get(ClaimName(placement.claim))) is not None:
                places[placement.pod] = pair[1].name
        else:
            places[placement.pod] = NodeName(placement.node or "")
    events = {action.claim.name: action.at for action in plan.actions if isinstance(action, RecordPodEvent)}
    kept = [coming.get(c.name, (c, None)) for c in snapshot.claims if c.name not in gone]
    begun = {node.name for _, node in kept if node is not None}
    instances = {claim.provider_id.rpartition("/")[2] for claim, _ in kept if claim.provider_id is not None}
    drained = left | {NodeName(entry.node) for entry in waiting.values()}  # a pod with a place leaves these too
    # A replica that is separated from the others leaves a node that stays.
    drained |= {pod.node_name for pod in separated_pods(cluster, plan.placements) if pod.node_name is not None}
    pods = (_pod_afterwards(pod, drained if pod.key in places else left, places) for pod in snapshot.pods)
    return msgspec.structs.replace(
        snapshot,
        now=now,
        seed=f"{snapshot.seed}+",
        claims=(*(_with_pod_event(claim, events) for claim, _ in kept), *(claim for claim, _ in made.values())),
        nodes=(
            *(node for node in snapshot.nodes if node.name not in left | begun),
            *(node for _, node in (*kept, *made.values()) if node is not None),
        ),
        pods=tuple(filter(None, pods)),
        pools=tuple(_with_written_status(pool, plan) for pool in snapshot.pools),
        machines=None if snapshot.machines is None else tuple(m for m in snapshot.machines if m.id in instances),
        certificate_requests=(),
        busy=(),
        target_groups=None,
        configmap=msgspec.structs.replace(snapshot.configmap, stored=plan.stored),
        # Earlier lookups in EC2 do not apply to simulated machines.
        memory=msgspec.structs.replace(plan.memory, empty_lookups={}, unwritten=None),
    )


def expected_node(cluster: ClusterState, launch: Launch, now: datetime) -> tuple[NodeClaim, Node]:
    """Return the claim and the ready node that a launch will become, with its expected instance type."""
    draft = launch.draft
    kind = cluster.kind(draft.node_class, launch.instance_type)
    claim = draft.claim(now)
    claim = msgspec.structs.replace(claim, meta=msgspec.structs.replace(claim.meta, uid=draft.name))
    assert kind is not None, launch.instance_type
    offering = Offering(launch.zone, launch.capacity_type, launch.price_nano_usd)
    return _as_node(claim, kind, offering, now)


def _once_joined(cluster: ClusterState, claim: NodeClaim, now: datetime) -> tuple[NodeClaim, Node] | None:
    """Return a starting claim and its node as they will be once the node is ready.

    Returns None if the claim is deleted or already initialised, or if no offering suits it.
    """
    node = cluster.node_of(claim)
    if claim.meta.deleted_at is not None or (node is not None and claim.is_true("Initialized")):
        return None
    if node is not None:
        return _initialized(claim, node, now)
    asked = Requirements.of(claim.requirements) & Requirements.from_labels(claim.meta.labels)
    suitable = [
        (offering.price_nano_usd, kind.name, offering.zone, kind, offering)
        for kind in cluster.snapshot.instance_types.get(claim.node_class, ())
        if asked.get(names.INSTANCE_TYPE).allows(kind.name) and claim.requests.fits_in(kind.allocatable)
        for offering in kind.offerings
        if is_allowed(asked, offering)
    ]
    if not suitable:
        return None
    *_, kind, offering = min(suitable, key=lambda found: found[:3])
    return _as_node(claim, kind, offering, now)


def _initialized(claim: NodeClaim, node: Node, now: datetime) -> tuple[NodeClaim, Node]:
    """Return the claim and its existing node as they will be once the node has finished starting."""
    registered = node.taints if claim.is_true("Registered") else (*node.taints, *claim.taints)
    marks = {names.REGISTERED: "true", names.INITIALIZED: "true"}
    ready = msgspec.structs.replace(
        node,
        meta=msgspec.structs.replace(node.meta, labels=claim.meta.labels | node.meta.labels | marks),
        taints=lasting_taints(registered, claim),
        allocatable=Resources.of(dict(claim.allocatable.items()) | dict(node.allocatable.items())),
        ready="True",
        ready_since=now,
    )
    return msgspec.structs.replace(claim, conditions=_started_conditions(claim, now)), ready


def _started_conditions(claim: NodeClaim, now: datetime) -> tuple[Condition, ...]:
    """Return the claim's conditions with Launched, Registered and Initialized set to True."""
    others = (condition for condition in claim.conditions if condition.type not in STEPS)
    return (*(Condition(step, "True", step, last_transition=now) for step in STEPS), *others)


def _as_node(claim: NodeClaim, kind: InstanceType, offering: Offering, now: datetime) -> tuple[NodeClaim, Node]:
    """Return the claim as launched with this type and offering, and the ready node that it becomes."""
    provider = claim.provider_id or ProviderId(f"aws:///{offering.zone}/{claim.name}")
    name = NodeName(claim.node_name or provider.rpartition("/")[2])
    described = (*kind.requirements, *offering.requirements, *claim.requirements)
    labels = {r.key: r.values[0] for r in described if _has_single_value(r)} | claim.meta.labels
    labels |= {names.INSTANCE_TYPE: str(kind.name), **offering.labels}
    joined = msgspec.structs.replace(
        claim,
        meta=msgspec.structs.replace(claim.meta, labels=labels),
        provider_id=provider,
        node_name=name,
        capacity=kind.capacity,
        allocatable=kind.allocatable,
        conditions=_started_conditions(claim, now),
    )
    own = {names.HOSTNAME: str(name), names.REGISTERED: "true", names.INITIALIZED: "true"}
    node = Node(
        Meta(name, uid=name, labels=labels | own, annotations=claim.meta.annotations, created_at=now),
        provider,
        taints=claim.taints,
        capacity=kind.capacity,
        allocatable=kind.allocatable,
        ready="True",
        ready_since=now,
    )
    return joined, node


def _has_single_value(requirement: Requirement) -> bool:
    return requirement.operator == "In" and len(requirement.values) == 1


def _with_pod_event(claim: NodeClaim, events: Mapping[str, datetime]) -> NodeClaim:
    at = events.get(claim.name)
    return claim if at is None else msgspec.structs.replace(claim, last_pod_event_at=at)


def _pod_afterwards(pod: Pod, left: set[NodeName], places: Mapping[PodKey, NodeName]) -> Pod | None:
    """Return the pod as it will be after the nodes named in ``left`` are removed, or None if it will be gone.

    A pod that needs a node moves to the node that ``places`` gives for it. If ``places`` has no entry, the pod is
    pending.
    """
    if pod.node_name is not None and pod.node_name not in left:
        return pod
    if pod.node_name is not None and (not is_reschedulable(pod) or not pod.owner_kind):
        return None
    # The nomination belonged to the old pod, not to its successor.
    pod, place = msgspec.structs.replace(pod, nominated_node=None), places.get(pod.key)
    if place is None:
        return msgspec.structs.replace(pod, node_name=None, phase="Pending", unschedulable=True, ready=False)
    return msgspec.structs.replace(pod, node_name=place, phase="Running", unschedulable=False, ready=True)


def _with_written_status(pool: NodePool, plan: Plan) -> NodePool:
    """Return a copy of the pool with the status that the plan writes.

    The pool's conditions are updated only if they become Ready. A forecast from files often lacks the pool's
    EC2NodeClass, and that must not disable the pool.
    """
    found = next((a for a in plan.actions if isinstance(a, WritePoolStatus) and a.pool.name == pool.name), None)
    if found is None:
        return pool
    hashed = {names.NODEPOOL_HASH: pool.hash, names.NODEPOOL_HASH_VERSION: pool.hash_version}
    is_ready = any((c.type, c.status) == ("Ready", "True") for c in found.conditions)
    return msgspec.structs.replace(
        pool,
        meta=msgspec.structs.replace(pool.meta, annotations=pool.meta.annotations | hashed),
        node_count=found.node_count,
        resources=found.resources,
        class_generation=found.class_generation,
        observed_generation=pool.meta.generation,
        conditions=found.conditions if is_ready else pool.conditions,
    )
