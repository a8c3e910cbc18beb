"""Functions that earlier releases had, which take a NodeClaim where the drain now takes a departure."""
# ruff: noqa: D103 - each is documented under its new name

from collections.abc import Collection, Iterator, Sequence
from datetime import UTC, datetime, timedelta

from agent.core.draining import delay_warnings, eviction_order
from agent.core.draining.eviction_order import Drain
from agent.core.state.cluster import ClusterState
from agent.core.state.leaving_nodes import Departure, Urgency, policy_of
from agent.model.actions import Action
from agent.model.kubernetes import Node, NodeClaim, Pod, VolumeAttachment
from agent.model.plan import Cluster, Notice, Snapshot

LAST_CALL = timedelta(seconds=30)
"""How long before a spot interruption those releases deleted pods. A pod's own grace period counts now."""


def _departure(claim: NodeClaim) -> Departure:
    moment = claim.interruption or claim.meta.deleted_at or datetime.min.replace(tzinfo=UTC)
    return Departure.of_claim(Snapshot(moment, Cluster("", "")), claim, None, None, None)


def has_time(claim: NodeClaim, reason: str) -> bool:
    departure = _departure(claim)
    return policy_of(reason).urgency is not Urgency.REPAIR and not (departure.is_hurried or departure.is_reclaimed)


def finishing(cluster: ClusterState, claim: NodeClaim) -> list[Pod]:
    node = cluster.node_of(claim)
    return eviction_order.unfinished_work(cluster, _departure(claim), node) if node and claim.is_leaving else []


def is_for_saving(claim: NodeClaim) -> bool:
    return _departure(claim).is_saving


def forced_deletion_time(claim: NodeClaim, pod: Pod) -> datetime | None:
    return eviction_order.deletion_time(_departure(claim), pod)


def departures(
    claim: NodeClaim, node: Node, waiting: Sequence[Pod], now: datetime, work: Collection[Pod] = ()
) -> tuple[Action, ...]:
    drain = Drain(_departure(claim), node, now, list(waiting), list(work))
    return tuple(eviction_order.removals(drain, eviction_order.next_to_leave(waiting, work), now))


def drain_check_times(claim: NodeClaim, waiting: Sequence[Pod], now: datetime) -> Iterator[datetime | None]:
    return eviction_order.check_times(_departure(claim), waiting, now)


def held_by_pods(cluster: ClusterState, claim: NodeClaim, node: Node, waiting: Sequence[Pod]) -> tuple[Notice, ...]:
    drain = Drain.of(cluster, _departure(claim), node)
    return delay_warnings.notices(
        cluster, drain, list(delay_warnings.waits_for_pods(cluster, drain, eviction_order.next_to_leave(waiting)))
    )


def held_by_volumes(claim: NodeClaim, node: Node, attached: Sequence[VolumeAttachment]) -> tuple[Notice, ...]:
    return delay_warnings.still_attached(_departure(claim), node, attached)
