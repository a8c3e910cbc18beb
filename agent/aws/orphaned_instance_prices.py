"""Prices the instances of earlier clusters for commands, which do not have the daemon's prices."""

from contextlib import suppress

from agent.aws.bundled_instance_types import with_running_prices
from agent.aws.errors import AwsError
from agent.aws.prices import Prices
from agent.aws.session import AwsSession
from agent.core.lifecycle.instances_of_deleted_clusters import Leftovers, foreign_machines, leftovers
from agent.model.plan import Snapshot


def priced_leftovers(session: AwsSession, snapshot: Snapshot) -> list[Leftovers]:
    """Describe the snapshot's instances of earlier clusters. Shipped prices stand in for those that cannot be read."""
    if not foreign_machines(snapshot):
        return []  # reading prices takes seconds
    prices = Prices(session)
    for refresh in (prices.refresh_on_demand, prices.refresh_spot):
        with suppress(AwsError):
            refresh()
    return leftovers(with_running_prices(snapshot, prices.table()))
