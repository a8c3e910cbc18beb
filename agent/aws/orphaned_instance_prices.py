"""Tells commands what the instances of earlier clusters cost.

If a cluster is deleted and created again under the same name, the instances that Joinery launched for the old one may
still be running. Joinery reports them, with their cost. The daemon already has current prices, but a command must first
read them from AWS.
"""

from contextlib import suppress

from agent.aws.errors import AwsError
from agent.aws.price_table import with_running_prices
from agent.aws.prices import RegionPrices
from agent.aws.session import AwsSession
from agent.core.lifecycle.instances_of_deleted_clusters import (
    LeftoverInstances,
    describe_leftover_instances,
    instances_of_other_clusters,
)
from agent.model.inputs.snapshot import Snapshot


def price_instances_of_earlier_clusters(session: AwsSession, snapshot: Snapshot) -> list[LeftoverInstances]:
    """Return the instances of earlier clusters in the cluster's snapshot, with their cost; empty if there are none.

    If prices cannot be read from AWS, those bundled with Joinery are used.
    """
    if not instances_of_other_clusters(snapshot):
        return []  # reading prices takes seconds
    prices = RegionPrices(session)
    for refresh in (prices.refresh_on_demand, prices.refresh_spot):
        with suppress(AwsError):
            refresh()
    priced_snapshot = with_running_prices(snapshot, prices.table())
    return describe_leftover_instances(priced_snapshot)
