"""Chooses the instance for `joinery try`: the cheapest one that the pool's and the daemon's limits allow."""

from collections.abc import Sequence

import msgspec

from agent.core.provisioning.bin_packing.offering_index import BASE_RESOURCES, OfferingIndex, lowest
from agent.core.provisioning.instance_type_mismatches import explain_no_types
from agent.core.provisioning.limits import Usage
from agent.core.provisioning.node_templates import node_template, why_unready
from agent.core.provisioning.nodeclaims import ClaimWriter
from agent.core.provisioning.provisioner import scheduling_input
from agent.core.scheduling.daemonsets import daemon_pods
from agent.core.scheduling.requirements import Requirements
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import Launch
from agent.model.ec2 import CapacityError
from agent.model.kubernetes import NodePool
from agent.model.plan import Snapshot


class TrialError(Exception):
    """A trial cannot begin; the text says why. Nothing was bought."""


def cheapest_launch(snapshot: Snapshot, pool: NodePool) -> Launch:
    """Return a launch of the pool's cheapest available offering.

    The launch has no fallback types, so its price is known beforehand. It is allowed even if failed joins have put the
    pool in protected mode, since that is when a test is needed most.

    Raises:
        TrialError: the pool cannot launch now, or a limit forbids one more node.
    """
    if snapshot.configmap.paused:
        raise TrialError("Joinery is paused; to continue: `joinery resume`")
    if snapshot.machines is None:
        raise TrialError("the daemon cannot read the instances from EC2; to see why: `joinery check`")
    inputs = msgspec.structs.replace(scheduling_input(ClusterState.of(snapshot), ()), protected={})
    if (reason := why_unready(pool, inputs)) is not None:
        raise TrialError(reason.message)
    template = node_template(pool, inputs.instance_types.get(pool.node_class, ()))
    offerings = OfferingIndex((template,), BASE_RESOURCES, daemon_pods(inputs.daemonsets, inputs.bound))
    usage = Usage.of(inputs)
    if not offerings.every:
        raise TrialError(f"NodePool {pool.name} can buy nothing: {explain_no_types(offerings, pool.name)}")
    available = offerings.every & ~offerings.exhausted(inputs.refusals) & ~usage.reservations.closed(offerings)
    if not available:
        raise TrialError(_all_refused(pool, inputs.refusals))
    allowed = available & usage.within(offerings)
    if (reason := usage.why_forbidden(offerings, pool.name, allowed or available)) is not None:
        raise TrialError(reason.message)
    cheapest = lowest(allowed)
    zone = Requirements.from_labels({names.ZONE: offerings.listed[cheapest].offering.zone})
    return ClaimWriter(inputs).launch(offerings, 1 << cheapest, 0, required=zone)


def _all_refused(pool: NodePool, refusals: Sequence[CapacityError]) -> str:
    """Return a message on why the pool has no available offering.

    It quotes EC2's latest refusal. If there is none, it says that the capacity reservations are full.
    """
    sentence = f"EC2 has lately refused everything that NodePool {pool.name} allows"
    last = max((one for one in refusals if one.pool in {"", pool.name}), key=lambda one: one.until, default=None)
    if last is None:
        return f"the capacity reservations of NodePool {pool.name} are full"
    return f"{sentence} ({last.message or last.code or 'no capacity'}); try again after {last.until:%H:%M:%S} UTC"
