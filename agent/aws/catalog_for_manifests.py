"""Provides instance types without calling AWS: the shipped table, in the zones that the manifests name.

Every zone is assumed to offer every type. The table's prices are those of a single region.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from agent.aws.bundled_instance_types import PriceTable, price_table, shipped_catalog
from agent.core.provisioning.instance_types import Market, instance_types
from agent.core.scheduling.requirements import Requirements, normalized_labels
from agent.model import names
from agent.model.ec2 import Image, InstanceType, InstanceTypeFacts, NodeClass, Subnet
from agent.model.kubernetes import Node, NodeClaim, NodePool
from agent.model.names import Zone
from agent.model.volumes import Volume

_REGION: Final = re.compile(r"([a-z]{2,}(?:-[a-z]+)+-[0-9]+)")
_ZONE_ID: Final = re.compile(r"-az[0-9]+$")
_SUFFIXES: Final = ("a", "b", "c")
"""Zones that nearly every region has; used if the files name none."""


class ShippedTypes(msgspec.Struct, frozen=True):
    """The instance types and prices that ship with Joinery, applied to some zones of one region."""

    zones: tuple[Zone, ...]
    region: str
    table: PriceTable
    assumed: bool = False
    """Whether the zones are a guess: the region's first three, because the manifests name none."""

    def instance_types(self, node_class: NodeClass) -> tuple[InstanceType, ...]:
        """Return the instance types, with resources and offerings computed for this node class.

        Every type is assumed to be offered in every zone.
        """
        market = self.table.market(dict.fromkeys(self.table.on_demand, self.zones))
        market = msgspec.structs.replace(market, region=self.region)
        return types_of_class(shipped_catalog().types, market, node_class)


def types_of_class(
    facts: Sequence[InstanceTypeFacts], market: Market, node_class: NodeClass
) -> tuple[InstanceType, ...]:
    """Return the instance types that this node class can use, with their allocatable resources and offerings.

    A class whose status lists no subnets may use every zone. A class whose status lists no images may use every
    architecture.
    """
    subnets = node_class.subnets
    if not subnets:
        subnets = tuple(
            Subnet(f"zone-{z}", z, z if _ZONE_ID.search(z) else "")
            for z in sorted({z for offered in market.zones.values() for z in offered})
        )
    images = node_class.images or tuple(Image(f"any-{a}", architecture=a) for a in ("amd64", "arm64"))
    anywhere = msgspec.structs.replace(node_class, subnets=subnets, images=images)
    if not node_class.kubelet.expressions:
        return instance_types(facts, market, anywhere)
    from agent.manifests.kinds.ec2nodeclass_to_model import kubelet_of_type  # noqa: PLC0415 - loads pydantic, which snapshots do not need

    return instance_types(facts, market, anywhere, kubelet_of_type)


def shipped_types(zones: Iterable[Zone], region: str) -> ShippedTypes:
    """Return the instance types and prices that ship with Joinery, for these zones.

    If no zones are given, zones a, b and c of ``region`` are assumed.
    """
    named = tuple(sorted(set(zones)))
    chosen = named or tuple(Zone(region + suffix) for suffix in _SUFFIXES)
    regions = sorted({m[1] for z in chosen if (m := _REGION.match(z)) is not None})
    only = regions[0] if len(regions) == 1 else ""
    return ShippedTypes(chosen, only, price_table(only or ", ".join(regions) or region), assumed=not named)


def zones(
    pools: Iterable[NodePool],
    classes: Iterable[NodeClass],
    nodes: Iterable[Node | NodeClaim],
    volumes: Iterable[Volume],
) -> frozenset[Zone]:
    """Return every zone that a NodePool, EC2NodeClass, node or volume names.

    A zone ID is translated to a zone name through the classes' subnets. If no subnet has that ID, the ID itself is
    returned as a zone.
    """
    requirements = [Requirements.of(pool.requirements) for pool in pools]
    requirements += [Requirements.of(term) for volume in volumes for term in volume.terms]
    found = {zone for entries in requirements for zone in entries.get(names.ZONE).distinct()}
    subnets = [subnet for node_class in classes for subnet in node_class.subnets]
    found |= {subnet.zone for subnet in subnets}
    ids = {zone_id for entries in requirements for zone_id in entries.get(names.ZONE_ID).distinct()}
    found |= ids - {subnet.zone_id for subnet in subnets}
    found |= {normalized_labels(node.meta.labels).get(names.ZONE, "") for node in nodes}
    return frozenset(Zone(zone) for zone in found if zone)
