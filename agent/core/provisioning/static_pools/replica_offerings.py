"""Chooses the instance types and zones for the new replicas of a static NodePool, as far as the limits allow.

A replica is launched without pods, so it is normally the pool's cheapest offering. There are two exceptions:

* Pods that need a node may have volumes in one zone. They get a replica that can reach those volumes.
* Zones and instance types in which nodes have failed to join are *avoided*, as long as the others are enough.

An *offering* is an instance type in one zone with one capacity type. A set of offerings is an ``int`` bit mask over an
``OfferingIndex``, so ``a & ~b`` means the offerings of ``a`` that are not in ``b``.
"""

from collections.abc import Iterable
from typing import NamedTuple

from agent.core.provisioning.bin_packing.offering_index import BASE_RESOURCES, OfferingIndex
from agent.core.provisioning.bin_packing.offering_masks import OfferingMask, union
from agent.core.provisioning.bin_packing.problem import NewNode
from agent.core.provisioning.fallbacks.adder import add_fallbacks
from agent.core.provisioning.limit_admission import admit_nodes
from agent.core.provisioning.limits import AllowedLaunch, LimitTracker
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.input_and_result import SchedulingInput
from agent.core.scheduling.node_affinity import required_node_alternatives
from agent.core.scheduling.offerings import avoidance_attempts
from agent.model.kubernetes import NodePool


class _PodSet(NamedTuple):
    """Identifies pods that share a replica: those on one node, or the pending pods that allow the same offerings."""

    node_name: str | None = None
    mask_of_pending_pods: OfferingMask | None = None


def admit_replicas(
    inputs: SchedulingInput,
    pool: NodePool,
    limits: LimitTracker,
    offerings: OfferingIndex,
    with_capacity: OfferingMask,
    count: int,
) -> list[AllowedLaunch]:
    """Return up to ``count`` launches from the offerings for which EC2 has capacity, and count them in ``limits``."""
    launchable = with_capacity & ~limits.reservations.blocked_mask(offerings)
    volume_masks = _offerings_near_volumes(inputs, pool, offerings)
    launches: list[AllowedLaunch] = []

    # Later attempts allow avoided zones or types again, in case the others were not enough, for example for minValues.
    for avoided in avoidance_attempts(inputs.avoided):
        allowed = launchable & ~offerings.mask_of_capacity_errors(avoided)
        if not allowed:
            continue
        # A replica from an earlier attempt may already serve a volume, and no volume should get two.
        may_have_served_volumes = bool(launches)
        if not may_have_served_volumes:
            masks_near_volumes = [mask & allowed for mask in volume_masks if mask & allowed]
            launches += _admit_empty_nodes(limits, offerings, masks_near_volumes[:count])
        launches += _admit_empty_nodes(limits, offerings, [allowed] * (count - len(launches)))
        if len(launches) == count:
            break

    # Fallback types come last, because they may use only what all these nodes leave of the limits.
    for launch in launches:
        add_fallbacks(limits, offerings, launch)
    return launches


def _admit_empty_nodes(
    limits: LimitTracker, offerings: OfferingIndex, masks: Iterable[OfferingMask]
) -> list[AllowedLaunch]:
    """Count a node without pods against the limits for each mask. Return the launches of those that are allowed."""
    no_requests = (0,) * len(BASE_RESOURCES)
    return admit_nodes(limits, offerings, [NewNode(mask, first_pod_mask=mask, used=no_requests) for mask in masks])


def _offerings_near_volumes(inputs: SchedulingInput, pool: NodePool, offerings: OfferingIndex) -> list[OfferingMask]:
    """Return, for each ``_PodSet`` that needs a node, the offerings that can reach the volumes of all its pods.

    The pods of nodes that this plan removes come first.
    """
    # A pod's ``extra_node_terms`` hold the node affinity of its volumes.
    pods = [pod for pod in inputs.pods if pod.extra_node_terms and may_run_in(pod, pool)]
    pods.sort(key=lambda pod: pod.node_name not in inputs.removed_nodes)

    mask_by_pod_set: dict[_PodSet, OfferingMask] = {}
    for pod in pods:
        mask = union(offerings.mask_matching(requirements) for requirements in required_node_alternatives(pod))
        pod_set = _PodSet(node_name=pod.node_name) if pod.node_name else _PodSet(mask_of_pending_pods=mask)
        mask_by_pod_set[pod_set] = mask_by_pod_set.get(pod_set, mask) & mask
    return list(mask_by_pod_set.values())
