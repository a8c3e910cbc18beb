"""How the kubelet settings and disks of an EC2NodeClass determine an instance type's allocatable resources."""

from typing import Any

import pytest

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.core.decide import decide
from agent.core.provisioning.instance_types import MarketData, build_instance_types
from agent.model.ec2 import Image, InstanceType, KubeletSettings
from agent.model.names import ClassName, InstanceTypeName
from agent.model.plan import Plan
from agent.model.resources import Resources
from tests.build import GIB, ZONE_A, node_class, pod, snapshot

NAME = InstanceTypeName("m5.large")
MIB = 1 << 20


def offered(
    kubelet: KubeletSettings = KubeletSettings(),  # noqa: B008 - frozen
    name: InstanceTypeName = NAME,
    **fields: Any,
) -> tuple[InstanceType, ...]:
    market = MarketData(zones={name: (ZONE_A,)}, on_demand={name: 100_000_000})
    return build_instance_types(load_bundled_catalog().types, market, node_class(kubelet=kubelet, **fields))


def planned(kubelet: KubeletSettings, count: int, cpu: str = "10m", memory: str = "1Mi") -> Plan:
    pods = tuple(pod(f"w{n}", cpu=cpu, memory=memory) for n in range(count))
    return decide(snapshot(pods=pods, instance_types={ClassName("default"): offered(kubelet)}))


@pytest.mark.parametrize(
    ("kubelet", "most"),
    [
        (KubeletSettings(), 110),
        (KubeletSettings(max_pods=20), 20),
        (KubeletSettings(pods_per_core=8), 16),
        (KubeletSettings(max_pods=10, pods_per_core=8), 10),
        (KubeletSettings(max_pods=30, pods_per_core=0), 30),
    ],
)
def test_a_node_takes_as_many_pods_as_max_pods_and_pods_per_core_allow(kubelet: KubeletSettings, most: int) -> None:
    (kind,) = offered(kubelet)
    assert kind.allocatable.pods == most
    assert len(planned(kubelet, most).launches) == 1
    assert len(planned(kubelet, most + 1).launches) == 2


def test_reserved_resources_are_subtracted_from_allocatable() -> None:
    assert len(planned(KubeletSettings(), 1, cpu="2", memory="1Gi").launches) == 1
    reserved = KubeletSettings(kube_reserved=Resources(cpu_milli=70), system_reserved=Resources(memory_bytes=GIB))
    assert planned(reserved, 1, cpu="2", memory="1Gi").launches == ()
    assert len(planned(reserved, 1, cpu="1930m", memory="1Gi").launches) == 1
    whole, less = offered()[0].allocatable, offered(reserved)[0].allocatable
    assert whole.memory_bytes - less.memory_bytes == GIB


@pytest.mark.parametrize(("threshold", "kept"), [("100Mi", 100 * MIB), ("0", 0), ("1Gi", GIB)])
def test_eviction_threshold_is_subtracted_from_allocatable(threshold: str, kept: int) -> None:
    (kind,) = offered(KubeletSettings(eviction_memory=threshold))
    assert kind.capacity.memory_bytes - kind.allocatable.memory_bytes == kept


def test_percentage_eviction_threshold_is_relative_to_capacity() -> None:
    (kind,) = offered(KubeletSettings(eviction_memory="10%"))
    assert kind.overhead.memory_bytes == -(-kind.capacity.memory_bytes // 10)


def test_nodeclass_disks_reduce_the_available_ebs_attachments() -> None:
    assert offered()[0].ebs_attachments == 26
    assert offered(volumes=3)[0].ebs_attachments == 24


def test_the_root_disk_is_the_ephemeral_storage() -> None:
    (kind,) = offered(root_volume_bytes=50 * GIB)
    assert kind.capacity.ephemeral_storage_bytes == 50 * GIB


@pytest.mark.parametrize(
    ("name", "gigabytes"),
    [
        ("m5d.large", 75 * 0.97),
        ("i3en.24xlarge", 8 * 7500 * 0.97),
        # It has no disk of its own; the others' are not NVMe, and nobody attaches them.
        ("m5.large", 50),
        ("c3.large", 50),
    ],
)
def test_local_disks_are_the_ephemeral_storage_if_the_nodeclass_enables_them(name: str, gigabytes: float) -> None:
    about = {"name": InstanceTypeName(name), "root_volume_bytes": 50 * 10**9}
    (kind,), (without,) = offered(local_disks=True, **about), offered(**about)
    assert kind.capacity.ephemeral_storage_bytes == round(gigabytes * 10**9)
    assert without.capacity.ephemeral_storage_bytes == 50 * 10**9


@pytest.mark.parametrize(
    ("images", "launched"),
    [
        ([Image("ami-1")], {"m5.large": "ami-1", "m5.xlarge": "ami-1"}),
        ([Image("ami-1", supported_types=("*.xlarge",))], {"m5.xlarge": "ami-1"}),
        ([Image("ami-1", supported_types=("m5.*",), unsupported_types=("m5.large",))], {"m5.xlarge": "ami-1"}),
        ([Image("ami-1", supported_types=("t3.*",))], {}),
        (
            [Image("ami-1", unsupported_types=("m5.large",)), Image("ami-2")],
            {"m5.large": "ami-2", "m5.xlarge": "ami-1"},
        ),
    ],
)
def test_a_launch_names_an_image_only_with_the_instance_types_that_it_allows(
    images: list[Image], launched: dict[str, str]
) -> None:
    prices = {NAME: 100_000_000, InstanceTypeName("m5.xlarge"): 110_000_000}
    market = MarketData(zones=dict.fromkeys(prices, (ZONE_A,)), on_demand=prices)
    with_images = node_class(images=tuple(images))
    types = build_instance_types(load_bundled_catalog().types, market, with_images)

    plan = decide(snapshot(pods=(pod(),), classes=(with_images,), instance_types={ClassName("default"): types}))

    candidates = [candidate for launch in plan.launches for candidate in launch.candidates]
    assert {kind.name for kind in types} == set(launched)
    assert {candidate.instance_type: candidate.image_id for candidate in candidates} == launched
