"""Prepares what a replay needs: snapshots of the cluster, the recorded pods, and the prices of the fixed nodes.

A *replay* feeds the pods of the daemon's *demand record* through its decisions in simulated time. The NodePools are
today's, but the DaemonSets and the *fixed nodes* (those that Joinery did not launch) are the recorded ones.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Final

import msgspec

from agent.cli.planning import plan_options
from agent.cli.planning.edited_snapshots import read_edited_snapshots
from agent.cli.planning.plan_options import PlanInput, ProposedEdits
from agent.core.forecast.history_replay.replay_records import PodLifetime
from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Node
from agent.model.names import InstanceTypeName
from agent.report.records.demand_record import RecordedDemand

_BUNDLED_PRICES_NOTE: Final = (
    "these are Joinery's bundled prices, in which spot instances cost as much as on-demand; for the daemon's prices, "
    "run this command on a control plane node that runs Joinery, without -f"
)


def snapshots_before_and_after(
    demand: RecordedDemand, edits: ProposedEdits, files: tuple[str, ...]
) -> tuple[Snapshot, Snapshot]:
    """Return the cluster without the edits and with them, each with the recorded fixed nodes and DaemonSets.

    The manifests before the edits come from ``files`` (-f), or from the live cluster if that is empty.
    """
    plan_input = PlanInput(files=files, catalog=None, now=None, settings=(), kubeconfig=None, snapshot=None)
    snapshots = read_edited_snapshots(plan_input, edits)
    uses_bundled_prices = snapshots.bundled_types is not None
    if uses_bundled_prices:
        plan_options.show_notes([_BUNDLED_PRICES_NOTE])
    before = msgspec.structs.replace(snapshots.before, nodes=demand.fixed, daemonsets=demand.daemonsets)
    after = msgspec.structs.replace(snapshots.after, nodes=demand.fixed, daemonsets=demand.daemonsets)
    return before, after


def pods_alive_after(demand: RecordedDemand, moment: datetime) -> list[PodLifetime]:
    """Return the lifetimes of the recorded pods that had not ended by that moment."""
    return [lifetime for lifetime in demand.lifetimes if lifetime.ended_at is None or lifetime.ended_at > moment]


def _list_price(list_prices: Mapping[InstanceTypeName, int], node: Node) -> int:
    """Return the node's on-demand price in nano-dollars per hour, or 0 if its instance type is unknown."""
    instance_type = InstanceTypeName(node.meta.labels.get(names.INSTANCE_TYPE, ""))
    return list_prices.get(instance_type, 0)


def hourly_price(list_prices: Mapping[InstanceTypeName, int], nodes: Iterable[Node]) -> int:
    return sum(_list_price(list_prices, node) for node in nodes)


def count_unpriced(list_prices: Mapping[InstanceTypeName, int], nodes: Iterable[Node]) -> int:
    return sum(_list_price(list_prices, node) == 0 for node in nodes)
