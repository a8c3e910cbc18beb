"""Finds out whether a node's replacement needs the node's own slot.

A node's *slot* is what it uses up of a limit or an EC2 capacity reservation. ``suspected_limit`` is a cheap guess, and
``is_replaceable_once_gone`` tests it by simulation.
"""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption.simulation.removal import simulate
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.provisioning.scheduler_input import build_scheduling_input
from agent.core.state import node_health
from agent.core.state.cluster import ClusterState
from agent.core.state.node_disruptions import why_replacement_needs_slot
from agent.model import names
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import Node
from agent.model.names import ClassName
from agent.model.reasons import ReasonCode


class Limit(NamedTuple):
    """What leaves no room for a replacement, as phrases for messages."""

    description: str
    advice: str


def suspected_limit(cluster: ClusterState, candidate: Candidate) -> Limit | None:
    """Return the limit that may block the node's replacement, or None.

    Normally that is a static pool's node limit or a full capacity reservation. A dead node's pods serve nobody and lose
    nothing by being pending, so for such a node the settings maxNodes and maxPricePerHour count too.
    """
    if description := why_replacement_needs_slot(candidate.claim, candidate.pool):
        advice = (
            "to make room for the replacement, allow one more node in the NodePool's limits.nodes or in the EC2 "
            "capacity reservation"
        )
        return Limit(description, advice)
    if not _is_dead(cluster, candidate.node):
        return None
    settings = cluster.snapshot.settings
    if len(cluster.snapshot.claims) >= settings.max_nodes:
        return Limit("maxNodes allows no more nodes", "raise the setting maxNodes")
    if settings.max_price_nano_usd is not None:  # only a guess; the caller's simulation compares the prices
        return Limit("maxPricePerHour allows no more nodes", "raise the setting maxPricePerHour")
    return None


def _is_dead(cluster: ClusterState, node: Node) -> bool:
    """A node that is only briefly NotReady does not count, because its pods may recover."""
    is_unready_and_due_for_repair = node.ready != "True" and node.name in cluster.nodes_due_for_repair
    return node_health.is_long_unready(node, cluster.snapshot.now) or is_unready_and_due_for_repair


def is_replaceable_once_gone(plan: DisruptionPlanBuilder, candidate: Candidate, reason: ReasonCode) -> bool:
    """Return whether the node's pods could run elsewhere if the node had already freed its slot."""
    own_names = {candidate.claim.name, candidate.node.name}
    # A removed node takes no pods, but still counts against its limits and its reservation.
    while_draining = build_scheduling_input(
        plan.cluster, plan.with_pods_of([candidate]), removed_nodes={*plan.disrupted, *own_names}
    )
    once_gone = msgspec.structs.replace(
        while_draining,
        nodes=tuple(node for node in while_draining.nodes if own_names.isdisjoint(node.names)),
        instance_types=_with_freed_slot(while_draining.instance_types, reservation_of(candidate)),
    )
    return not simulate(plan.cluster, once_gone, plan.scheduled, [candidate], reason).stuck


def reservation_of(candidate: Candidate) -> str | None:
    """Return the ID of the capacity reservation that the node runs in, or None."""
    labels = candidate.claim.meta.labels
    return labels.get(names.RESERVATION) if labels.get(names.CAPACITY_TYPE) == "reserved" else None


def _with_freed_slot(
    types_by_class: Mapping[ClassName, tuple[InstanceType, ...]], reservation_id: str | None
) -> dict[ClassName, tuple[InstanceType, ...]]:
    """Return the instance types with one more free slot in this capacity reservation, if one is given."""
    if not reservation_id:
        return dict(types_by_class)

    def add_slot(instance_type: InstanceType) -> InstanceType:
        offerings = list(instance_type.offerings)
        for index, offering in enumerate(instance_type.offerings):
            if offering.reservation == reservation_id and offering.reservation_capacity is not None:
                free_slots = offering.reservation_capacity + 1
                offerings[index] = msgspec.structs.replace(offering, reservation_capacity=free_slots)
        return msgspec.structs.replace(instance_type, offerings=tuple(offerings))

    return {
        name: InstanceTypeCatalog.of(types).with_edited_types(map(add_slot, types))
        for name, types in types_by_class.items()
    }
