"""Reports the nodes that consolidation cannot remove because it may not evict their pods, and what that costs.

Consolidation causes no downtime and loses no data. So one single-replica workload can keep a nearly empty node running
for good. `joinery cost` lists such nodes, with the money that is wasted and the edits that would unblock them.

The waste comes from one of two sources:

* The daemon's estimate, which is an average over the last days. It is used for the pools that the daemon already warns
  about, so that both show the same figure, and for large clusters.
* For the other pools, the difference between two forecasts: one as things are, and one in which those pods may be
  evicted. This sees only the present load, so at the day's peak it may find nothing.

All amounts are in nano-dollars per hour.
"""

from collections.abc import Collection
from datetime import timedelta
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.core.disruption.blocked_savings import (
    find_wasteful_nodes,
    reported_waste_per_hour,
    running_candidates,
    waste_by_pool,
)
from agent.core.disruption.blocking_workloads import (
    ACCEPT_DOWNTIME,
    BlockingWorkloads,
    find_blocking_workloads,
    with_downtime_allowed,
)
from agent.core.disruption.effects_on_pods import pods_blocking_consolidation
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.forecast.future_cycles import Forecast, run_forecast
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.messages.quoting import shell_quote
from agent.model.reasons import pluralize
from agent.report.costs.shared_phrases import format_monthly
from agent.report.formatting.json_output import Json, nano_usd_to_dollars

MAX_NODES_FOR_FORECAST: Final = 100
"""If Joinery has more nodes than this, the two forecasts would take too long."""
_FORECAST_HORIZON: Final = timedelta(days=1)


class SingleReplicaNode(msgspec.Struct, frozen=True):
    """A node that consolidation would remove if it were allowed to evict ``pods``."""

    node: str
    pool: str
    price_nano_usd: int
    pods: tuple[str, ...]


class SingleReplicaCost(msgspec.Struct, frozen=True):
    """The blocked nodes, and what they waste."""

    nodes: tuple[SingleReplicaNode, ...] = ()
    """The most expensive first."""
    saving: int = 0
    """What consolidating the nodes would save."""
    blocking_workloads: BlockingWorkloads = BlockingWorkloads()
    """The workloads that block the nodes, with advice for each."""
    is_estimate: bool = False
    """Whether the saving includes the daemon's estimate, and does not come only from forecasts."""

    @property
    def price(self) -> int:
        """What the nodes cost together."""
        return sum(node.price_nano_usd for node in self.nodes)


def find_single_replica_cost(snapshot: Snapshot) -> SingleReplicaCost:
    """Return the nodes whose consolidation is blocked by pods. The result is empty if nothing would be saved."""
    cluster = ClusterState.of(snapshot)
    is_large_cluster = len(snapshot.claims) > MAX_NODES_FOR_FORECAST

    candidates: list[Candidate] = []
    saving = 0
    for waste in waste_by_pool(cluster).values():
        if waste.is_reported or is_large_cluster:
            pool_candidates = [candidate for candidate, _ in find_wasteful_nodes(cluster, waste)]
            candidates += pool_candidates
            saving += reported_waste_per_hour(pool_candidates, waste)
    estimated_pools = {candidate.pool.name for candidate in candidates}  # the forecasts must not count these again

    if not is_large_cluster:
        forecast_candidates, forecast_saving = _forecast_saving(cluster, estimated_pools)
        candidates += forecast_candidates
        saving += forecast_saving
    if not candidates or saving <= 0:
        return SingleReplicaCost()

    candidates_by_price = sorted(candidates, key=lambda candidate: (-candidate.price, candidate.node.name))
    nodes = tuple(_describe_node(cluster, candidate) for candidate in candidates_by_price)
    return SingleReplicaCost(
        nodes, saving, find_blocking_workloads(cluster, candidates), is_estimate=bool(estimated_pools)
    )


