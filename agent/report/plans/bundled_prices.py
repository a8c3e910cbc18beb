"""Tells the user what is assumed when `joinery plan` or `joinery types` uses the prices that come with Joinery."""

from collections.abc import Iterable, Iterator

from agent.aws.bundled_instance_types import load_bundled_catalog
from agent.aws.catalog_for_manifests import BundledInstanceTypes
from agent.core.scheduling.requirements import normalize_label_key
from agent.model import names
from agent.model.kubernetes import NodePool


def bundled_price_notes(shipped: BundledInstanceTypes, pools: Iterable[NodePool]) -> Iterator[str]:
    """Yield notes on the instance types, prices and zones of a plan that uses the data bundled with Joinery."""
    table = shipped.table
    prices = "exact for on-demand"
    if not table.exact:
        prices = f"approximate, because prices of {load_bundled_catalog().region} are used for {table.region}"
    yield (
        f"using the instance types and prices that come with Joinery (as of {table.date}; {prices}); "
        "spot is priced as on-demand, the most that it can cost; to use other types and prices, pass --catalog"
    )
    if shipped.assumed:
        yield f"no zones are specified, so {', '.join(shipped.zones)} are assumed"
    elif not all(_names_zones(pool) for pool in pools):
        yield (
            f"NodePools without a zone requirement are assumed to use {', '.join(shipped.zones)}, because your input "
            "names no other zone"
        )


def _names_zones(pool: NodePool) -> bool:
    return any(normalize_label_key(requirement.key) in {names.ZONE, names.ZONE_ID} for requirement in pool.requirements)
