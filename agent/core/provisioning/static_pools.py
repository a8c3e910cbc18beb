"""Launches the missing nodes of static NodePools, which keep ``spec.replicas`` nodes whether pods need them or not.

As in Karpenter, nodes that are being removed count against ``limits.nodes`` until they are gone. Unlike in Karpenter,
the cluster-wide limits (maxNodes, launchesPerMinute and maxPricePerHour) apply to static pools too. Scaling down is in
``disruption.methods.static_scale_down``, and respects the pool's disruption budgets.

An *offering* is an instance type in one zone with one capacity type. A set of offerings is an ``int`` bit mask over an
``OfferingIndex``, so ``a & ~b`` means the offerings of ``a`` that are not in ``b``.
"""

from typing import Final

import msgspec

from agent.core.provisioning.bin_packing.offering_index import BASE_RESOURCES, OfferingIndex, OfferingMask, union
from agent.core.provisioning.bin_packing.problem import NewNode
from agent.core.provisioning.instance_type_mismatches import explain_no_types
from agent.core.provisioning.limit_admission import add_fallbacks, admit_nodes
from agent.core.provisioning.limit_usage import NODE_COUNT_LIMIT
from agent.core.provisioning.limits import AllowedLaunch, LimitTracker
from agent.core.provisioning.node_templates import build_node_template, why_unready
from agent.core.provisioning.nodeclaims import LaunchFactory, to_spec_requirements
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.provisioning.unschedulable_reasons.capacity_errors import (
    explain_capacity_errors,
    explain_capacity_errors_within_limits,
)
from agent.core.scheduling.daemonsets import build_daemonset_pods
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.offerings import avoidance_attempts
from agent.core.scheduling.requirements import Requirements
from agent.model import names
from agent.model.actions import Launch
from agent.model.kubernetes import NodePool
from agent.model.plan import Notice
from agent.model.reasons import Reason, pluralize
from agent.model.resources import ZERO

_REPLICA_REASON_CODE: Final = "Static"
"""The reason of a replica's launch, by which ``with_final_nodeclaim`` recognizes it."""


def plan_missing_replicas(inputs: SchedulingInput) -> tuple[list[Launch], list[Notice]]:
    """Return launches for the replicas that static pools lack, and notices for the pools that cannot get them all."""
    usage = LimitTracker.of(inputs)
    launches: list[Launch] = []
    notices: list[Notice] = []
    if not inputs.may_launch:
        return launches, notices

    for pool in sorted(inputs.pools, key=lambda pool: pool.name):
        first_launch_id = len(inputs.decided.launches) + len(launches)
        pool_launches, shortfall_reason = _scale_up(inputs, pool, usage, first_launch_id)
        launches += pool_launches
        if shortfall_reason is not None:
            notices.append(Notice("NodePool", pool.name, shortfall_reason, uid=pool.meta.uid))
    return launches, notices


def _scale_up(
    inputs: SchedulingInput, pool: NodePool, usage: LimitTracker, first_launch_id: int
) -> tuple[list[Launch], Reason | None]:
    """Return the launches for one pool's missing replicas, and the reason to report if they are too few."""
    if pool.replicas is None:
        return [], None
    replica_count = _count_replicas(inputs, pool)
    missing_count = pool.replicas - replica_count
    if missing_count <= 0:
        return [], None
    if (unready_reason := why_unready(pool, inputs)) is not None:
        return [], unready_reason

    # ``usage`` enforces limits.nodes too, but does not count the nodes that are being removed.
    claim_count = sum(claim.pool == pool.name and not claim.is_test_node for claim in inputs.claims_for_cluster_limits)
    has_terminating_nodes = claim_count != replica_count
    allowed_count = missing_count
    if has_terminating_nodes and NODE_COUNT_LIMIT in pool.limits:
        allowed_count = min(missing_count, pool.limits[NODE_COUNT_LIMIT] - claim_count)

    launches: list[Launch] = []
    reason = None
    if allowed_count > 0:
        launches, reason = _launch_replicas(inputs, pool, usage, first_launch_id, allowed_count)
    # Report that limit only when a replacement is simulated. Otherwise it resolves itself once the nodes are gone.
    is_simulating_removal = bool(inputs.removed_nodes)
    if reason is None and allowed_count < missing_count and is_simulating_removal:
        reason = _node_limit_reason(pool)
    return launches, reason


def _count_replicas(inputs: SchedulingInput, pool: NodePool) -> int:
    """Return the number of the pool's existing and planned NodeClaims, except test nodes and those being removed."""
    claims = [
        node.claim for node in inputs.nodes if node.claim is not None and inputs.removed_nodes.isdisjoint(node.names)
    ]
    claims += inputs.planned_claims
    return sum(claim.pool == pool.name and not claim.is_being_removed and not claim.is_test_node for claim in claims)


def _node_limit_reason(pool: NodePool) -> Reason:
    limit = pluralize(pool.limits[NODE_COUNT_LIMIT], "node")
    return Reason(
        "LimitExceeded", f"NodePool {pool.name} is limited to {limit} (spec.limits), including those being removed"
    )


