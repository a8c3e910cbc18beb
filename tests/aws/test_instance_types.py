"""The bundled instance type catalog agrees with what EC2 describes."""

import msgspec
import pytest

from agent.aws import errors
from agent.aws.bundled_instance_types import ENCLAVES_LABEL, INSTANCE_LABEL_PREFIX, load_bundled_catalog
from agent.aws.instance_types import describe_catalog, parse_instance_type
from agent.model.ec2 import InstanceTypeFacts
from tests.sim.aws.server import ZONE_A, World


def test_described_instance_types_match_bundled_catalog(world: World) -> None:
    shipped = {f.name: f for f in load_bundled_catalog().types}
    described = describe_catalog(world.session)
    assert len(described.types) > 50
    for facts in described.types:
        assert facts == shipped[facts.name]


def test_every_type_has_zones_and_they_differ(world: World) -> None:
    catalog = describe_catalog(world.session)
    assert set(catalog.zones) == {f.name for f in catalog.types}
    assert len(set(catalog.zones.values())) > 1
    assert all(ZONE_A[:-1] == z[:-1] for zones in catalog.zones.values() for z in zones)


def test_all_pages_of_instance_types_are_read(world: World) -> None:
    whole = describe_catalog(world.session)
    world.server.ask("/_pages", {"limit": 30})
    assert describe_catalog(world.session) == whole


def test_an_account_on_the_free_plan_has_only_the_types_that_it_may_launch(world: World) -> None:
    world.server.ask("/_account", {"plan": "FREE"})
    found = {facts.name for facts in describe_catalog(world.session).types}
    assert found == {"t3.micro", "t3.small", "t4g.micro", "t4g.small"}


def test_all_types_are_listed_if_account_plan_cannot_be_read(world: World) -> None:
    world.server.ask("/_account", {"plan": "FREE"})
    world.server.fault("GetAccountPlanState", code="AccessDeniedException", times=-1)
    assert len(describe_catalog(world.session).types) > 50


def test_failed_page_raises_error_instead_of_returning_partial_catalog(world: World) -> None:
    world.server.fault("DescribeInstanceTypeOfferings", code="UnauthorizedOperation", status=403, times=-1)
    with pytest.raises(errors.Denied, match="ec2:DescribeInstanceTypeOfferings"):
        describe_catalog(world.session)


def test_instance_type_labels_match_karpenter() -> None:
    facts = next(f for f in load_bundled_catalog().types if f.name == "t3.medium")
    assert (facts.vcpus, facts.memory_mib, facts.architectures) == (2, 4096, ("amd64",))
    assert (facts.max_interfaces, facts.ipv4_per_interface) == (3, 6)
    assert {k.removeprefix(INSTANCE_LABEL_PREFIX): v for k, v in facts.labels.items()} == {
        "category": "t",
        "family": "t3",
        "generation": "3",
        "size": "medium",
        "cpu": "2",
        "memory": "4096",
        "capability-flex": "false",
        "tenancy": "default",
        "cpu-manufacturer": "intel",
        "cpu-sustained-clock-speed-mhz": "2500",
        "ebs-bandwidth": "2085",
        "network-bandwidth": "256",
        "encryption-in-transit-supported": "false",
        "hypervisor": "nitro",
        "karpenter.k8s.aws/nitro-sandbox": "false",
    }


@pytest.mark.usefixtures("world")
def test_enclaves_and_nested_virtualization_of_every_shipped_type_are_as_ec2_describes_them() -> None:
    from moto.ec2.models.instance_types import INSTANCE_TYPES  # noqa: PLC0415 - after the server has set it up

    def abilities(facts: InstanceTypeFacts | None) -> tuple[str, bool] | None:
        return facts and (facts.labels[ENCLAVES_LABEL], facts.nested_virtualization)

    known = [facts for facts in load_bundled_catalog().types if facts.name in INSTANCE_TYPES]
    assert len(known) > 1300
    assert [f.name for f in known if abilities(f) != abilities(parse_instance_type(INSTANCE_TYPES[f.name]))] == []


@pytest.mark.parametrize(
    ("name", "devices"),
    [
        ("g5.12xlarge", {"nvidia.com/gpu": 4}),
        ("g4ad.xlarge", {"amd.com/gpu": 1}),
        ("inf2.24xlarge", {"aws.amazon.com/neuron": 6, "aws.amazon.com/neuroncore": 12}),
        ("t3.medium", {}),
    ],
)
def test_extended_resources_use_names_of_vendor_device_plugins(name: str, devices: dict[str, int]) -> None:
    assert dict(next(f for f in load_bundled_catalog().types if f.name == name).extended) == devices


@pytest.mark.parametrize(
    ("name", "category", "generation"),
    [("u-6tb1.metal", "u", "1"), ("m7i-flex.large", "m", "7"), ("r8gd.8xlarge", "r", "8")],
)
def test_category_and_generation_are_read_from_the_name(name: str, category: str, generation: str) -> None:
    info = {
        "InstanceType": name,
        "ProcessorInfo": {"SupportedArchitectures": ["x86_64"]},
        "VCpuInfo": {"DefaultVCpus": 2},
        "MemoryInfo": {"SizeInMiB": 1024},
    }
    facts = parse_instance_type(msgspec.convert(info, dict))  # type: ignore[arg-type]
    assert facts is not None
    labels = facts.labels
    assert (labels[f"{INSTANCE_LABEL_PREFIX}category"], labels[f"{INSTANCE_LABEL_PREFIX}generation"]) == (
        category,
        generation,
    )
    assert labels[f"{INSTANCE_LABEL_PREFIX}capability-flex"] == ("true" if "flex" in name else "false")


@pytest.mark.parametrize(
    "info",
    [
        {},
        {"InstanceType": "x.large"},
        {"InstanceType": "m1.mac", "ProcessorInfo": {"SupportedArchitectures": ["x86_64_mac"]}},
        {"InstanceType": "z9.large", "ProcessorInfo": {"SupportedArchitectures": ["arm64"]}, "VCpuInfo": {}},
    ],
)
def test_unsupported_or_incomplete_instance_type_is_skipped(info: dict[str, object]) -> None:
    assert parse_instance_type(info) is None  # type: ignore[arg-type]


def test_bundled_catalog_is_complete() -> None:
    shipped = load_bundled_catalog()
    assert len(shipped.types) > 1300
    assert (shipped.region, shipped.date) == ("us-east-1", "2026-07")
    assert all(p > 0 for p in shipped.prices_nano_usd.values())
    assert shipped.prices_nano_usd[next(f.name for f in shipped.types if f.name == "t3.medium")] == 41_600_000


@pytest.mark.parametrize(
    ("name", "volumes"),
    [("t3.medium", 27), ("m5d.4xlarge", 25), ("c4.large", 40), ("m7i.48xlarge", 128), ("inf2.48xlarge", 27)],
)
def test_ebs_attachment_limit_matches_ec2_with_one_network_interface(name: str, volumes: int) -> None:
    assert next(f for f in load_bundled_catalog().types if f.name == name).ebs_attachments == volumes


def test_type_without_ebs_attachment_limit_gets_low_default() -> None:
    info = {
        "InstanceType": "z9.large",
        "ProcessorInfo": {"SupportedArchitectures": ["arm64"]},
        "VCpuInfo": {"DefaultVCpus": 2},
        "MemoryInfo": {"SizeInMiB": 1024},
    }
    facts = parse_instance_type(info)  # type: ignore[arg-type]
    assert facts is not None
    assert facts.ebs_attachments == 20
