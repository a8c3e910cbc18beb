"""Reads instance types and prices from AWS periodically, and keeps the last ones while AWS does not answer."""

import threading
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta

import structlog

from agent.aws.catalog import Catalog, describe_catalog
from agent.aws.errors import AwsError
from agent.aws.live import LiveTypes
from agent.aws.prices import Prices
from agent.aws.session import AwsSession
from agent.core.provisioning.instance_types import Market as Offers
from agent.core.provisioning.instance_types import instance_types
from agent.manifests.classes import kubelet_of_type
from agent.model.ec2 import InstanceType, NodeClass
from agent.model.names import ClassName

log = structlog.get_logger(__name__)

TYPES_EVERY = timedelta(hours=12)
SPOT_EVERY = timedelta(minutes=10)


class Market:
    """Keeps the region's instance types and prices, and derives the instance types of each node class from them."""

    def __init__(self, session: AwsSession, clock: Callable[[], datetime]) -> None:
        self._session = session
        self._clock = clock
        self._prices = Prices(session, clock)
        self._lock = threading.Lock()
        self._catalog: Catalog | None = None
        self._types_at: datetime | None = None
        self._spot_at: datetime | None = None
        self._offers: Offers | None = None
        self._made: dict[ClassName, tuple[tuple[object, ...], tuple[InstanceType, ...]]] = {}
        self.fault = ""
        """Why the last read of the catalogue failed; empty if it succeeded."""

    def refresh(self) -> bool:
        """Refresh any outdated instance types and prices from AWS, and return whether anything has changed.

        AWS errors are not raised. If the types cannot be read, the error is stored in ``fault``.
        """
        now = self._clock()
        before = self._offers
        try:
            if self._types_at is None or now - self._types_at >= TYPES_EVERY:
                self._catalog = describe_catalog(self._session)
                self._try_price_refresh(self._prices.refresh_on_demand)
                self._types_at = now
            if self._spot_at is None or now - self._spot_at >= SPOT_EVERY:
                self._try_price_refresh(self._prices.refresh_spot)
                self._spot_at = now
        except AwsError as error:
            self.fault = str(error)
            log.warning("catalog.unreadable", error=str(error))
            return False
        self.fault = ""
        self._update_offers()
        return self._offers != before

    def _try_price_refresh(self, refresh: Callable[[], object]) -> None:
        """Call ``refresh``, and only log a warning if AWS fails.

        The previous prices then stay in use. At first these are the prices shipped with Joinery.
        """
        try:
            refresh()
        except AwsError as error:
            table = self._prices.table()
            log.warning(
                "prices.unreadable", error=str(error), using=f"{table.source} of {table.date}", exact=table.exact
            )

    def _update_offers(self) -> None:
        """Rebuild the offerings from the current zones and prices.

        If the offerings have changed, the cached instance types of all classes are dropped.
        """
        catalog, table = self._catalog, self._prices.table()
        if catalog is None:
            return
        offers = table.market(catalog.zones)
        with self._lock:
            if offers != self._offers:
                self._offers = offers
                self._made.clear()

    def catalogue(self) -> LiveTypes | None:
        """Return all types of the region with their prices; None before they are known."""
        return LiveTypes(self._catalog, self._prices.table()) if self._catalog is not None and self.ready() else None

    def ready(self) -> bool:
        """Return whether the instance types have been read at least once."""
        return self._offers is not None

    def instance_types(self, classes: Iterable[NodeClass]) -> dict[ClassName, tuple[InstanceType, ...]]:
        """Return the instance types of each class, adjusted for the class's settings such as kubelet and disks.

        Returns an empty dict until the catalogue has been read. Results are cached until the class or the market
        changes.
        """
        with self._lock:
            if self._offers is None or self._catalog is None:
                return {}
            made = {}
            for node_class in classes:
                key = (
                    node_class.subnets,
                    node_class.images,
                    node_class.reservations,
                    node_class.placement_group,
                    node_class.network_interfaces,
                    node_class.kubelet,
                    node_class.root_volume_bytes,
                    node_class.volumes,
                    node_class.local_disks,
                    node_class.requirements,
                    node_class.nested_virtualization,
                )
                held = self._made.get(node_class.name)
                if held is None or held[0] != key:
                    held = (key, instance_types(self._catalog.types, self._offers, node_class, kubelet_of_type))
                made[node_class.name] = held
            self._made = made
            return {name: types for name, (_, types) in made.items()}
