"""The instance types of one EC2NodeClass, with caches for what decisions compute from them.

A region has hundreds of instance types, which rarely change, and indexing them again in every decision would be slow.
So snapshots share one ``InstanceTypeCatalog`` until a price or the EC2NodeClass changes. Results are cached on that
object, so they outlive a decision, and are freed together with the types that they were computed from.

A cached result must not refer to its ``InstanceTypeCatalog``, because only a full garbage collection would free such a
cycle. It can refer to ``InstanceTypeCatalog.as_tuple`` instead.
"""

from collections.abc import Callable, Hashable, Iterable
from functools import cached_property
from typing import Any, Final, Self, cast

from agent.model import names
from agent.model.ec2 import InstanceType

_MAX_CACHED_RESULTS: Final = 512
"""``InstanceTypeCatalog.once`` empties its cache when it has more entries than this."""
_MAX_RECENT_ENTRIES: Final = 3
"""How many results a ``RecentResultsCache`` keeps.

One decision needs up to two sets of indexes, because consolidation assumes other requests for DaemonSets.
"""


class RecentResultsCache[Key, T]:
    """A least-recently-used cache for a few large results, whose keys are quicker to compare than to hash."""

    def __init__(self) -> None:
        self._entries: tuple[tuple[Key, T], ...] = ()

    def get(self, key: Key, compute: Callable[[Key], T]) -> T:
        """Return the cached result for an equal key, or else cache and return ``compute(key)``."""
        # The tuple is replaced and never modified, so that threads need no lock.
        entries = self._entries
        newest = next((entry for entry in entries if entry[0] == key), None)
        if newest is None:
            newest = (key, compute(key))
        older = [entry for entry in entries if entry is not newest]
        self._entries = (newest, *older)[:_MAX_RECENT_ENTRIES]
        _, result = newest
        return result


class InstanceTypeCatalog(tuple[InstanceType, ...]):  # noqa: SLOT001 - cached_property needs a __dict__
    """The instance types of one EC2NodeClass. It compares equal to a plain tuple of them, and is encoded as one."""

    indexes: RecentResultsCache[Any, Any]
    """The ``OfferingIndex`` tuples of recent decisions. Only ``core.provisioning.bin_packing.index_cache`` uses it.

    Edited catalogs share this cache, so its keys must include the instance types, unlike those of ``once``.
    """

    def __new__(cls, types: Iterable[InstanceType] = (), indexes: RecentResultsCache[Any, Any] | None = None) -> Self:
        catalog = super().__new__(cls, types)
        catalog.indexes = RecentResultsCache() if indexes is None else indexes
        return catalog

    @staticmethod
    def of(types: Iterable[InstanceType]) -> InstanceTypeCatalog:
        """Return ``types`` itself if it is an ``InstanceTypeCatalog``, which keeps its caches, or else a new one."""
        return types if isinstance(types, InstanceTypeCatalog) else InstanceTypeCatalog(types)

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the caches out when the object is pickled or copied."""
        return InstanceTypeCatalog, (self.as_tuple,)

    @cached_property
    def as_tuple(self) -> tuple[InstanceType, ...]:
        """The types as a plain tuple, which a cached result can refer to without creating a reference cycle."""
        return tuple(self)

    @cached_property
    def by_name(self) -> dict[str, InstanceType]:
        return {instance_type.name: instance_type for instance_type in self}

    @cached_property
    def offered_label_values(self) -> dict[str, set[str]]:
        """The zones, zone IDs and capacity types of the available offerings, by the key of their node label."""
        offerings = []
        for instance_type in self:
            offerings += [offering for offering in instance_type.offerings if offering.available]
        return {
            names.ZONE: {str(offering.zone) for offering in offerings} - {""},
            names.ZONE_ID: {offering.zone_id for offering in offerings} - {""},
            names.CAPACITY_TYPE: {offering.capacity_type for offering in offerings},
        }

    @cached_property
    def _edited_catalogs(self) -> RecentResultsCache[tuple[InstanceType, ...], InstanceTypeCatalog]:
        """The cache of ``with_edited_types``."""
        return RecentResultsCache()

    @cached_property
    def _results(self) -> dict[Hashable, Any]:
        """The cache of ``once``."""
        return {}

    def types_named(self, type_names: Iterable[str]) -> list[InstanceType]:
        """Return the instance types with these names, in the given order. Unknown names are skipped."""
        return [self.by_name[name] for name in type_names if name in self.by_name]

    def once[T](self, key: Hashable, compute: Callable[[], T]) -> T:
        """Return the cached result for an equal key, or else cache and return ``compute()``.

        The key must include every input of ``compute`` other than the instance types. All callers share one cache, so
        the key must also differ from other callers' keys. Later decisions get the same object: do not modify it.
        """
        if len(self._results) > _MAX_CACHED_RESULTS:
            self._results = {}
        results = self._results
        if key not in results:
            results[key] = compute()
        return cast("T", results[key])

    def with_edited_types(self, types: Iterable[InstanceType]) -> InstanceTypeCatalog:
        """Return the ``InstanceTypeCatalog`` for a modified copy of these types, such as one with NodeOverlays applied.

        Every decision repeats such a modification. If the outcome is equal to a recent one, the same object is
        returned, so that its cached results are reused.
        """
        edited_types = tuple(types)
        if edited_types == self:
            return self
        # Share one cache of indexes, so that edited catalogs do not multiply the memory that indexes take.
        return self._edited_catalogs.get(edited_types, lambda key: InstanceTypeCatalog(key, indexes=self.indexes))
