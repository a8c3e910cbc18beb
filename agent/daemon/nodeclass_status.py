"""Builds the ``status`` of an EC2NodeClass from its resolved values, and compares it with the stored one.

``nodeclass_cache`` uses this to write the status only when it has changed. The keys are those of the CRD.
"""

from collections.abc import Callable
from datetime import datetime

import msgspec

from agent.aws.images import ami_statuses
from agent.aws.nodeclass_resolution import ResolvedClass
from agent.manifests import ParsedNodeClass
from agent.model.ec2 import CapacityReservation, PlacementGroup
from agent.model.kubernetes import Condition
from agent.wire import conditions, with_condition


def desired_status(
    manifest: ParsedNodeClass, resolved: ResolvedClass, ecr_usage: Condition | None, clock: Callable[[], datetime]
) -> dict[str, object]:
    """Return the status to write. ``ecr_usage`` is the condition that records that the cluster uses ECR, if it does."""
    merged_conditions = _merge_conditions(manifest, resolved, ecr_usage, clock)
    security_groups = sorted(resolved.security_group_names.items())
    return {
        "subnets": [{"id": subnet.id, "zone": subnet.zone, "zoneID": subnet.zone_id} for subnet in resolved.subnets],
        "securityGroups": [{"id": group_id, "name": name} for group_id, name in security_groups],
        "amis": ami_statuses(resolved.images),
        "capacityReservations": [_reservation_status(reservation) for reservation in resolved.reservations],
        "placementGroup": _placement_group_status(resolved.placement_group),
        "instanceProfile": resolved.instance_profile,
        "conditions": conditions(merged_conditions),
        "observedGeneration": manifest.meta.generation,
    }


def _merge_conditions(
    manifest: ParsedNodeClass, resolved: ResolvedClass, ecr_usage: Condition | None, clock: Callable[[], datetime]
) -> tuple[Condition, ...]:
    """Return the stored conditions, updated with the resolved ones.

    The resolved conditions come first, and the others follow sorted by type. The order must be stable, because
    ``status_differs`` compares lists.
    """
    updates = list(resolved.conditions)
    if ecr_usage is not None:
        updates.append(ecr_usage)

    merged = manifest.conditions
    for condition in updates:
        current = msgspec.structs.replace(condition, observed_generation=manifest.meta.generation)
        merged = with_condition(merged, current, clock())

    ranks = {condition.type: index for index, condition in enumerate(resolved.conditions)}
    return tuple(sorted(merged, key=lambda condition: (ranks.get(condition.type, len(ranks)), condition.type)))


def _reservation_status(reservation: CapacityReservation) -> dict[str, object]:
    """Return the reservation as an entry of ``status.capacityReservations``."""
    status: dict[str, object] = {
        "id": reservation.id,
        "availabilityZone": reservation.zone,
        "instanceType": reservation.instance_type,
        "instanceMatchCriteria": reservation.match_criteria,
        "ownerID": reservation.owner,
        "reservationType": reservation.kind,
        "state": reservation.state,
        "interruptible": reservation.interruptible,
    }
    if reservation.ends_at is not None:
        status["endTime"] = f"{reservation.ends_at:%Y-%m-%dT%H:%M:%SZ}"
    return status


def _placement_group_status(group: PlacementGroup | None) -> dict[str, object] | None:
    """Return the value for ``status.placementGroup``.

    Without a placement group it is None, which removes the field in a merge patch.
    """
    if group is None:
        return None
    status: dict[str, object] = {"id": group.id, "name": group.name, "strategy": group.strategy}
    if group.partitions:
        status["partitionCount"] = group.partitions
    return status


def status_differs(stored: dict[str, object], desired: dict[str, object]) -> bool:
    """Return whether any field of the desired status has another value in the stored status."""
    # The CRD of 0.13.0 prunes observedGeneration. Waiting for it to appear would repeat the write in every cycle.
    stored = {"observedGeneration": desired["observedGeneration"]} | _with_sorted_subnets(stored)
    return any(stored.get(field) != value for field, value in _with_sorted_subnets(desired).items())


def _with_sorted_subnets(status: dict[str, object]) -> dict[str, object]:
    """Return the status with its subnets sorted by ID. Their usual order changes with their free addresses."""
    subnets = status.get("subnets") or []
    assert isinstance(subnets, list)
    return status | {"subnets": sorted(subnets, key=lambda subnet: str(subnet.get("id")))}
