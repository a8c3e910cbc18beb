"""Predicts the snapshot that follows a plan, so that a forecast can make the next decision on it.

In the predicted cluster, disrupted nodes are gone, launched nodes are ready, and pods run where the plan put them.
Everything is assumed to succeed: EC2 has the capacity, instances join, and pods shut down in time. An evicted pod keeps
its name, and stands for the pod that its controller would create.

The caller is ``future_cycles``. Whatever ``simulate_plan`` does not replace carries over to the next snapshot. So if a
new kind of action affects later decisions, simulate it here, or each simulated cycle plans that action again.
"""

from collections.abc import Collection, Iterable, Mapping
from datetime import datetime
from typing import Final, NamedTuple

from msgspec.structs import replace

from agent.core.disruption.deleted_nodeclaims import find_blocked_deletions
from agent.core.disruption.separation.reporting import separated_pods
from agent.core.draining.deleted_pools.stuck_nodes import nodes_that_cannot_drain
from agent.core.scheduling.offerings import is_offering_allowed
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.scheduling.requirements import Requirements
from agent.core.scheduling.taints import lasting_taints
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import DeleteClaim, DisruptNode, Launch, RecordPodEvent, WritePoolStatus
from agent.model.ec2 import Instance, InstanceType, Offering
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Condition, Meta, Node, NodeClaim, NodePool, Pod
from agent.model.names import ClaimName, NodeName, PodKey, ProviderId
from agent.model.plan import Plan
from agent.model.reasons import BlockedNode
from agent.model.resources import Resources
from agent.model.scheduling_constraints import Requirement

STARTUP_CONDITIONS: Final = ("Launched", "Registered", "Initialized")
"""The conditions that a NodeClaim has once its node takes pods."""

type _ClaimAndNode = tuple[NodeClaim, Node]


class BlockedDeletions(NamedTuple):
    """The nodes that remain although their NodeClaim is deleted, by NodeClaim name."""

    partly_drained: dict[str, BlockedNode]
    """The nodes of deleted NodePools, on which some pod cannot be rescheduled. Their other pods are evicted."""
    not_drained: dict[str, BlockedNode]
    """The nodes whose deletion is blocked, as by their data."""

    @classmethod
    def after(cls, cluster: ClusterState, plan: Plan) -> BlockedDeletions:
        """Return the deletions that are still blocked once the plan has been carried out."""
        return cls(nodes_that_cannot_drain(cluster, plan.scheduling_failures), find_blocked_deletions(cluster))

    @property
    def by_claim(self) -> dict[str, BlockedNode]:
        """The nodes of both kinds."""
        return self.partly_drained | self.not_drained


def simulate_plan(snapshot: Snapshot, plan: Plan, now: datetime) -> Snapshot:
    """Return the cluster as expected at ``now``, with the plan and everything already in progress completed."""
    cluster = ClusterState.of(snapshot)
    # Both become ready: ``started`` has the NodeClaims that exist already, and ``launched`` those of this plan.
    started = _finish_starting_claims(cluster, now)
    launched = {launch.id: predict_launched_node(cluster, launch, now) for launch in plan.launches}

    blocked_deletions = BlockedDeletions.after(cluster, plan)
    removed_claims = _deleted_claims(snapshot, plan) - blocked_deletions.by_claim.keys()
    removed_nodes = _node_names(cluster, removed_claims)
    kept_claims = _remaining_claims(snapshot, plan, removed_claims, started)

    started_nodes = [node for name, (_, node) in started.items() if name not in removed_claims]
    # A node that was still starting is replaced by its ready copy.
    outdated_nodes = removed_nodes | {node.name for node in started_nodes}
    unchanged_nodes = [node for node in snapshot.nodes if node.name not in outdated_nodes]

    partly_drained_nodes = _partly_drained_nodes(cluster, plan, blocked_deletions)
    target_nodes = _target_nodes(plan, started, launched)

    return replace(
        snapshot,
        now=now,
        seed=f"{snapshot.seed}+",  # The names of new NodeClaims are derived from the seed, so it has to change.
        claims=(*kept_claims, *(claim for claim, _ in launched.values())),
        nodes=(*unchanged_nodes, *started_nodes, *(node for _, node in launched.values())),
        pods=_pods_after_plan(snapshot.pods, removed_nodes, partly_drained_nodes, target_nodes),
        pools=tuple(_with_written_status(pool, plan) for pool in snapshot.pools),
        instances=_instances_of(snapshot, kept_claims),  # No instance is made up for a simulated launch.
        # Certificate requests and running actions count as completed too.
        certificate_requests=(),
        busy=(),
        target_groups=None,  # All nodes then count as registered with their load balancers.
        configmap=replace(snapshot.configmap, stored=plan.stored),
        # Earlier lookups in EC2 do not apply to simulated instances.
        # ``state_being_stored`` is on its way to the ConfigMap. If set, it would override ``stored``.
        in_process_state=replace(plan.in_process_state, missed_listings={}, state_being_stored=None),
    )


