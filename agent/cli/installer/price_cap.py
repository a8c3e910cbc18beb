"""Proposes the spending cap, maxPricePerHour, for a new installation.

Without a cap, a mistake in a workload could make Joinery launch instances without end. A cap that is too low would
leave pods Pending. So the first cap is a multiple of what the cluster's nodes cost today. For example, ten nodes at
$0.20 an hour give a cap of $6 an hour.
"""

import math
from collections.abc import Mapping
from typing import Final

from agent import wire
from agent.aws.price_table import bundled_price_table
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.raw_objects import list_raw_items
from agent.model import names
from agent.model.kubernetes import Node
from agent.model.names import InstanceTypeName
from agent.model.reasons import pluralize
from agent.report.formatting.money_and_units import usd

CAP_FACTOR: Final = 3
"""The cap as a multiple of today's cost. It lets Joinery replace all existing nodes, and the cluster then triple."""
MIN_CAP_USD: Final = 5
"""The lowest cap, for a small cluster. install.sh and the Terraform module use this value if they see no cluster."""

# Hourly rates for a node of unknown instance type. At these rates, an m5 instance costs about its list price.
_USD_PER_CORE: Final = 0.035
_USD_PER_GIB: Final = 0.004


def proposed_price_cap(api: KubeApi, region: str) -> tuple[int, str]:
    """Return the initial maxPricePerHour in dollars, and a phrase that explains the figure.

    The cap is ``CAP_FACTOR`` times the estimated on-demand cost of the nodes, but at least ``MIN_CAP_USD``.
    """
    nodes = [wire.node(raw) for raw in list_raw_items(api, api_paths.nodes())]
    on_demand_prices = bundled_price_table(region).on_demand
    usd_per_hour = sum(_estimate_usd_per_hour(node, on_demand_prices) for node in nodes)
    explanation = (
        f"the greater of ${MIN_CAP_USD} and {CAP_FACTOR} times what the cluster costs today "
        f"(about {usd(usd_per_hour)}/h for {pluralize(len(nodes), 'node')})"
    )
    return max(MIN_CAP_USD, math.ceil(CAP_FACTOR * usd_per_hour)), explanation


def _estimate_usd_per_hour(node: Node, on_demand_prices: Mapping[InstanceTypeName, int]) -> float:
    """Return the list price of the node's instance type, or an estimate from its size if that is not known."""
    instance_type = InstanceTypeName(node.meta.labels.get(names.INSTANCE_TYPE, ""))
    if price_nano_usd := on_demand_prices.get(instance_type):
        return price_nano_usd / 1e9
    cores = node.capacity.cpu_milli / 1000
    memory_gib = node.capacity.memory_bytes / 2**30
    return cores * _USD_PER_CORE + memory_gib * _USD_PER_GIB
