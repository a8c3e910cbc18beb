"""Provides instance types and prices to commands that work without AWS, such as `joinery plan` on manifest files.

The types and prices come from the table that is bundled with Joinery (``agent.aws.bundled_instance_types``). Its prices
are those of a single region, and it knows no zones. So the zones are collected from the user's manifests, and every
zone is assumed to offer every type.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.aws.price_table import PriceTable, bundled_price_table
from agent.core.provisioning.instance_types import MarketData, build_instance_types
from agent.core.scheduling.requirements import Requirements, normalized_labels
from agent.model import names
from agent.model.ec2 import Image, InstanceType, InstanceTypeFacts, NodeClass, Subnet
from agent.model.kubernetes import Node, NodeClaim, NodePool
from agent.model.names import Zone
from agent.model.volumes import PersistentVolume

_REGION_OF_ZONE: Final = re.compile(r"([a-z]{2,}(?:-[a-z]+)+-[0-9]+)")
"""Finds ``us-east-1`` at the start of a zone name such as ``us-east-1a``."""
_ZONE_ID_SUFFIX: Final = re.compile(r"-az[0-9]+$")
"""Tells a zone ID, such as ``use1-az1``, from a zone name."""
_DEFAULT_ZONE_SUFFIXES: Final = ("a", "b", "c")
"""The zones that nearly every region has. They are used if the manifests name none."""


class BundledInstanceTypes(msgspec.Struct, frozen=True):
    """The bundled instance types and prices, for a given set of zones."""

    zones: tuple[Zone, ...]
    region: str
    """The region of the zones, or "" if their names show no region or several."""
    table: PriceTable
    assumed: bool = False
    """Whether the zones are a guess: the region's first three, because the manifests name none."""

    def instance_types(self, node_class: NodeClass) -> tuple[InstanceType, ...]:
        """Return the instance types, with resources and offerings computed for this node class.

        Every type is assumed to be offered in every zone.
        """
        zones_by_type = dict.fromkeys(self.table.on_demand, self.zones)
        market = self.table.market(zones_by_type)
        # The table's region may be a fallback or a list of regions; see ``bundled_types_for_zones``.
        market = msgspec.structs.replace(market, region=self.region)
        return types_of_class(load_bundled_catalog().types, market, node_class)


def types_of_class(
    facts: Sequence[InstanceTypeFacts], market: MarketData, node_class: NodeClass
) -> tuple[InstanceType, ...]:
    """Return the instance types that this node class can use, with their allocatable resources and offerings.

    A manifest from a file usually has no status. A class without subnets in its status may use every zone of
    ``market``, and a class without images may use both architectures.
    """
    completed_class = msgspec.structs.replace(
        node_class,
        subnets=node_class.subnets or _placeholder_subnets(market),
        images=node_class.images or _placeholder_images(),
    )
    if not node_class.kubelet.expressions:
        return build_instance_types(facts, market, completed_class)

    # This import loads pydantic, which a plan from a saved snapshot does not otherwise need.
    from agent.manifests.kinds.kubelet_prediction import kubelet_of_type  # noqa: PLC0415

    return build_instance_types(facts, market, completed_class, kubelet_of_type)


def _placeholder_subnets(market: MarketData) -> tuple[Subnet, ...]:
    """Return a made-up subnet for each zone that offers any instance type."""
    all_zones: set[Zone] = set()
    for offering_zones in market.zones.values():
        all_zones.update(offering_zones)

    subnets = []
    for zone in sorted(all_zones):
        # ``collect_zones`` returns a zone ID as a zone if it cannot find the zone's name.
        zone_id = zone if _ZONE_ID_SUFFIX.search(zone) else ""
        subnets.append(Subnet(f"zone-{zone}", zone, zone_id))
    return tuple(subnets)


def _placeholder_images() -> tuple[Image, ...]:
    return tuple(Image(f"any-{architecture}", architecture=architecture) for architecture in ("amd64", "arm64"))


def bundled_types_for_zones(zones: Iterable[Zone], region: str) -> BundledInstanceTypes:
    """Return the bundled instance types and prices for these zones.

    If no zones are given, zones a, b and c of ``region`` are assumed. Otherwise the region is taken from the zones'
    names, and ``region`` applies to the prices only if the names show none.
    """
    given_zones = tuple(sorted(set(zones)))
    default_zones = tuple(Zone(region + suffix) for suffix in _DEFAULT_ZONE_SUFFIXES)
    chosen_zones = given_zones or default_zones

    matches = (_REGION_OF_ZONE.match(zone) for zone in chosen_zones)
    regions = sorted({match[1] for match in matches if match is not None})
    return BundledInstanceTypes(
        zones=chosen_zones,
        region=regions[0] if len(regions) == 1 else "",
        # Several regions are joined into a label for messages. It equals no region, so the table is inexact.
        table=bundled_price_table(", ".join(regions) or region),
        assumed=not given_zones,
    )


def collect_zones(
    pools: Iterable[NodePool],
    classes: Iterable[NodeClass],
    nodes: Iterable[Node | NodeClaim],
    volumes: Iterable[PersistentVolume],
) -> frozenset[Zone]:
    """Return every zone that a NodePool, EC2NodeClass, node or volume names.

    A zone ID is translated to a zone name through the classes' subnets. If no subnet has that ID, the ID itself is
    returned as a zone.
    """
    all_requirements = [Requirements.of(pool.requirements) for pool in pools]
    for volume in volumes:
        all_requirements += [Requirements.of(term) for term in volume.terms]
    subnets: list[Subnet] = []
    for node_class in classes:
        subnets += node_class.subnets

    zone_names: set[str] = set()
    zone_ids: set[str] = set()
    for requirements in all_requirements:
        zone_names.update(requirements.get(names.ZONE).listed_values())
        zone_ids.update(requirements.get(names.ZONE_ID).listed_values())

    zone_names |= {subnet.zone for subnet in subnets}
    zone_names |= zone_ids - {subnet.zone_id for subnet in subnets}
    zone_names |= {normalized_labels(node.meta.labels).get(names.ZONE, "") for node in nodes}
    return frozenset(Zone(zone) for zone in zone_names if zone)
