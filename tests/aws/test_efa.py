"""Multiple network interfaces and EFA adapters are used only on instance types that support them."""

import msgspec
import pytest

from agent.aws import errors
from agent.aws.catalog_for_manifests import bundled_types_for_zones
from agent.aws.create_fleet import FleetResponse
from agent.aws.launch_templates import TemplateContent, interfaces_with_efa, template_content
from agent.manifests.kinds.ec2nodeclass_to_model import network_interfaces
from agent.model import names
from agent.model.names import ClassName
from agent.sim.machines.hardware import capacity_of
from tests.build import node_class
from tests.sim.aws.server import World, class_spec

Listed = list[dict[str, object]]
PRIMARY = {"networkCardIndex": 0, "deviceIndex": 0, "interfaceType": "interface"}


def efa(card: int, device: int = 0) -> dict[str, object]:
    return {"networkCardIndex": card, "deviceIndex": device, "interfaceType": "efa-only"}


def offered(*listed: dict[str, object]) -> dict[str, int]:
    """Types that the class can have, each with its adapters for EFA."""
    wanted = network_interfaces(class_spec(networkInterfaces=listed))
    types = bundled_types_for_zones((), "us-east-1").instance_types(
        node_class(network_interfaces=wanted, subnets=(), images=())
    )
    return {kind.name: kind.capacity.amount(names.EFA_RESOURCE) for kind in types}


def content(world: World, **spec: object) -> TemplateContent:
    return template_content(class_spec(**spec), world.resolved(), ClassName("default"), "#!/bin/sh\n")


def launch(world: World, wanted: TemplateContent, kind: str = "g4dn.8xlarge") -> FleetResponse:
    template_id, version = world.templates.ensure(wanted)
    asked = world.request(world.override(kind))
    asked = msgspec.structs.replace(asked, template_id=template_id, template_version=version)
    return world.ec2.create_fleet(asked, world.token())


def test_efa_capacity_equals_number_of_efa_capable_network_cards() -> None:
    types = offered()
    assert (types["m5.large"], types["g4dn.8xlarge"], types["p4d.24xlarge"], types["p5.48xlarge"]) == (0, 1, 4, 32)


def test_type_without_efa_on_first_card_needs_interfaces_listed_in_nodeclass() -> None:
    assert offered()["p6-b300.48xlarge"] == 0
    assert offered(PRIMARY, efa(1), efa(2))["p6-b300.48xlarge"] == 2


def test_only_types_that_support_nodeclass_interfaces_are_offered() -> None:
    one, four = offered(PRIMARY, efa(0, 1)), offered(PRIMARY, efa(0, 1), efa(1), efa(2), efa(3))
    assert {"g4dn.8xlarge", "p4d.24xlarge"} <= one.keys()
    assert "m5.large" not in one
    assert "p4d.24xlarge" in four
    assert "g4dn.8xlarge" not in four
    assert (set(one.values()), set(four.values())) == ({1}, {4})
    assert "m5.large" in offered(PRIMARY, PRIMARY | {"deviceIndex": 2})
    assert "m5.large" not in offered(PRIMARY, PRIMARY | {"deviceIndex": 3})


def test_ec2_accepts_launch_template_with_efa_interfaces(world: World) -> None:
    wanted = msgspec.structs.replace(
        content(world, associatePublicIPAddress=True), network_interfaces=interfaces_with_efa(1)
    )
    answer = launch(world, wanted)
    assert answer.instance is not None, answer.errors
    [listed] = world.server.ask("/_instances", method="GET")
    assert capacity_of(listed["type"], listed["adapters"]).amount(names.EFA_RESOURCE) == 1, (
        "as the sandbox's node reports it"
    )


def test_ec2_rejects_efa_interfaces_on_unsupported_type(world: World) -> None:
    wanted = msgspec.structs.replace(content(world), network_interfaces=interfaces_with_efa(1))
    assert isinstance(launch(world, wanted, "m5.large").failure, errors.Invalid)


@pytest.mark.parametrize("listed", [(PRIMARY,), (efa(0, 1), PRIMARY), (PRIMARY, PRIMARY | {"deviceIndex": 1})])
def test_instance_gets_network_interfaces_listed_in_nodeclass(world: World, listed: Listed) -> None:
    answer = launch(world, content(world, networkInterfaces=listed))
    assert answer.instance is not None, answer.errors
    shown = world.session.client("ec2").describe_instances(InstanceIds=[answer.instance.id])
    interfaces = shown["Reservations"][0]["Instances"][0]["NetworkInterfaces"]
    assert [[g["GroupId"] for g in one["Groups"]] for one in interfaces] == [[world.group]] * len(listed)
