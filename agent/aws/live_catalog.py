"""Reads a region's current instance types and prices from AWS, for a command that needs them once.

The daemon polls for these in the background instead. Commands that work without AWS use
``agent.aws.catalog_for_manifests``, whose result has the same method ``instance_types``.
"""

import msgspec

from agent.aws.catalog_for_manifests import types_of_class
from agent.aws.errors import AwsError
from agent.aws.instance_types import RegionCatalog, describe_catalog
from agent.aws.price_table import PriceTable
from agent.aws.prices import RegionPrices
from agent.aws.session import AwsSession
from agent.model.ec2 import InstanceType, NodeClass


class LiveInstanceTypes(msgspec.Struct, frozen=True):
    """The instance types and prices of a region, as read from AWS."""

    catalog: RegionCatalog
    table: PriceTable
    faults: tuple[str, ...] = ()
    """Error messages for the prices that could not be read."""

    def instance_types(self, node_class: NodeClass) -> tuple[InstanceType, ...]:
        """Return the instance types, with resources and offerings computed for this node class."""
        market = self.table.market(self.catalog.zones)
        return types_of_class(self.catalog.types, market, node_class)


def read_live_types(session: AwsSession) -> LiveInstanceTypes:
    """Read the instance types and prices from AWS.

    If prices cannot be read, those bundled with Joinery are used. Raises ``AwsError`` if the types cannot be read.
    """
    catalog = describe_catalog(session)
    prices = RegionPrices(session)
    price_errors = []
    for refresh in (prices.refresh_on_demand, prices.refresh_spot):
        try:
            refresh()
        except AwsError as error:
            price_errors.append(str(error))
    return LiveInstanceTypes(catalog, prices.table(), tuple(price_errors))
