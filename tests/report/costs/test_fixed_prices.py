"""A fixed node without labels or tags has the price of the instance that was found for it."""

import msgspec

from agent.aws.price_table import bundled_price_table
from agent.core.decide import decide
from agent.model.inputs.snapshot import FixedInstance, Snapshot
from agent.model.kubernetes import Node
from agent.model.names import InstanceId
from agent.report.records.dry_run_totals import FixedNodeCount, line_for_plan
from agent.report.status.document_builder import build_status_document
from tests.build import meta, snapshot

ZONE = "ap-northeast-2a"
MEDIUM = FixedInstance(InstanceId("i-1"), "t3.medium", ZONE, price_nano_usd=52_000_000)


def plain(**instances: FixedInstance) -> Snapshot:
    nodes = tuple(Node(meta(name), ready="True") for name in instances)
    return snapshot(nodes=nodes, instance_types={}, fixed_instances=instances)


def test_the_regions_price_counts_before_there_is_any_pool_and_spot_counts_as_spot() -> None:
    spot = FixedInstance(InstanceId("i-2"), "t3.medium", ZONE, "spot", 16_000_000)
    seen = plain(a=MEDIUM, b=spot)
    money = build_status_document(seen, decide(seen), bundled_price_table("ap-northeast-2")).money
    assert (money.per_hour, money.spot_saves_per_hour) == (0.068, 0.036)
    assert (money.unpriced_nodes, money.estimated_nodes) == (0, 0)


def test_without_the_regions_prices_the_shipped_ones_count_and_are_called_an_estimate() -> None:
    seen = plain(a=msgspec.structs.replace(MEDIUM, price_nano_usd=0))
    money = build_status_document(seen, decide(seen), bundled_price_table("ap-northeast-2")).money
    assert (money.per_hour, money.estimated_nodes) == (0.0416, 1)


def test_the_record_of_a_dry_run_has_the_price() -> None:
    seen = plain(a=MEDIUM, b=MEDIUM)
    assert line_for_plan(seen, decide(seen), None).fixed == (FixedNodeCount("t3.medium", 2, 52_000_000),)
