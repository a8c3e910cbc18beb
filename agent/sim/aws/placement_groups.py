"""Simulates EC2 placement groups, which moto lacks.

This module rejects the launches that a group cannot take, tracks which instance is in which group, and adds that to
DescribeInstances. The rules are EC2's:

* A ``cluster`` group stays in one zone, and takes no burstable instance types.
* A ``spread`` group takes seven instances per zone.
* A ``partition`` group puts an instance into its emptiest partition, unless the launch names one.
"""

import uuid
from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple
from xml.etree import ElementTree as ET

import msgspec

from agent.sim.aws import moto_backends
from agent.sim.aws.query_protocol import (
    OK,
    AwsResponse,
    Form,
    Rejection,
    child_text,
    descendants,
    element,
    local_name,
    parse_xml,
    query_error,
    remove_children,
    text_elements,
    with_xml_body,
    xml_response,
)

_MAX_SPREAD_INSTANCES_PER_ZONE: Final = 7
_NO_PARTITION: Final = 0
"""Partitions are numbered from 1."""


class SimulatedPlacementGroup(msgspec.Struct):
    id: str
    name: str
    strategy: str
    partition_count: int
    """0 for a group without partitions."""


class _Membership(NamedTuple):
    group: SimulatedPlacementGroup
    partition: int


class SimulatedPlacementGroups:
    """The placement groups of a region. Not thread-safe: callers hold the lock of ``SimulatedAws``."""

    def __init__(self, region: str) -> None:
        self._region = region
        self._groups_by_id: dict[str, SimulatedPlacementGroup] = {}
        self._membership_by_instance: dict[str, _Membership] = {}
        """Stopped and terminated instances stay in here; ``_live_members`` skips them."""

    def clear(self) -> None:
        self._groups_by_id.clear()
        self._membership_by_instance.clear()

    def create(self, form: Form) -> AwsResponse:
        """Handle CreatePlacementGroup."""
        group = SimulatedPlacementGroup(
            id=f"pg-{uuid.uuid4().hex[:17]}",
            name=form["GroupName"],
            strategy=form.get("Strategy", "cluster"),
            partition_count=int(form.get("PartitionCount", "0")),
        )
        self._groups_by_id[group.id] = group
        return xml_response("CreatePlacementGroup", element("placementGroup", *_group_elements(group)))

    def describe(self, form: Form) -> AwsResponse:
        """Handle DescribePlacementGroups: list the groups that it gives by ID or name, or else all of them."""
        groups_by_id_or_name = {}
        for group in self._groups_by_id.values():
            groups_by_id_or_name[group.id] = group
            groups_by_id_or_name[group.name] = group

        requested = [value for key, value in sorted(form.items()) if key.startswith(("GroupId.", "GroupName."))]
        for id_or_name in requested:
            if id_or_name not in groups_by_id_or_name:
                return query_error(*_unknown_group(id_or_name))
        if requested:
            groups = [groups_by_id_or_name[id_or_name] for id_or_name in requested]
        else:
            groups = list(self._groups_by_id.values())
        items = [element("item", *_group_elements(group)) for group in groups]
        return xml_response("DescribePlacementGroups", element("placementGroupSet", *items))

    def check_launch(self, form: Form, zone: str) -> Rejection | None:
        """Return EC2's error if a RunInstances request names a group that cannot take it in ``zone``, else None."""
        group_id = form.get("Placement.GroupId", "")
        if not group_id:
            return None
        group = self._groups_by_id.get(group_id)
        if group is None:
            return _unknown_group(group_id)

        instance_type = form.get("InstanceType", "")
        if group.strategy not in moto_backends.placement_strategies(instance_type):
            message = f"Placement groups may not be used with instances of type '{instance_type}'."
            return "InvalidParameterCombination", message

        counts_by_zone = self._count_members_by_zone(group)
        other_zones = counts_by_zone.keys() - {zone}
        if group.strategy == "cluster" and other_zones:
            message = f"The placement group '{group.name}' is in use in another availability zone: {min(other_zones)}"
            return "InvalidPlacementGroup.InUse", message
        count_after_launch = counts_by_zone[zone] + int(form.get("MaxCount", "1"))
        if group.strategy == "spread" and count_after_launch > _MAX_SPREAD_INSTANCES_PER_ZONE:
            message = (
                "You've reached the limit of instances in this spread placement group. A spread placement group "
                "can have up to seven instances per Availability Zone."
            )
            return "InsufficientInstanceCapacity", message
        if int(form.get("Placement.PartitionNumber", "0")) > group.partition_count:
            return "InvalidParameterValue", "The partition number is not valid for the placement group."
        return None

    def record_launch(self, instance_ids: Iterable[str], form: Form) -> None:
        """Record new instances as members of the launch's placement group, if it has one."""
        group = self._groups_by_id.get(form.get("Placement.GroupId", ""))
        if group is None:
            return
        for instance_id in instance_ids:
            # Choose within the loop, so that the instances of one launch spread over the partitions.
            partition = int(form.get("Placement.PartitionNumber", self._emptiest_partition(group)))
            self._membership_by_instance[instance_id] = _Membership(group, partition)

    def with_placement_groups(self, response: AwsResponse) -> AwsResponse:
        """Return a DescribeInstances response with each instance's placement group added."""
        if response.status != OK or not self._membership_by_instance:
            return response
        root = parse_xml(response)
        for item in descendants(root, "item"):
            children = {local_name(child): child for child in item}
            membership = self._membership_by_instance.get(child_text(item, "instanceId"))
            # Every list in the response consists of <item> elements. Only those of instances have a placement.
            if membership is not None and "placement" in children:
                _write_membership(children["placement"], membership)
        return with_xml_body(response, root)

    def _live_members(self, group: SimulatedPlacementGroup) -> dict[str, _Membership]:
        """Return the memberships of the group's pending and running instances, by instance ID."""
        instances = moto_backends.all_instances(self._region)
        live_ids = {instance.id for instance in instances if instance.state in {"pending", "running"}}
        return {
            instance_id: membership
            for instance_id, membership in self._membership_by_instance.items()
            if instance_id in live_ids and membership.group is group
        }

    def _count_members_by_zone(self, group: SimulatedPlacementGroup) -> Counter[str]:
        members = self._live_members(group)
        instances = moto_backends.all_instances(self._region)
        return Counter(instance.placement.zone for instance in instances if instance.id in members)

    def _emptiest_partition(self, group: SimulatedPlacementGroup) -> int:
        counts = Counter(membership.partition for membership in self._live_members(group).values())
        partitions = range(1, group.partition_count + 1)
        return min(partitions, key=lambda partition: counts[partition], default=_NO_PARTITION)


def _unknown_group(id_or_name: str) -> Rejection:
    return "InvalidPlacementGroup.Unknown", f"The placement group '{id_or_name}' is unknown."


def _write_membership(placement: ET.Element, membership: _Membership) -> None:
    """Write the group and partition into an instance's ``placement`` element, replacing what moto has put there."""
    remove_children(placement, "groupName", "groupId", "partitionNumber")
    placement.extend(text_elements({"groupName": membership.group.name, "groupId": membership.group.id}))
    if membership.partition != _NO_PARTITION:
        placement.append(element("partitionNumber", text=str(membership.partition)))


def _group_elements(group: SimulatedPlacementGroup) -> list[ET.Element]:
    fields = {"groupName": group.name, "groupId": group.id, "strategy": group.strategy, "state": "available"}
    if group.partition_count:
        fields["partitionCount"] = str(group.partition_count)
    return text_elements(fields)
