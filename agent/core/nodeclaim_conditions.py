"""Works out a NodeClaim's *informational* conditions: Ready, Drifted and Consolidatable.

Users and tools read them, as they do with Karpenter. A status write replaces all three, so it removes any that it
leaves out. It may also add PodStarted, which is written once and then left alone.
"""

import msgspec

from agent.core.disruption.methods import drift
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.rules.node_rules import blocked_by_consolidate_after
from agent.core.draining import delay_warnings
from agent.core.lifecycle.nodeclaim_initialization import initialization_blocker
from agent.core.lifecycle.nodeclaim_ready_condition import INFORMATIONAL_CONDITIONS, derive_ready_condition
from agent.core.lifecycle.startup_durations import first_pod_condition
from agent.core.state.cluster import ClusterState
from agent.model.actions import WriteClaimStatus, object_ref
from agent.model.kubernetes import Condition, NodeClaim
from agent.model.reasons import Reason


def status_write(cluster: ClusterState, claim: NodeClaim) -> WriteClaimStatus | None:
    """Return the write that updates the NodeClaim's conditions, or None if none is due."""
    ready = _ready_condition(cluster, claim)
    informational = () if ready is None else (ready, *_disruption_conditions(cluster, claim))
    missing_pod_started = first_pod_condition(cluster, claim)
    if missing_pod_started is not None:  # only for an initialized NodeClaim, which is launched and so has ``ready``
        return _write(claim, (*informational, missing_pod_started))
    if ready is not None and (_conditions_differ(claim, informational) or _is_generation_stale(claim)):
        return _write(claim, informational)
    return None


def _write(claim: NodeClaim, conditions: tuple[Condition, ...]) -> WriteClaimStatus:
    true_types = [condition.type for condition in conditions if condition.status == "True"]
    summary = ", ".join(true_types) or "not Ready yet"
    reason = Reason("StatusChanged", f"NodeClaim {claim.name} is {summary}")
    return WriteClaimStatus(reason, object_ref(claim.meta), conditions)


def _conditions_differ(claim: NodeClaim, desired: tuple[Condition, ...]) -> bool:
    actual = [condition for condition in claim.conditions if condition.type in INFORMATIONAL_CONDITIONS]
    return set(map(_comparable_fields, actual)) != set(map(_comparable_fields, desired))


def _comparable_fields(condition: Condition) -> tuple[str, ...]:
    """Return what a condition says, without its timestamp and generation. An empty reason stands for its type."""
    return condition.type, condition.status, condition.reason or condition.type, condition.message


def _is_generation_stale(claim: NodeClaim) -> bool:
    if claim.is_being_removed:
        return False  # deletion increments the generation, but the next step of the termination writes the status
    return any(condition.observed_generation != claim.meta.generation for condition in claim.conditions)


def _ready_condition(cluster: ClusterState, claim: NodeClaim) -> Condition | None:
    """Return the Ready condition, or None while the launch is proceeding normally, because that writes Ready itself."""
    ready = derive_ready_condition(claim.conditions)
    is_starting = ready.status != "True" and claim.meta.deleted_at is None
    if is_starting and (delay := _delay_reason(cluster, claim)) is not None:
        return msgspec.structs.replace(ready, reason=delay.code, message=delay.message)
    is_launched = claim.provider_id is not None
    return ready if is_launched else None


def _delay_reason(cluster: ClusterState, claim: NodeClaim) -> Reason | None:
    """Return why the NodeClaim is stuck on its way to Ready, or None if it is progressing normally."""
    if claim.provider_id is None:
        return _launch_delay_reason(cluster, claim)
    return _initialization_delay_reason(cluster, claim)


def _launch_delay_reason(cluster: ClusterState, claim: NodeClaim) -> Reason | None:
    now = cluster.snapshot.now
    launch_error = cluster.snapshot.in_process_state.launch_errors.get(claim.uid)
    if launch_error is not None and launch_error.retry_at is not None and now < launch_error.retry_at:
        return Reason("LaunchFailed", launch_error.message)

    node_class = cluster.node_classes_by_name.get(claim.node_class)
    if node_class is None or node_class.ready or not delay_warnings.is_reportable_delay(claim.meta.created_at, now):
        return None
    return Reason("NodeClassNotReady", f"it is not known yet whether EC2NodeClass {node_class.name} is ready")


def _initialization_delay_reason(cluster: ClusterState, claim: NodeClaim) -> Reason | None:
    node = cluster.node_of(claim)
    if node is None or not claim.is_true("Registered"):
        return None
    if not delay_warnings.is_reportable_delay(claim.changed_at("Registered"), cluster.snapshot.now):
        return None
    blocker = initialization_blocker(cluster, claim, node)
    return Reason(blocker.code, f"node {node.name} {blocker.message}") if blocker is not None else None


def _disruption_conditions(cluster: ClusterState, claim: NodeClaim) -> list[Condition]:
    """Return those of Drifted and Consolidatable that apply. Without a node and a valid pool, they stay as they are."""
    node = cluster.node_of(claim)
    pool = cluster.pools_by_name.get(claim.pool) if claim.pool is not None else None
    if node is None or pool is None or pool.faults:
        disruption_types = INFORMATIONAL_CONDITIONS - {"Ready"}
        return [condition for condition in claim.conditions if condition.type in disruption_types]

    candidate = Candidate.without_pods_and_price(claim, node, pool)
    conditions = (_drifted_condition(cluster, candidate), _consolidatable_condition(cluster, candidate))
    return [condition for condition in conditions if condition is not None]


def _drifted_condition(cluster: ClusterState, candidate: Candidate) -> Condition | None:
    """Return the Drifted condition, or None if the node has not drifted.

    An existing condition is kept unchanged if somebody else set it, if the NodeClaim is being removed, or if drift
    cannot be checked yet.
    """
    claim = candidate.claim
    existing_condition = claim.condition("Drifted")
    if drift.foreign_drift_message(claim) is not None:
        return existing_condition

    # After a restart, it takes a moment until everything that can cause drift has been read from AWS again.
    node_class = cluster.node_classes_by_name.get(claim.node_class)
    is_class_resolved = node_class is not None and node_class.ready and not node_class.resolving
    has_ec2_data = cluster.snapshot.instances is not None and claim.node_class in cluster.snapshot.instance_types
    can_check_drift = is_class_resolved and has_ec2_data
    if existing_condition is not None and (claim.is_being_removed or not can_check_drift):
        return existing_condition

    cause = drift.find_drift(cluster, candidate)
    return Condition("Drifted", "True", cause.code, cause.message) if cause is not None else None


def _consolidatable_condition(cluster: ClusterState, candidate: Candidate) -> Condition | None:
    """Return the Consolidatable condition if the pool's consolidateAfter has passed for this node, else None.

    The condition does not mean that the node's pods fit elsewhere.
    """
    pool = candidate.pool
    is_static_pool = pool.replicas is not None
    if is_static_pool or not candidate.claim.is_true("Initialized"):
        return None
    # The time of the last pod event is rounded up, so it can lie in the future. With ``consolidateAfter: 0s``, that
    # must not remove the condition.
    is_due = pool.consolidate_after_seconds == 0 or blocked_by_consolidate_after(cluster, candidate) is None
    return Condition("Consolidatable", "True", "Consolidatable") if is_due else None
