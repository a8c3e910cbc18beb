"""Chooses the instance for the test node of `joinery try`.

The test should cost little, and must not exceed a limit that the daemon would respect. So this module uses the
provisioner's own code to find the cheapest offering (instance type, zone and capacity type) that the NodePool may
launch now. Sets of offerings are bit masks over an ``OfferingIndex``, whose lowest bit is the cheapest offering.
"""

from collections.abc import Sequence

import msgspec

from agent.core.provisioning.bin_packing.offering_index import BASE_RESOURCES, OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import lowest_bit
from agent.core.provisioning.instance_type_mismatches.empty_pools import explain_no_types
from agent.core.provisioning.launch_drafts.factory import LaunchFactory
from agent.core.provisioning.limits import LimitTracker
from agent.core.provisioning.node_templates import build_node_template, why_unready
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.scheduling.daemonsets import build_daemonset_pods
from agent.core.scheduling.requirements import Requirements
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Launch
from agent.model.ec2 import CapacityError
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import NodePool


class TrialSetupError(Exception):
    """Raised if the test node cannot be launched. The message says why. Nothing has been created."""


def cheapest_launch(snapshot: Snapshot, pool: NodePool) -> Launch:
    """Return a launch of the pool's cheapest available offering. It has no fallback types, so its price is known.

    Raises:
        TrialSetupError: the pool cannot launch now, or a limit forbids one more node.
    """
    if snapshot.configmap.paused:
        raise TrialSetupError("Joinery is paused; to continue: `joinery resume`")
    if snapshot.instances is None:
        raise TrialSetupError("the daemon cannot read the instances from EC2; to see why: `joinery check`")

    inputs = build_scheduling_input(ClusterState.of(snapshot), ())
    # Ignore protected mode, which restricts a pool's launches after failed joins. That is when a test is needed most.
    inputs = msgspec.structs.replace(inputs, protected_pools={})
    if (reason := why_unready(pool, inputs)) is not None:
        raise TrialSetupError(reason.message)

    template = build_node_template(pool, inputs.instance_types.get(pool.node_class, ()))
    offerings = OfferingIndex((template,), BASE_RESOURCES, build_daemonset_pods(inputs.daemonsets, inputs.bound))
    usage = LimitTracker.of(inputs)
    if not offerings.usable_mask:
        raise TrialSetupError(
            f"NodePool {pool.name} cannot launch any instance: {explain_no_types(offerings, pool.name)}"
        )

    rejected_by_ec2 = offerings.mask_of_capacity_errors(inputs.current_capacity_errors)
    unusable_reservations = usage.reservations.blocked_mask(offerings)
    available = offerings.usable_mask & ~rejected_by_ec2 & ~unusable_reservations
    if not available:
        raise TrialSetupError(_explain_no_capacity(pool, inputs.current_capacity_errors))

    within_limits = available & usage.mask_within_limits(offerings)
    # If nothing is within the limits, ask about the available offerings, to learn which limit rules them out.
    if (reason := usage.why_forbidden(offerings, pool.name, within_limits or available)) is not None:
        raise TrialSetupError(reason.message)

    cheapest_index = lowest_bit(within_limits)
    only_cheapest = 1 << cheapest_index
    only_its_zone = Requirements.from_labels({names.ZONE: offerings.by_price[cheapest_index].offering.zone})
    # The 0 is the launch's number within its plan.
    return LaunchFactory(inputs).build_launch(offerings, only_cheapest, 0, required=only_its_zone)


def _explain_no_capacity(pool: NodePool, capacity_errors: Sequence[CapacityError]) -> str:
    """Return why the pool has no available offering: EC2's latest error, or else that its reservations are full."""
    pool_errors = (error for error in capacity_errors if error.pool in {"", pool.name})  # "" applies to all pools
    latest = max(pool_errors, key=lambda error: error.until, default=None)
    if latest is None:
        return f"the capacity reservations of NodePool {pool.name} are full"
    summary = f"EC2 has recently rejected every launch that NodePool {pool.name} allows"
    detail = latest.message or latest.code or "no capacity"
    return f"{summary} (last error: {detail}); try again after {latest.until:%H:%M:%S} UTC"
