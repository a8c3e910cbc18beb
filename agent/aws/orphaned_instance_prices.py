"""Tells commands what the instances of earlier clusters cost.

If a cluster is deleted and created again under the same name, the instances that Joinery launched for the old one may
still be running. Joinery reports them, with their cost. The daemon already has current prices, but a command must first
read them from AWS.
"""

from contextlib import suppress

from agent.aws.bundled_instance_types import with_running_prices
from agent.aws.errors import AwsError
from agent.aws.prices import Prices
from agent.aws.session import AwsSession
from agent.core.lifecycle.instances_of_deleted_clusters import Leftovers, foreign_machines, leftovers
from agent.model.plan import Snapshot


def priced_leftovers(session: AwsSession, snapshot: Snapshot) -> list[Leftovers]:
    """Return the instances of earlier clusters in the cluster's snapshot, with their cost; empty if there are none.

    If prices cannot be read from AWS, those bundled with Joinery are used.
    """
    if not foreign_machines(snapshot):
        return []  # reading prices takes seconds
    prices = Prices(session)
    for refresh in (prices.refresh_on_demand, prices.refresh_spot):
        with suppress(AwsError):
            refresh()
    priced_snapshot = with_running_prices(snapshot, prices.table())
    return leftovers(priced_snapshot)
