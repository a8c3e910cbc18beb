"""Placement groups: selecting one, launching into it, and capacity errors that apply to that group only."""

from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from agent.aws import errors
from agent.aws.create_fleet import FleetResponse
from agent.aws.launch_templates import template_content
from agent.aws.nodeclass_resolution import NodeClassResolver, ResolvedClass
from agent.aws.offerings_to_avoid import avoid_after_capacity_error
from agent.model.ec2 import LaunchRequest, PlacementGroup
from agent.model.names import ClassName
from tests.sim.aws.server import ZONE_A, ZONE_C, World, class_spec

NOW = datetime(2026, 12, 21, 9, 0, tzinfo=UTC)


@pytest.fixture(autouse=True)
def made(world: World) -> None:
    ec2 = world.session.client("ec2")
    ec2.create_placement_group(GroupName="near", Strategy="cluster")
    ec2.create_placement_group(GroupName="apart", Strategy="spread")
    ec2.create_placement_group(GroupName="parted", Strategy="partition", PartitionCount=3)


def resolve(world: World, **selector: str) -> ResolvedClass:
    return NodeClassResolver(world.session).resolve(class_spec(placementGroupSelector=selector or None), (), ())


def group(world: World, name: str) -> PlacementGroup:
    found = resolve(world, name=name).placement_group
    assert found is not None
    return found


def said(resolved: ResolvedClass) -> tuple[str, str]:
    [condition] = [c for c in resolved.conditions if c.type == "PlacementGroupReady"]
    return condition.status, condition.reason


def request(world: World, name: str, *zones: str, kind: str = "m5.large", partition: int = 0) -> LaunchRequest:
    into = group(world, name)
    resolved = msgspec.structs.replace(world.resolved(), placement_group=into)
    content = template_content(class_spec(), resolved, ClassName("default"), "#!/bin/sh\n")
    if partition:
        content = msgspec.structs.replace(content, partition=partition)
    template_id, version = world.templates.ensure(content)
    asked = world.request(*(world.override(kind, zone) for zone in zones))
    return msgspec.structs.replace(asked, template_id=template_id, template_version=version, placement_group=into.id)


def launch(world: World, asked: LaunchRequest, number: int = 0) -> FleetResponse:
    return world.ec2.create_fleet(asked, world.token(str(number)))


def placement(world: World, answer: FleetResponse) -> dict[str, object]:
    assert answer.instance is not None
    shown = world.session.client("ec2").describe_instances(InstanceIds=[answer.instance.id])
    return dict(shown["Reservations"][0]["Instances"][0]["Placement"])


def test_a_group_is_found_by_name_and_by_id(world: World) -> None:
    parted = group(world, "parted")
    assert (parted.name, parted.strategy, parted.partitions) == ("parted", "partition", 3)
    assert resolve(world, id=parted.id).placement_group == parted


def test_a_class_whose_group_does_not_exist_is_not_ready(world: World) -> None:
    resolved = resolve(world, name="nowhere")
    assert said(resolved) == ("False", "PlacementGroupNotFound")
    assert not resolved.ready


def test_ec2_is_not_called_without_placement_group_selector(world: World) -> None:
    resolved = resolve(world)
    assert (resolved.placement_group, said(resolved)) == (None, ("True", "PlacementGroupReady"))
    assert world.server.calls("DescribePlacementGroups") == []


def test_instances_are_launched_into_the_group_and_the_partition(world: World) -> None:
    near = placement(world, launch(world, request(world, "near", ZONE_A)))
    assert (near["GroupId"], near["GroupName"]) == (group(world, "near").id, "near")
    third = launch(world, request(world, "parted", ZONE_A, partition=3), 1)
    assert placement(world, third)["PartitionNumber"] == 3
    assert third.instance is not None
    machine = world.ec2.get_instance(third.instance.id)
    assert machine is not None
    assert machine.partition == 3


def test_full_spread_group_excludes_all_types_only_in_that_group_and_zone(world: World) -> None:
    asked = request(world, "apart", ZONE_A)
    for number in range(7):
        assert launch(world, asked, number).instance is not None
    answer = launch(world, asked, 7)
    assert isinstance(answer.failure, errors.CapacityUnavailable)
    [refused] = avoid_after_capacity_error(asked, answer.errors[0], NOW)
    assert (refused.capacity_type, refused.instance_type, refused.zone) == ("", "", ZONE_A)
    assert refused.placement_group == group(world, "apart").id
    assert launch(world, request(world, "apart", ZONE_A, ZONE_C), 8).instance is not None


def test_cluster_placement_group_rejects_launch_in_second_zone(world: World) -> None:
    launch(world, request(world, "near", ZONE_A))
    asked = request(world, "near", ZONE_C)
    answer = launch(world, asked, 1)
    assert isinstance(answer.failure, errors.CapacityUnavailable)
    [refused] = avoid_after_capacity_error(asked, answer.errors[0], NOW + timedelta(minutes=3))
    assert (refused.zone, refused.placement_group) == (ZONE_C, group(world, "near").id)


def test_capacity_error_in_group_excludes_offering_only_for_that_group(world: World) -> None:
    world.server.ask("/_capacity", {f"m5.large/{ZONE_A}/on-demand": 0})
    asked = request(world, "near", ZONE_A)
    [refused] = avoid_after_capacity_error(asked, launch(world, asked).errors[0], NOW)
    assert (refused.instance_type, refused.placement_group) == ("m5.large", group(world, "near").id)


def test_a_burstable_type_cannot_be_in_a_cluster_group(world: World) -> None:
    answer = launch(world, request(world, "near", ZONE_A, kind="t3.medium"))
    assert isinstance(answer.failure, errors.Invalid)
    assert launch(world, request(world, "apart", ZONE_A, kind="t3.medium"), 1).instance is not None
