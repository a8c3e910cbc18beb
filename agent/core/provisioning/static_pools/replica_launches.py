"""Builds the launches for a number of replicas of a static NodePool, or says why there are too few.

An *offering* is an instance type in one zone with one capacity type. A set of offerings is an ``int`` bit mask over an
``OfferingIndex``, so ``a & ~b`` means the offerings of ``a`` that are not in ``b``.
"""

from typing import Final, NamedTuple

import msgspec

from agent.core.provisioning.bin_packing.offering_index import BASE_RESOURCES, OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask
from agent.core.provisioning.instance_type_mismatches.empty_pools import explain_no_types
from agent.core.provisioning.launch_drafts.factory import LaunchFactory
from agent.core.provisioning.launch_drafts.requirements_and_labels import to_spec_requirements
from agent.core.provisioning.limits import LimitTracker
from agent.core.provisioning.node_templates import build_node_template
from agent.core.provisioning.static_pools.replica_offerings import admit_replicas
from agent.core.provisioning.unschedulable_reasons.capacity_errors import (
    explain_capacity_errors,
    explain_capacity_errors_within_limits,
)
from agent.core.scheduling.daemonsets import build_daemonset_pods
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.requirements import Requirements
from agent.model import names
from agent.model.actions import Launch
from agent.model.kubernetes import NodePool
from agent.model.reasons import Reason, pluralize
from agent.model.resources import ZERO

_REPLICA_REASON_CODE: Final = "Static"
"""The reason of a replica's launch, by which ``with_final_nodeclaim`` recognizes it."""


class ReplicaLaunches(NamedTuple):
    """The launches for one static pool."""

    launches: tuple[Launch, ...] = ()
    shortfall: Reason | None = None
    """Why there are too few, if that is to be reported."""


def launch_replicas(
    inputs: SchedulingInput, pool: NodePool, limits: LimitTracker, count: int, first_launch_id: int
) -> ReplicaLaunches:
    """Plan up to ``count`` launches for a static pool, and count them in ``limits``."""
    template = build_node_template(pool, inputs.instance_types.get(pool.node_class, ()))
    offerings = OfferingIndex((template,), BASE_RESOURCES, build_daemonset_pods(inputs.daemonsets, inputs.bound))
    replicas_text = f"NodePool {pool.name} is below its target of {pluralize(pool.replicas or 0, 'node')}"

    pool_offerings = offerings.usable_mask
    if not pool_offerings:
        message = f"{replicas_text}, but none can be launched: {explain_no_types(offerings, pool.name)}"
        return ReplicaLaunches(shortfall=Reason("NoCompatibleInstanceTypes", message))
    with_capacity = pool_offerings & ~offerings.mask_of_capacity_errors(inputs.current_capacity_errors)
    if not with_capacity:
        return ReplicaLaunches(shortfall=explain_capacity_errors(inputs, offerings, pool.name, pool_offerings))

    allowed_launches = admit_replicas(inputs, pool, limits, offerings, with_capacity, count)
    factory = LaunchFactory(inputs)
    reason = Reason(_REPLICA_REASON_CODE, f"{replicas_text}; adding {len(allowed_launches)}")
    launches = tuple(
        msgspec.structs.replace(factory.build_launch(offerings, allowed_launch.mask, launch_id), reason=reason)
        for launch_id, allowed_launch in enumerate(allowed_launches, first_launch_id)
    )
    if len(launches) == count:
        return ReplicaLaunches(launches)
    return ReplicaLaunches(launches, shortfall=_why_too_few(inputs, pool, limits, offerings, with_capacity))


def _why_too_few(
    inputs: SchedulingInput, pool: NodePool, limits: LimitTracker, offerings: OfferingIndex, with_capacity: OfferingMask
) -> Reason | None:
    """Return why ``limits`` has admitted too few replicas from the offerings ``with_capacity``, or None if unknown."""
    limit_reason = limits.rejection_by_pool.get(pool.name)
    if limit_reason is None:
        return limits.reservations.why_blocked(pool.name, offerings, with_capacity)
    # A limit is not the real cause if it would allow one of the offerings for which EC2 has no capacity.
    without_capacity = offerings.usable_mask & ~with_capacity
    if without_capacity and limits.why_forbidden(offerings, pool.name, without_capacity) is None:
        return explain_capacity_errors_within_limits(inputs, offerings, pool.name, without_capacity)
    return limit_reason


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