def _deleted_claims(snapshot: Snapshot, plan: Plan) -> set[str]:
    """Return the names of the NodeClaims that the plan disrupts or deletes, and of those that are deleted already."""
    in_plan = {action.claim.name for action in plan.actions if isinstance(action, DisruptNode | DeleteClaim)}
    return in_plan | {claim.name for claim in snapshot.claims if claim.meta.deleted_at is not None}


def _remaining_claims(
    snapshot: Snapshot, plan: Plan, removed_claims: Collection[str], started: Mapping[ClaimName, _ClaimAndNode]
) -> list[NodeClaim]:
    """Return the existing NodeClaims that remain after the plan. Those that were starting are ready."""
    pod_event_times = {action.claim.name: action.at for action in plan.actions if isinstance(action, RecordPodEvent)}
    started_claims = {name: claim for name, (claim, _) in started.items()}
    remaining = (claim for claim in snapshot.claims if claim.name not in removed_claims)
    return [_with_pod_event(started_claims.get(claim.name, claim), pod_event_times) for claim in remaining]


def _partly_drained_nodes(cluster: ClusterState, plan: Plan, blocked_deletions: BlockedDeletions) -> set[NodeName]:
    """Return the nodes that remain, but lose those of their pods for which the plan has a target node."""
    in_deleted_pools = {NodeName(blocked.node) for blocked in blocked_deletions.partly_drained.values()}
    # A replica is rescheduled if all replicas of its Deployment share a node.
    separated_replicas = separated_pods(cluster, plan.placements)
    return in_deleted_pools | {pod.node_name for pod in separated_replicas if pod.node_name is not None}


def _node_names(cluster: ClusterState, claim_names: Collection[str]) -> set[NodeName]:
    """Return the names of the nodes that these NodeClaims have."""
    nodes = (cluster.node_of(claim) for claim in cluster.snapshot.claims if claim.name in claim_names)
    return {node.name for node in nodes if node is not None}


def _instances_of(snapshot: Snapshot, claims: Iterable[NodeClaim]) -> tuple[Instance, ...] | None:
    """Return the snapshot's EC2 instances that belong to these NodeClaims, or None if EC2 could not be read."""
    if snapshot.instances is None:
        return None
    instance_ids = {claim.provider_id.rpartition("/")[2] for claim in claims if claim.provider_id is not None}
    return tuple(instance for instance in snapshot.instances if instance.id in instance_ids)


def _target_nodes(
    plan: Plan, started: Mapping[ClaimName, _ClaimAndNode], launched: Mapping[int, _ClaimAndNode]
) -> dict[PodKey, NodeName]:
    """Return the name of the node on which each pod that the plan places will run."""
    target_nodes: dict[PodKey, NodeName] = {}
    # A placement's target is a launch of this plan, a NodeClaim that is still starting, or else an existing node.
    for placement in plan.placements:
        if placement.launch is not None:
            _, node = launched[placement.launch]
            target_nodes[placement.pod] = node.name
        elif placement.claim is not None:
            # If no known instance type suits the NodeClaim, its node cannot be predicted, and its pods stay pending.
            if placement.claim in started:
                _, node = started[ClaimName(placement.claim)]
                target_nodes[placement.pod] = node.name
        else:
            target_nodes[placement.pod] = NodeName(placement.node or "")
    return target_nodes


