"""Lists the instance types of a NodePool by price, to estimate the cheapest node for some pods.

That is far quicker than a run of the scheduler. Prices are in nano-dollars per hour.
"""

from collections.abc import Iterable
from typing import NamedTuple

from agent.core.scheduling.offerings import is_offering_allowed
from agent.core.scheduling.requirements import Requirements, type_labels
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.catalog import InstanceTypeCatalog
from agent.model.ec2 import InstanceType
from agent.model.names import PoolName


class PricedType(NamedTuple):
    """An instance type, with the price of its cheapest offering that a NodePool allows."""

    price: int
    instance_type: InstanceType


def types_by_price(cluster: ClusterState, pool_name: PoolName, capacity_type: str) -> list[PricedType]:
    """Return the types that the pool may launch with this capacity type, cheapest first."""
    pool = cluster.pools_by_name[pool_name]
    types = cluster.snapshot.instance_types.get(pool.node_class, ())
    # The catalog's cache outlasts the cycle, unlike that of `cluster.once`.
    # The key must have every input of ``_sort_by_price`` except the types, to which the catalog belongs.
    cache_key = (_sort_by_price, pool.requirements, capacity_type)
    catalog = InstanceTypeCatalog.of(types)
    return catalog.once(cache_key, lambda: _sort_by_price(types, Requirements.of(pool.requirements), capacity_type))


def _sort_by_price(types: Iterable[InstanceType], requirements: Requirements, capacity_type: str) -> list[PricedType]:
    priced_types: list[PricedType] = []
    for instance_type in types:
        if not _allows_type(requirements, instance_type):
            continue
        prices = [
            offering.price_nano_usd
            for offering in instance_type.offerings
            if offering.capacity_type == capacity_type and is_offering_allowed(requirements, offering)
        ]
        if prices:
            priced_types.append(PricedType(min(prices), instance_type))
    return sorted(priced_types, key=lambda priced_type: priced_type.price)


def affinity_allows_type(terms: Iterable[Requirements], instance_type: InstanceType) -> bool:
    """Return whether one of the alternative terms of a pod's ``node_affinity`` allows the instance type."""
    return any(_allows_type(term, instance_type) for term in terms)


def _allows_type(requirements: Requirements, instance_type: InstanceType) -> bool:
    allows_name = requirements.get(names.INSTANCE_TYPE).allows(instance_type.name)
    return allows_name and type_labels(instance_type.requirements).overlaps(requirements)
