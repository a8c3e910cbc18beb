"""Helpers that test_moves.py shares with other tests."""

import msgspec

from agent.model.ec2 import InstanceType, Offering
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod, VolumeAttachment
from agent.model.names import ClassName
from agent.model.volumes import AttachLimits, PersistentVolume, PersistentVolumeClaim, StorageClass
from tests.build import TYPES, ZONE_A, ZONE_C, instance_type, meta
from tests.core.disruption.rules_disruption_helpers import Own, own, running, small, world

EBS = "ebs.csi.aws.com"


def database(name: str) -> Pod:
    return small(name, claims=(name,))


def disks(*nodes: Own, limit: int, attached: bool) -> Snapshot:
    """Nodes that attach so many volumes, each of their pods with one of its own."""
    mounted = [(pod.meta.name, there.node.name) for there in nodes for pod in there.pods if pod.claims]
    return world(
        *nodes,
        instance_types={ClassName("default"): TYPES[:1]},
        volumes=tuple(PersistentVolume(meta(f"pv-{name}"), EBS, f"vol-{name}") for name, _ in mounted),
        volume_claims=tuple(PersistentVolumeClaim(meta(n, namespace="default"), f"pv-{n}", "gp3") for n, _ in mounted),
        storage_classes=(StorageClass(meta("gp3"), provisioner=EBS, late=True),),
        attach_limits=tuple(AttachLimits(meta(there.node.name), there.node.name, {EBS: limit}) for there in nodes),
        attachments=tuple(VolumeAttachment(meta(f"va-{n}"), at, f"pv-{n}") for n, at in mounted if attached),
    )


def spot(name: str, **prices: float) -> InstanceType:
    kind = instance_type(name, 4, 16, 0.0)
    zones = {"a": ZONE_A, "c": ZONE_C}
    return msgspec.structs.replace(
        kind, offerings=tuple(Offering(zones[zone], "spot", round(price * 1e9)) for zone, price in prices.items())
    )


def dear(*kinds: InstanceType) -> Snapshot:
    """A node for $0.45/h, and what else there is."""
    own_kind = instance_type("t3.xlarge", 4, 16, 0.45, zones=(ZONE_A,))
    there = own(1, running("a", cpu="700m", memory="256Mi"), kind="t3.xlarge")
    return world(there, instance_types={ClassName("default"): (own_kind, *kinds)})
