"""Local disks and the attachments of volumes, with EC2's real instance types."""

from typing import Any

import msgspec
import pytest

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.core.decide import decide
from agent.core.provisioning.instance_types import MarketData, build_instance_types
from agent.model import names
from agent.model.ec2 import InstanceType, NetworkInterface
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node, Pod
from agent.model.names import ClassName, InstanceTypeName
from agent.model.plan import Plan
from agent.model.resources import Resources
from agent.model.volumes import PersistentVolumeClaim, StorageClass, VolumeProperties
from tests.build import GIB, NOW, ZONE_A, amounts, meta, node_class, pod, snapshot

LOCAL = StorageClass(meta("local"), "lis.csi.aws.com", late=True)


def offered(*kinds: str, **of_class: Any) -> tuple[InstanceType, ...]:
    """Return the types, each dearer than the one before."""
    prices = {InstanceTypeName(name): (number + 1) * 10**8 for number, name in enumerate(kinds)}
    return build_instance_types(
        load_bundled_catalog().types, MarketData(dict.fromkeys(prices, (ZONE_A,)), prices), node_class(**of_class)
    )


def world(kinds: tuple[str, ...], *pods: Pod, **of_class: Any) -> Snapshot:
    claims = (
        PersistentVolumeClaim(
            meta(name, namespace="default"), storage_class="local", traits=VolumeProperties(300 * GIB)
        )
        for one in pods
        for name in one.claims
    )
    return snapshot(
        pods=pods,
        classes=(node_class(**of_class),),
        instance_types={ClassName("default"): offered(*kinds, **of_class)},
        storage_classes=(LOCAL,),
        volume_claims=tuple(claims),
    )


def cache(number: int, node: str = "") -> Pod:
    return pod(f"cache-{number}", claims=(f"data-{number}",), node=node)


def why(plan: Plan) -> str:
    [refusal] = plan.scheduling_failures
    return refusal.reasons[0][1].message


def test_local_disk_volumes_get_instance_types_with_large_enough_disks() -> None:
    # Without disks, with disks that the driver does not support, with 237 GB, with 474 GB.
    asked = world(("m6i.2xlarge", "i3en.large", "m6id.xlarge", "m6id.2xlarge"), cache(0), cache(1))
    plan = decide(asked)
    assert [launch.instance_types for launch in plan.launches] == [("m6id.2xlarge",)] * 2
    assert all(launch.draft.requests.extended == () for launch in plan.launches), "no node reports them"
    claims = tuple(launch.draft.to_nodeclaim(NOW) for launch in plan.launches)
    assert decide(msgspec.structs.replace(asked, claims=claims)).launches == ()


@pytest.mark.parametrize(
    ("kind", "running", "launches"), [("m6i.2xlarge", 0, 1), ("m6id.2xlarge", 0, 0), ("m6id.2xlarge", 1, 1)]
)
def test_local_disk_volume_fits_only_on_a_node_with_free_local_disks(kind: str, running: int, launches: int) -> None:
    node = Node(meta("fixed", labels={names.INSTANCE_TYPE: kind}), allocatable=amounts("8", "30Gi", pods="9"))
    asked = world(("m6i.2xlarge", "m6id.2xlarge"), cache(0), *[cache(1, "fixed")][:running])
    assert len(decide(msgspec.structs.replace(asked, nodes=(node,))).launches) == launches


def test_local_disks_used_by_the_kubelet_are_not_available_for_volumes() -> None:
    advice = "If the EC2NodeClass sets instanceStorePolicy, unset it"
    assert advice in why(decide(world(("m6id.2xlarge",), cache(0), local_disks=True)))


def test_local_disks_are_advised_before_a_larger_root_disk_if_they_would_do() -> None:
    sort = pod(requests=amounts() + Resources(ephemeral_storage_bytes=500 * GIB))
    assert "instanceStorePolicy: RAID0" in why(decide(world(("i3en.large",), sort)))
    assert len(decide(world(("i3en.large",), sort, local_disks=True)).launches) == 1
    assert "larger root disk" in why(decide(world(("m6i.large", "m6id.2xlarge"), sort)))


@pytest.mark.parametrize(("kind", "alone", "beside_two"), [("r5.4xlarge", 26, 24), ("m7i.4xlarge", 31, 31)])
def test_extra_network_interfaces_reduce_ebs_attachments_on_types_with_a_shared_limit(
    kind: str, alone: int, beside_two: int
) -> None:
    three = tuple(NetworkInterface(0, device) for device in range(3))
    assert offered(kind)[0].ebs_attachments == alone
    assert offered(kind, network_interfaces=three)[0].ebs_attachments == beside_two