def _launch_replicas(
    inputs: SchedulingInput, pool: NodePool, usage: LimitTracker, first_launch_id: int, desired_count: int
) -> tuple[list[Launch], Reason | None]:
    """Plan up to ``desired_count`` launches for a static pool, and count them in ``usage``.

    Returns the launches and, if there are too few, the reason.
    """
    template = build_node_template(pool, inputs.instance_types.get(pool.node_class, ()))
    offerings = OfferingIndex((template,), BASE_RESOURCES, build_daemonset_pods(inputs.daemonsets, inputs.bound))
    replicas_text = f"NodePool {pool.name} keeps {pool.replicas} node{'' if pool.replicas == 1 else 's'}"
    available = offerings.usable_mask & ~offerings.mask_of_capacity_errors(inputs.current_capacity_errors)
    if not offerings.usable_mask:
        message = f"{replicas_text}, but none can be launched: {explain_no_types(offerings, pool.name)}"
        return [], Reason("NoCompatibleInstanceTypes", message)
    if not available:
        return [], explain_capacity_errors(inputs, offerings, pool.name, offerings.usable_mask)

    allowed_launches = _choose_offerings(inputs, pool, usage, offerings, available, desired_count)
    factory = LaunchFactory(inputs)
    reason = Reason(_REPLICA_REASON_CODE, f"{replicas_text} and needs {desired_count} more")
    launches = []
    for launch_id, allowed_launch in enumerate(allowed_launches, first_launch_id):
        launch = factory.build_launch(offerings, allowed_launch.mask, launch_id)
        launches.append(msgspec.structs.replace(launch, reason=reason))
    if len(launches) == desired_count:
        return launches, None
    return launches, _why_too_few(inputs, pool, usage, offerings, available)


def _why_too_few(
    inputs: SchedulingInput, pool: NodePool, usage: LimitTracker, offerings: OfferingIndex, available: int
) -> Reason | None:
    """Return why ``usage`` has admitted too few replicas from the ``available`` offerings, or None if it is unknown."""
    limit_reason = usage.rejection_by_pool.get(pool.name)
    if limit_reason is None:
        return usage.reservations.why_blocked(pool.name, offerings, available)
    # A limit is not the real cause if it would allow one of the offerings for which EC2 has no capacity.
    exhausted = offerings.usable_mask & ~available
    if exhausted and usage.why_forbidden(offerings, pool.name, exhausted) is None:
        return explain_capacity_errors_within_limits(inputs, offerings, pool.name, exhausted)
    return limit_reason


def _choose_offerings(
    inputs: SchedulingInput,
    pool: NodePool,
    usage: LimitTracker,
    offerings: OfferingIndex,
    available: OfferingMask,
    desired_count: int,
) -> list[AllowedLaunch]:
    """Choose among the ``available`` offerings for up to ``desired_count`` nodes, as far as the limits allow."""
    usable = available & ~usage.reservations.blocked_mask(offerings)
    volume_masks = _offerings_near_volumes(inputs, pool, offerings)
    allowed_launches: list[AllowedLaunch] = []

    # Zones and types in which nodes have failed to join are left out at first. Later passes add them back, in case
    # the others are not enough, for example for minValues.
    for avoided in avoidance_attempts(inputs.avoided):
        preferred = usable & ~offerings.mask_of_capacity_errors(avoided)
        # Replicas near volumes are only tried before any other is admitted, so that no volume gets two.
        if not allowed_launches:
            nodes_near_volumes = [_empty_node(mask & preferred) for mask in volume_masks if mask & preferred]
            allowed_launches += admit_nodes(usage, offerings, nodes_near_volumes[:desired_count])
        remaining_count = desired_count - len(allowed_launches)
        allowed_launches += admit_nodes(usage, offerings, [_empty_node(preferred)] * remaining_count)

    # Fallback types come last, because they may use only what all these nodes leave of the limits.
    for allowed_launch in allowed_launches:
        add_fallbacks(usage, offerings, allowed_launch)
    return allowed_launches


def _empty_node(mask: OfferingMask) -> NewNode:
    """Return a planned node without pods, which may be any of the offerings in ``mask``."""
    no_requests = (0,) * len(BASE_RESOURCES)
    return NewNode(mask, mask, no_requests)  # without pods, ``first_pod_mask`` is the whole mask too


def _offerings_near_volumes(inputs: SchedulingInput, pool: NodePool, offerings: OfferingIndex) -> list[OfferingMask]:
    """Return masks of the offerings that can reach the volumes of the pods which need a node.

    The caller launches one replica for each mask, so that these pods can run. Running pods share a mask if they are on
    the same node, and pending pods if they allow the same offerings. Nodes that this plan removes come first.
    """
    mask_by_group: dict[str | OfferingMask, OfferingMask] = {}  # by node name, or by a pending pod's own mask
    pods_with_volumes = (pod for pod in inputs.pods if pod.extra_node_terms and may_run_in(pod, pool))
    for pod in sorted(pods_with_volumes, key=lambda pod: pod.node_name not in inputs.removed_nodes):
        mask = union(offerings.mask_matching(requirements) for requirements in required_node_alternatives(pod))
        group = pod.node_name or mask
        mask_by_group[group] = mask_by_group.get(group, mask) & mask
    return list(mask_by_group.values())


def with_final_nodeclaim(launch: Launch, pool: NodePool) -> Launch:
    """Return the launch with its NodeClaim as it will be sent to the API server.

    Most launches are returned unchanged. The exception is an empty replica of a static pool. Its NodeClaim gets no
    resource requests, and only the pool's own requirements and its capacity reservation.

    Call this after scheduling, which may still place pending pods on the replica.
    """
    is_empty_replica = not launch.pods and launch.reason.code == _REPLICA_REASON_CODE
    if not is_empty_replica:
        return launch

    requirements = build_node_template(pool, ()).requirements
    planned = Requirements.of(launch.draft.requirements)
    # A value set is a complement if it allows any value, or all but some.
    has_reservation = not planned.get(names.RESERVATION).complement
    if has_reservation:
        requirements &= Requirements({key: planned.get(key) for key in (names.CAPACITY_TYPE, names.RESERVATION)})
    draft = msgspec.structs.replace(launch.draft, requirements=to_spec_requirements(requirements), requests=ZERO)
    return msgspec.structs.replace(launch, draft=draft)
