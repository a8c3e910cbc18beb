"""Reuses an ``OfferingIndex`` across decisions, because building one takes as long as many small decisions.

The indexes are stored on a catalog of instance types. So they last at most as long as that catalog, which is replaced
when a price or the EC2NodeClass changes.
"""

import msgspec
from msgspec.structs import astuple, replace

from agent.core.provisioning.bin_packing.offering_index import OfferingIndex
from agent.core.provisioning.node_templates import NodeTemplate, build_node_template, split_by_daemonsets
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import InstanceType
from agent.model.kubernetes import NodePool, Pod


class OfferingIndexInput(msgspec.Struct, frozen=True):
    """Everything that one ``OfferingIndex`` is built from."""

    pools: tuple[NodePool, ...]
    """The NodePools of one weight."""
    types: tuple[tuple[InstanceType, ...], ...]
    """For each pool, the instance types of its EC2NodeClass."""
    resources: tuple[str, ...]
    """The names of the resources to index, starting with ``BASE_RESOURCES``."""
    daemons: tuple[Pod, ...]
    """One pod of each DaemonSet."""


def cached_indexes(*by_weight: OfferingIndexInput) -> tuple[OfferingIndex, ...]:
    """Return one index for each argument, reusing the indexes of an earlier decision if the input is equal."""
    catalogs = [types for sources in by_weight for types in sources.types]
    most_types = max(catalogs, key=len, default=())
    largest_catalog = InstanceTypeCatalog.of(most_types)

    # All weights share one entry. The cache is small, and separate entries would displace each other.
    key = [_cache_key(sources) for sources in by_weight]
    indexes: tuple[OfferingIndex, ...] = largest_catalog.indexes.get(key, lambda _: tuple(map(_build_index, by_weight)))
    return tuple(index.copy_for_decision() for index in indexes)


def _cache_key(sources: OfferingIndexInput) -> tuple[object, ...]:
    # Plain tuples, because a cache entry that referred to its own catalog would form a reference cycle.
    plain_types = tuple([InstanceTypeCatalog.of(types).as_tuple for types in sources.types])
    return astuple(replace(sources, types=plain_types))


def _build_index(sources: OfferingIndexInput) -> OfferingIndex:
    templates: list[NodeTemplate] = []
    for pool, types in zip(sources.pools, sources.types, strict=True):
        templates += split_by_daemonsets(build_node_template(pool, types), sources.daemons)
    return OfferingIndex(tuple(templates), sources.resources, sources.daemons)