def predict_launched_node(cluster: ClusterState, launch: Launch, now: datetime) -> tuple[NodeClaim, Node]:
    """Return the NodeClaim and the ready node that a launch will become, with its expected instance type.

    Use the result only in a simulated snapshot, whose plan is never carried out: the NodeClaim looks like a real one.
    Its UID and the node's name come from the draft's name, so that must differ between the launches of a simulation.
    """
    draft = launch.draft
    instance_type = cluster.find_instance_type(draft.node_class, launch.instance_type)
    claim = draft.to_nodeclaim(now)
    # Decisions take a NodeClaim without a UID as not created yet, and plan no actions for it (see ``to_nodeclaim``).
    # The made-up UID lifts that guard on purpose, so that later simulated cycles treat it like any other NodeClaim.
    claim = replace(claim, meta=replace(claim.meta, uid=draft.name))
    assert instance_type is not None, launch.instance_type  # ``cluster`` must have the types that the plan chose from
    offering = Offering(launch.zone, launch.capacity_type, launch.price_nano_usd)
    return _simulate_launch(claim, instance_type, offering, now)


def _finish_starting_claims(cluster: ClusterState, now: datetime) -> dict[ClaimName, _ClaimAndNode]:
    """Return each NodeClaim that is still starting, and its node, as they will be once the node is ready.

    A NodeClaim that has no node yet, and that no offering suits, is left out.
    """
    started: dict[ClaimName, _ClaimAndNode] = {}
    for claim in cluster.snapshot.claims:
        if claim.meta.deleted_at is not None:
            continue
        node = cluster.node_of(claim)
        if node is None:
            if (cheapest := _cheapest_offering(cluster, claim)) is not None:
                instance_type, offering = cheapest
                started[claim.name] = _simulate_launch(claim, instance_type, offering, now)
        elif not claim.is_true("Initialized"):
            started[claim.name] = _simulate_initialization(claim, node, now)
    return started


def _cheapest_offering(cluster: ClusterState, claim: NodeClaim) -> tuple[InstanceType, Offering] | None:
    """Return the cheapest offering that suits the NodeClaim, with its instance type, or None if none does."""
    requirements = Requirements.of(claim.requirements) & Requirements.from_labels(claim.meta.labels)
    choices: list[tuple[InstanceType, Offering]] = []
    for instance_type in cluster.snapshot.instance_types.get(claim.node_class, ()):
        is_type_allowed = requirements.get(names.INSTANCE_TYPE).allows(instance_type.name)
        if is_type_allowed and claim.requests.fits_in(instance_type.allocatable):
            for offering in instance_type.offerings:
                if is_offering_allowed(requirements, offering):
                    choices.append((instance_type, offering))

    def by_price_then_name(choice: tuple[InstanceType, Offering]) -> tuple[int, str, str]:
        instance_type, offering = choice
        return offering.price_nano_usd, instance_type.name, offering.zone

    return min(choices, key=by_price_then_name, default=None)


def _simulate_initialization(claim: NodeClaim, node: Node, now: datetime) -> _ClaimAndNode:
    """Return the NodeClaim and its existing node as they will be once the node has finished starting."""
    # Registration copies the NodeClaim's taints to the node.
    taints = node.taints if claim.is_true("Registered") else (*node.taints, *claim.taints)
    lifecycle_labels = {names.REGISTERED: "true", names.INITIALIZED: "true"}
    # A resource that the node does not report yet, such as a GPU, gets the amount that the NodeClaim expects.
    allocatable = dict(claim.allocatable.items()) | dict(node.allocatable.items())
    ready_node = replace(
        node,
        meta=replace(node.meta, labels=claim.meta.labels | node.meta.labels | lifecycle_labels),
        taints=lasting_taints(taints, claim),
        allocatable=Resources.of(allocatable),
        ready="True",
        ready_since=now,
    )
    return replace(claim, conditions=_initialized_conditions(claim, now)), ready_node


