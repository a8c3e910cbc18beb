"""Lets a drain move pods that use more than they request a few at a time.

kube-scheduler may send all of them to one node, and does so if the others are tainted. So no more memory is on its way
than any untainted node has free. The taints are brought up to date before the next pods follow. That ends
handOverSeconds after the pods could begin to move, and does not hold on a dead or a reclaimed machine.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Final

from agent.core.draining import full_node_taints
from agent.core.draining.deadlines import is_out_of_time
from agent.core.draining.eviction_order import Drain, Wait, deletion_requested_at, patience
from agent.core.draining.pod_destinations import Places
from agent.core.memory_usage.full_nodes import free_bytes
from agent.core.scheduling.node_fit import suits
from agent.core.scheduling.pod_classification import budgets_refusing_eviction
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.plan import Placement
from agent.model.times import parse_time

SCHEDULED_WITHIN: Final = timedelta(seconds=5)
"""How long it may take until the successor of a Deployment's pod is created and bound."""


class MemoryTurns:
    """The memory that all drains of one cycle have sent on its way."""

    def __init__(self, cluster: ClusterState, placements: tuple[Placement, ...], places: Places) -> None:
        self._cluster, self._places = cluster, places
        pods = [pod for _, node in cluster.departures() for pod in cluster.pods_on.get(node.name, ())]
        moving = [pod for pod in pods if pod.excess_bytes and not pod.goes_with_node]
        self._under_way = sum(pod.requests.memory_bytes for pod in moving if self._is_under_way(pod))
        nodes = {places.ready[pod.key].name: places.ready[pod.key] for pod in moving if pod.key in places.ready}
        for node in full_node_taints.open_fixed_nodes(cluster) if nodes else ():
            if any(suits(cluster, pod, node) for pod in moving):
                nodes[node.name] = node
        self._room = min((free_bytes(cluster, node) for node in nodes.values() if not node.is_full), default=0)
        changing = full_node_taints.due_changes(cluster, placements) if nodes else ()
        self._awaits_taints = any(node.name in nodes for node in changing)

    def split(self, drain: Drain, pods: Sequence[Pod]) -> tuple[list[Pod], list[Wait]]:
        """Return those of the due pods that may leave now, the largest first, and a wait if others stay."""
        cluster, departure = self._cluster, drain.departure
        if departure.is_hurried or departure.is_reclaimed or cluster.snapshot.now >= self._turns_end_at(drain):
            return list(pods), []
        staying = list[Pod]()
        for pod in sorted((pod for pod in pods if self._takes_turns(drain, pod)), key=lambda p: -p.excess_bytes):
            is_too_much = self._under_way and self._under_way + pod.requests.memory_bytes > self._room
            if self._awaits_taints or is_too_much:
                staying.append(pod)
            else:
                self._under_way += pod.requests.memory_bytes
        if not staying:
            return list(pods), []
        clause = (
            f"pod {staying[0].key} uses more memory than it requests, and follows once the pods before it have nodes"
        )
        return [pod for pod in pods if pod not in staying], [Wait(clause, cluster.snapshot.now + SCHEDULED_WITHIN)]

    def _turns_end_at(self, drain: Drain) -> datetime:
        """Return when the drain's turns end, because a webhook may refuse an eviction or a taint for ever.

        The time counts from when the newest destination opened, so that a slow boot does not use it up.
        """
        began = drain.since
        for node in filter(None, (self._places.ready.get(pod.key) for pod in drain.moving)):
            claim = self._cluster.claim_of(node.name)
            opened = claim.changed_at("Initialized") if claim is not None else None
            began = max(began, opened or node.meta.created_at or began)
        return began + patience(self._cluster)

    def _takes_turns(self, drain: Drain, pod: Pod) -> bool:
        if not pod.excess_bytes or pod.key not in self._places.ready or pod.released_from:
            return False
        return not (budgets_refusing_eviction(self._cluster, pod) or is_out_of_time(self._cluster, drain, pod))

    def _is_under_way(self, pod: Pod) -> bool:
        """Return whether the pod has been evicted or handed over, and its successor may not count on its node yet."""
        now = self._cluster.snapshot.now
        if pod.released_from:
            released_at = parse_time(pod.meta.annotations.get(names.HANDED_OVER, ""))
            return released_at is not None and now - released_at < SCHEDULED_WITHIN
        if pod.meta.deleted_at is None:
            return False
        # A StatefulSet creates the successor only when its pod has ended.
        return pod.owner_kind == "StatefulSet" or now - deletion_requested_at(pod, now) < SCHEDULED_WITHIN