def _forecast_saving(cluster: ClusterState, excluded_pools: Collection[str]) -> tuple[list[Candidate], int]:
    """Return the nodes that would be removed within a day if downtime and data loss were allowed, and the saving.

    A node that is full is not returned, because consolidation would not remove it in any case.
    """
    snapshot = cluster.snapshot
    blocked: list[Candidate] = []
    pods_with_data: set[str] = set()
    for candidate in running_candidates(cluster, snapshot.claims):
        if candidate.pool.name in excluded_pools:
            continue
        if blocking_pods := pods_blocking_consolidation(cluster, candidate.pods, candidate.pool):
            blocked.append(candidate)
            pods_with_data.update(
                pod.key for pod, cause in blocking_pods if cause in {DowntimeCause.EMPTY_DIR, DowntimeCause.DATA_STORE}
            )
    if not blocked:
        return [], 0

    # Both forecasts consolidate, even if Joinery is paused at the moment.
    unpaused = replace(snapshot.configmap, paused=False)
    baseline = replace(snapshot, configmap=unpaused, provision=True, disrupt=True, consolidate=True, search_result=None)
    # Downtime is allowed on the pool, and the loss of data on each pod.
    pools = tuple(pool if pool.name in excluded_pools else with_downtime_allowed(pool) for pool in snapshot.pools)
    pods = tuple(_with_hand_over_allowed(pod) if pod.key in pods_with_data else pod for pod in snapshot.pods)
    with_blockers = run_forecast(baseline, horizon=_FORECAST_HORIZON)
    without_blockers = run_forecast(replace(baseline, pools=pools, pods=pods), horizon=_FORECAST_HORIZON)

    unblocked_names = _disrupted_nodes(without_blockers) - _disrupted_nodes(with_blockers)
    unblocked = [candidate for candidate in blocked if candidate.node.name in unblocked_names]
    saving = with_blockers.price_nano_usd - without_blockers.price_nano_usd
    if not unblocked or saving <= 0:
        return [], 0
    return unblocked, saving


def _with_hand_over_allowed(pod: Pod) -> Pod:
    """Return the pod with the annotation that lets consolidation replace it, even though it seems to have data."""
    return replace(pod, meta=replace(pod.meta, annotations=pod.meta.annotations | {names.HAND_OVER: "true"}))


def _disrupted_nodes(forecast: Forecast) -> set[str]:
    actions = (event.action for event in forecast.events)
    return {action.node.name for action in actions if isinstance(action, DisruptNode) and action.node is not None}


def _describe_node(cluster: ClusterState, candidate: Candidate) -> SingleReplicaNode:
    pod_keys = sorted(pod.key for pod, _cause in pods_blocking_consolidation(cluster, candidate.pods, candidate.pool))
    return SingleReplicaNode(candidate.node.name, candidate.pool.name, candidate.price, tuple(pod_keys))


def format_paragraph(cost: SingleReplicaCost, *, is_verbose: bool = False) -> list[str]:
    """Return a paragraph with the nodes' cost and waste, and advice for their workloads. Empty if there is no node."""
    if not cost.nodes:
        return []
    price = format_monthly(nano_usd_to_dollars(cost.price))
    waste = format_monthly(nano_usd_to_dollars(cost.saving))
    wasted = f"about {waste} is wasted on average" if cost.is_estimate else f"{waste} is wasted"
    nodes = pluralize(len(cost.nodes), "node")
    paragraph = [f"Pods block consolidation of {nodes} costing {price} a month; {wasted}."]

    workloads = cost.blocking_workloads
    paragraph += [f"  {advice}" for advice in workloads.describe(list_all=is_verbose)]
    if workloads.downtime_pools:
        paragraph.append(f"As a last resort, {ACCEPT_DOWNTIME}: {workloads.downtime_command}")

    if is_verbose or not workloads.by_cause:
        paragraph.append("Blocked nodes:")
        paragraph += [_node_line(blocked) for blocked in cost.nodes]
    return paragraph


def _node_line(blocked: SingleReplicaNode) -> str:
    details = ", ".join(blocked.pods)
    if not details:
        details = f"to see why: `joinery explain {shell_quote(f'node/{blocked.node}')}`"
    return f"  {blocked.node} ({format_monthly(nano_usd_to_dollars(blocked.price_nano_usd))} a month): {details}"


def document(cost: SingleReplicaCost) -> Json:
    """Return the field that this report adds to the JSON of `joinery cost`."""
    nodes = [
        {
            "node": blocked.node,
            "nodePool": blocked.pool,
            "perHour": nano_usd_to_dollars(blocked.price_nano_usd),
            "pods": blocked.pods,
        }
        for blocked in cost.nodes
    ]
    return {
        "keptByOnlyReplicas": {
            "nodes": nodes,
            "savingPerHour": nano_usd_to_dollars(cost.saving),
            "isEstimate": cost.is_estimate,
            "workloadsByCause": {cause.code: keys for cause, keys in cost.blocking_workloads.by_cause.items()},
        }
    }
