"""Says which of Joinery's nodes stay because consolidation may not move their pods, what that costs, and what helps."""

from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Final

import msgspec
from msgspec.structs import replace

from agent.core.disruption.blocked_savings import kept_nodes, running_nodes, waste_by_pool, wasted_on
from agent.core.disruption.blocking_workloads import (
    ACCEPT_DOWNTIME,
    Staying,
    allowing_downtime,
    staying_workloads,
)
from agent.core.disruption.effects_on_pods import staying_pods
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.workloads.downtime_causes import Cause
from agent.core.forecast.future_cycles import Forecast, forecast
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import DisruptNode
from agent.model.kubernetes import Pod
from agent.model.plan import Snapshot
from agent.model.reasons import count
from agent.model.user_messages import shell
from agent.report.costs.advice_text import monthly
from agent.report.formatting.json_output import Json, dollars

MOST_NODES: Final = 100
"""With more of Joinery's nodes than this, the two forecasts would take too long."""
_HORIZON: Final = timedelta(days=1)


class KeptNode(msgspec.Struct, frozen=True):
    """A node that consolidation would remove, if it might evict these pods."""

    node: str
    pool: str
    price_nano_usd: int
    pods: tuple[str, ...]


class Kept(msgspec.Struct, frozen=True):
    """The nodes, the most expensive first, and the nano-dollars an hour that their replacement would save."""

    nodes: tuple[KeptNode, ...] = ()
    saving: int = 0
    staying: Staying = Staying()
    is_estimate: bool = False
    """Whether the saving is the daemon's estimate from the pods' requests, and not that of a forecast."""

    @property
    def price(self) -> int:
        """What the nodes cost together, in nano-dollars an hour."""
        return sum(one.price_nano_usd for one in self.nodes)


def kept_by_only_replicas(snapshot: Snapshot) -> Kept:
    """Return the nodes that are kept from consolidation. A pool of which the daemon warns has that warning's figure.

    A forecast sees only this moment, and at the day's peak no saving is possible. So it answers for the other pools.
    """
    cluster = ClusterState.of(snapshot)
    is_large = len(snapshot.claims) > MOST_NODES
    estimated = {pool: waste for pool, waste in waste_by_pool(cluster).items() if waste.is_told or is_large}
    nodes, saving = list[Candidate](), 0
    for waste in estimated.values():
        of_pool = [candidate for candidate, _ in kept_nodes(cluster, waste)]
        nodes += of_pool
        saving += wasted_on(of_pool, waste)
    freed, more = ([], 0) if is_large else _forecast(cluster, {one.pool.name for one in nodes})
    return _kept(cluster, nodes + freed, saving + more, is_estimate=bool(nodes))


def _forecast(cluster: ClusterState, left_out: Collection[str]) -> tuple[list[Candidate], int]:
    """Return the nodes gone within a day if consolidation might interrupt and empty single replicas, and the saving.

    The pools that are ``left_out`` stay as they are. Consolidation would not remove a full node, so it is not returned.
    """
    snapshot = cluster.snapshot
    held, with_data = list[Candidate](), set[str]()
    for node in running_nodes(cluster, snapshot.claims):
        if node.pool.name not in left_out and (staying := staying_pods(cluster, node.pods, node.pool)):
            held.append(node)
            with_data.update(pod.key for pod, cause in staying if cause in {Cause.EMPTY_DIR, Cause.STORE})
    if not held:
        return [], 0
    configmap = replace(snapshot.configmap, paused=False)
    asked = replace(snapshot, configmap=configmap, provision=True, disrupt=True, consolidate=True, consolidated=None)
    pools = tuple(pool if pool.name in left_out else allowing_downtime(pool) for pool in snapshot.pools)
    pods = tuple(_opted_in(pod) if pod.key in with_data else pod for pod in snapshot.pods)
    as_it_is = forecast(asked, horizon=_HORIZON)
    unprotected = forecast(replace(asked, pools=pools, pods=pods), horizon=_HORIZON)
    removed = _removed(unprotected) - _removed(as_it_is)
    freed = [one for one in held if one.node.name in removed]
    saving = as_it_is.price_nano_usd - unprotected.price_nano_usd
    return (freed, saving) if freed and saving > 0 else ([], 0)


def _opted_in(pod: Pod) -> Pod:
    return replace(pod, meta=replace(pod.meta, annotations=pod.meta.annotations | {names.HAND_OVER: "true"}))


def _removed(future: Forecast) -> set[str]:
    actions = (event.action for event in future.events)
    return {action.node.name for action in actions if isinstance(action, DisruptNode) and action.node is not None}


def _kept(cluster: ClusterState, candidates: Sequence[Candidate], saving: int, *, is_estimate: bool) -> Kept:
    """Return the nodes with all that keeps them, or no nodes if nothing would be saved."""
    if not candidates or saving <= 0:
        return Kept()
    nodes = list[KeptNode]()
    for one in sorted(candidates, key=lambda one: (-one.price, one.node.name)):
        pods = sorted(pod.key for pod, _ in staying_pods(cluster, one.pods, one.pool))
        nodes.append(KeptNode(one.node.name, one.pool.name, one.price, tuple(pods)))
    return Kept(tuple(nodes), saving, staying_workloads(cluster, candidates), is_estimate)


def lines(kept: Kept, *, is_verbose: bool = False) -> list[str]:
    """Return what the nodes cost and waste, and their workloads by cause; empty if there are no such nodes."""
    if not kept.nodes:
        return []
    price, waste = monthly(dollars(kept.price)), monthly(dollars(kept.saving))
    wasted = f"about {waste} is wasted on average" if kept.is_estimate else f"{waste} is wasted"
    nodes = count(len(kept.nodes), "node")
    found = [f"Pods that consolidation may not move keep {nodes} for {price} a month; {wasted}."]
    found += (f"  {clause}" for clause in kept.staying.clauses(names_all=is_verbose))
    if kept.staying.pools:
        found.append(f"As a last resort, {ACCEPT_DOWNTIME}: {kept.staying.downtime_command}")
    if is_verbose or not kept.staying.by_cause:
        found.append("The kept nodes:")
        for one in kept.nodes:
            pods = ", ".join(one.pods) or f"to see why: `joinery explain {shell(f'node/{one.node}')}`"
            found.append(f"  {one.node} ({monthly(dollars(one.price_nano_usd))} a month): {pods}")
    return found


def document(kept: Kept) -> Json:
    """Return the same as a field of the JSON of `joinery cost`."""
    nodes = [
        {"node": one.node, "nodePool": one.pool, "perHour": dollars(one.price_nano_usd), "pods": one.pods}
        for one in kept.nodes
    ]
    return {
        "keptByOnlyReplicas": {
            "nodes": nodes,
            "savingPerHour": dollars(kept.saving),
            "isEstimate": kept.is_estimate,
            "workloadsByCause": {cause.word: keys for cause, keys in kept.staying.by_cause.items()},
        }
    }
