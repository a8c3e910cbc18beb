"""Simulates placement groups, which moto lacks: which launches they accept, and which instances are in them.

As in EC2, a cluster group stays in one zone and takes no burstable types. A spread group takes seven instances per
zone. A partition group puts an instance into its emptiest partition, unless the launch names one.
"""

import uuid
from collections import Counter
from collections.abc import Iterable
from typing import Final
from xml.etree import ElementTree as ET

import msgspec

from agent.sim.aws import moto_backends
from agent.sim.aws.query_protocol import AwsResponse, Form, document, element, local_name, query_error

OK = 200
MOST_SPREAD: Final = 7
"""The maximum number of instances of one spread group in one zone."""
_UNKNOWN: Final = "InvalidPlacementGroup.Unknown"


class SimulatedPlacementGroup(msgspec.Struct):
    """A placement group."""

    id: str
    name: str
    strategy: str
    partitions: int


class SimulatedPlacementGroups:
    """The placement groups of a region. Every method is called with the layer's lock held."""

    def __init__(self, region: str) -> None:
        self._region = region
        self._groups: dict[str, SimulatedPlacementGroup] = {}
        """The groups, by ID."""
        self._membership: dict[str, tuple[SimulatedPlacementGroup, int]] = {}
        """The group and partition of each instance, by instance ID."""

    def create(self, form: Form) -> AwsResponse:
        """Answer CreatePlacementGroup."""
        strategy, partitions = form.get("Strategy", "cluster"), int(form.get("PartitionCount", "0"))
        made = SimulatedPlacementGroup(f"pg-{uuid.uuid4().hex[:17]}", form["GroupName"], strategy, partitions)
        self._groups[made.id] = made
        return document("CreatePlacementGroup", element("placementGroup", *_group_elements(made)))

    def clear(self) -> None:
        """Forget all groups and their members."""
        self._groups.clear()
        self._membership.clear()

    def described(self, form: Form) -> AwsResponse:
        """Answer DescribePlacementGroups with the named groups, or with all if none is named."""
        named = [v for k, v in sorted(form.items()) if k.startswith(("GroupId.", "GroupName."))]
        known = {key: made for made in self._groups.values() for key in (made.id, made.name)}
        if unknown := [name for name in named if name not in known]:
            return query_error(_UNKNOWN, f"The placement group '{unknown[0]}' is unknown.")
        found = [known[name] for name in named] if named else [*self._groups.values()]
        items = (element("item", *_group_elements(made)) for made in found)
        return document("DescribePlacementGroups", element("placementGroupSet", *items))

    def refusal(self, form: Form, zone: str) -> tuple[str, str] | None:
        """Return EC2's error code and message if the launch's placement group cannot take it, else None."""
        if not (name := form.get("Placement.GroupId", "")):
            return None
        group = self._groups.get(name)
        if group is None:
            return _UNKNOWN, f"The placement group '{name}' is unknown."
        kind, zones = form.get("InstanceType", ""), self._count_by_zone(group)
        if group.strategy not in moto_backends.placement_strategies(kind):
            return "InvalidParameterCombination", f"Placement groups may not be used with instances of type '{kind}'."
        if group.strategy == "cluster" and (other := zones.keys() - {zone}):
            message = f"The placement group '{group.name}' is in use in another availability zone: {min(other)}"
            return "InvalidPlacementGroup.InUse", message
        if group.strategy == "spread" and zones[zone] + int(form.get("MaxCount", "1")) > MOST_SPREAD:
            message = "You've reached the limit of instances in this spread placement group. A spread placement group "
            return "InsufficientInstanceCapacity", f"{message}can have up to seven instances per Availability Zone."
        if int(form.get("Placement.PartitionNumber", "0")) > group.partitions:
            return "InvalidParameterValue", "The partition number is not valid for the placement group."
        return None

    def launched(self, instances: Iterable[str], form: Form) -> None:
        """Record new instances as members of the launch's placement group, if any, each with a partition."""
        group = self._groups.get(form.get("Placement.GroupId", ""))
        if group is None:
            return
        for instance in instances:
            taken = Counter(partition for other, partition in self._live_members().values() if other is group)
            emptiest = min(range(1, group.partitions + 1), key=lambda n: taken[n], default=0)
            self._membership[instance] = group, int(form.get("Placement.PartitionNumber", emptiest))

    def shown(self, answer: AwsResponse) -> AwsResponse:
        """Return a DescribeInstances answer with each instance's placement group added."""
        if answer.status != OK or not self._membership:
            return answer
        root = ET.fromstring(answer.body)  # noqa: S314 - moto's own XML
        for item in (e for e in root.iter() if local_name(e) == "item"):
            fields = {local_name(child): child for child in item}
            instance = fields["instanceId"].text or "" if "instanceId" in fields else ""
            if instance in self._membership and "placement" in fields:
                _set_placement(fields["placement"], *self._membership[instance])
        return AwsResponse(OK, ET.tostring(root, encoding="utf-8"), answer.content_type)

    def _live_members(self) -> dict[str, tuple[SimulatedPlacementGroup, int]]:
        live = {i.id for i in moto_backends.instances_of(self._region) if i.state in {"pending", "running"}}
        return {instance: where for instance, where in self._membership.items() if instance in live}

    def _count_by_zone(self, group: SimulatedPlacementGroup) -> Counter[str]:
        """Count the group's pending and running instances in each zone."""
        members = {instance for instance, (other, _) in self._live_members().items() if other is group}
        return Counter(i.placement.zone for i in moto_backends.instances_of(self._region) if i.id in members)


def _set_placement(placement: ET.Element, group: SimulatedPlacementGroup, partition: int) -> None:
    """Write the group and partition into an instance's ``placement`` element, replacing any earlier ones."""
    for old in [e for e in placement if local_name(e) in {"groupName", "groupId", "partitionNumber"}]:
        placement.remove(old)
    placement.extend([element("groupName", text=group.name), element("groupId", text=group.id)])
    if partition:
        placement.append(element("partitionNumber", text=str(partition)))


def _group_elements(made: SimulatedPlacementGroup) -> list[ET.Element]:
    fields = {"groupName": made.name, "groupId": made.id, "strategy": made.strategy, "state": "available"}
    fields |= {"partitionCount": str(made.partitions)} if made.partitions else {}
    return [element(k, text=v) for k, v in fields.items()]