def _simulate_launch(claim: NodeClaim, instance_type: InstanceType, offering: Offering, now: datetime) -> _ClaimAndNode:
    """Return the NodeClaim as launched with this instance type and offering, and the ready node that it becomes."""
    # The last part of a provider ID is the instance ID. The NodeClaim's name stands in for one that does not exist.
    provider_id = claim.provider_id or ProviderId(f"aws:///{offering.zone}/{claim.name}")
    node_name = NodeName(claim.node_name or provider_id.rpartition("/")[2])

    requirements = (*instance_type.requirements, *offering.requirements, *claim.requirements)
    # Later sources win: the requirements, the NodeClaim's labels, and then what was actually launched.
    labels = {requirement.key: requirement.values[0] for requirement in requirements if _has_single_value(requirement)}
    labels |= claim.meta.labels
    labels |= {names.INSTANCE_TYPE: str(instance_type.name), **offering.labels}
    launched_claim = replace(
        claim,
        meta=replace(claim.meta, labels=labels),
        provider_id=provider_id,
        node_name=node_name,
        capacity=instance_type.capacity,
        allocatable=instance_type.allocatable,
        conditions=_initialized_conditions(claim, now),
    )

    node_labels = labels | {names.HOSTNAME: str(node_name), names.REGISTERED: "true", names.INITIALIZED: "true"}
    node = Node(
        Meta(node_name, uid=node_name, labels=node_labels, annotations=claim.meta.annotations, created_at=now),
        provider_id,
        taints=claim.taints,
        capacity=instance_type.capacity,
        allocatable=instance_type.allocatable,
        ready="True",
        ready_since=now,
    )
    return launched_claim, node


def _initialized_conditions(claim: NodeClaim, now: datetime) -> tuple[Condition, ...]:
    """Return the NodeClaim's conditions with Launched, Registered and Initialized set to True."""
    startup_conditions = [Condition(name, "True", name, last_transition=now) for name in STARTUP_CONDITIONS]
    other_conditions = [condition for condition in claim.conditions if condition.type not in STARTUP_CONDITIONS]
    return (*startup_conditions, *other_conditions)


def _has_single_value(requirement: Requirement) -> bool:
    return requirement.operator == "In" and len(requirement.values) == 1


def _with_pod_event(claim: NodeClaim, pod_event_times: Mapping[str, datetime]) -> NodeClaim:
    event_time = pod_event_times.get(claim.name)
    return claim if event_time is None else replace(claim, last_pod_event_at=event_time)


def _pods_after_plan(
    pods: Iterable[Pod],
    removed_nodes: Collection[NodeName],
    partly_drained_nodes: Collection[NodeName],
    target_nodes: Mapping[PodKey, NodeName],
) -> tuple[Pod, ...]:
    """Return the pods after the plan. A removed node loses all its pods, a partly drained one those with a target."""
    result: list[Pod] = []
    for pod in pods:
        target_node = target_nodes.get(pod.key)
        has_target = target_node is not None
        is_evicted = pod.node_name in removed_nodes or (has_target and pod.node_name in partly_drained_nodes)
        if pod.node_name is None:
            result.append(_scheduled_on(pod, target_node))
        elif not is_evicted:
            result.append(pod)
        elif is_reschedulable(pod) and pod.owner_kind:  # An evicted pod comes back only if a controller recreates it.
            result.append(_scheduled_on(pod, target_node))
    return tuple(result)


def _scheduled_on(pod: Pod, node_name: NodeName | None) -> Pod:
    """Return the pod as running on this node, or as unschedulable if the node is None."""
    # A nomination belonged to the old pod, and not to its replacement.
    pod = replace(pod, nominated_node=None)
    if node_name is None:
        return replace(pod, node_name=None, phase="Pending", unschedulable=True, ready=False)
    return replace(pod, node_name=node_name, phase="Running", unschedulable=False, ready=True)


def _with_written_status(pool: NodePool, plan: Plan) -> NodePool:
    """Return the pool with the status that the plan writes, if it writes one."""
    status_writes = (action for action in plan.actions if isinstance(action, WritePoolStatus))
    status = next((write for write in status_writes if write.pool.name == pool.name), None)
    if status is None:
        return pool

    hash_annotations = {names.NODEPOOL_HASH: pool.hash, names.NODEPOOL_HASH_VERSION: pool.hash_version}
    is_ready = any(condition.type == "Ready" and condition.status == "True" for condition in status.conditions)
    return replace(
        pool,
        meta=replace(pool.meta, annotations=pool.meta.annotations | hash_annotations),
        node_count=status.node_count,
        resources=status.resources,
        class_generation=status.class_generation,
        observed_generation=pool.meta.generation,
        # A forecast from files often lacks the pool's EC2NodeClass, and that must not disable the pool.
        conditions=status.conditions if is_ready else pool.conditions,
    )
