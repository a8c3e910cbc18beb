"""Results computed from instance types are cached across decisions, and freed with those instance types."""

import gc
import weakref

import msgspec
from msgspec.structs import replace

from agent.core.decide import decide
from agent.core.provisioning.bin_packing.index_cache import OfferingIndexInput, cached_indexes
from agent.core.provisioning.bin_packing.offering_index import BASE_RESOURCES
from agent.model.catalog import InstanceTypeCatalog
from agent.model.inputs.snapshot import Snapshot
from tests.build import TYPES, instance_type, pod, pool, snapshot


def indexed(types, weights, daemons=()):
    by_weight = [
        OfferingIndexInput((pool(f"p{n}", weight=n),), (types,), BASE_RESOURCES, daemons) for n in range(weights)
    ]
    return [index.by_price for index in cached_indexes(*by_weight)]


def test_cached_indexes_for_many_weights_and_for_consolidation_do_not_evict_each_other():
    types, counted = InstanceTypeCatalog(TYPES), (pod("proxy", owner_kind="DaemonSet"),)
    first, again = ([*indexed(types, 5), *indexed(types, 5, counted)] for _ in range(2))

    assert len(set(map(id, first))) == 10
    assert list(map(id, again)) == list(map(id, first))


def test_repeated_edit_of_instance_types_returns_the_cached_catalog():
    types = InstanceTypeCatalog(TYPES)
    first, again = (
        types.with_edited_types(replace(kind, offerings=kind.offerings[:1]) for kind in types) for _ in range(2)
    )

    assert first is again
    assert types.with_edited_types(iter(TYPES)) is types
    assert types.with_edited_types(TYPES[:1]) == TYPES[:1]


def test_a_new_price_counts_in_the_next_decision():
    seen = snapshot(pods=(pod(),))
    cheaper = (*TYPES[:1], instance_type("t3.large", 2, 8, 0.01))

    plans = decide(seen), decide(replace(seen, instance_types={"default": cheaper})), decide(seen)

    assert [plan.launches[0].instance_type for plan in plans] == ["t3.medium", "t3.large", "t3.medium"]


def test_snapshot_is_saved_without_cached_results_and_caches_again_after_loading():
    seen = snapshot(pods=(pod(),))
    before = msgspec.json.encode(seen)
    decide(seen)

    read = msgspec.json.decode(before, type=Snapshot)

    assert (msgspec.json.encode(seen), read) == (before, seen)
    assert isinstance(read.instance_types["default"], InstanceTypeCatalog)


def test_cached_results_are_freed_with_their_snapshot_without_garbage_collection():
    seen = snapshot(pods=(pod(), pod("huge", cpu="999")))
    gc.collect()
    gc.disable()
    try:
        decide(seen)
        indexes = weakref.ref(seen.instance_types["default"].indexes)
        del seen
        assert indexes() is None
    finally:
        gc.enable()
