"""Reads a region's current instance types and prices from AWS, once: the live counterpart of the shipped table."""

import msgspec

from agent.aws.bundled_instance_types import PriceTable
from agent.aws.catalog_for_manifests import types_of_class
from agent.aws.errors import AwsError
from agent.aws.instance_types import Catalog, describe_catalog
from agent.aws.prices import Prices
from agent.aws.session import AwsSession
from agent.model.ec2 import InstanceType, NodeClass


class LiveTypes(msgspec.Struct, frozen=True):
    """The instance types and prices of a region, as read from AWS."""

    catalog: Catalog
    table: PriceTable
    faults: tuple[str, ...] = ()
    """Error messages for the prices that could not be read."""

    def instance_types(self, node_class: NodeClass) -> tuple[InstanceType, ...]:
        """Return the instance types, with resources and offerings computed for this node class."""
        return types_of_class(self.catalog.types, self.table.market(self.catalog.zones), node_class)


def live_types(session: AwsSession) -> LiveTypes:
    """Read the instance types and prices from AWS.

    Falls back on the shipped prices if prices cannot be read. Raises ``AwsError`` if the types cannot be read.
    """
    catalog, prices = describe_catalog(session), Prices(session)
    faults = []
    for refresh in (prices.refresh_on_demand, prices.refresh_spot):
        try:
            refresh()
        except AwsError as error:
            faults.append(str(error))
    return LiveTypes(catalog, prices.table(), tuple(faults))
