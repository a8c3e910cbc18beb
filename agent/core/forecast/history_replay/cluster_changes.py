"""Makes every change to the pods and nodes of a replay (see ``replay``), and schedules the events that follow from it.

The *record* is the history of the real pods, in ``lifetimes``. A *search* is a decision that includes consolidation.
Pods are passed along with their key, because ``Pod.key`` builds a new string on each call.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Final

from msgspec.structs import replace

from agent.core.consolidation.savings import UNDERUTILIZATION_POLICIES
from agent.core.forecast.cluster_after_plan import predict_launched_node
from agent.core.forecast.history_replay.decision_timing import DecisionTiming
from agent.core.forecast.history_replay.event_queue import EventKind, EventQueue
from agent.core.forecast.history_replay.recorded_workloads import simulated_owner_uid
from agent.core.forecast.history_replay.replay_records import PodLifetime
from agent.core.forecast.history_replay.replay_totals import ReplayTotals
from agent.core.forecast.history_replay.replayed_cluster import ReplayedCluster
from agent.core.forecast.history_replay.replayed_node import ReplayedNode
from agent.core.forecast.history_replay.start_times import StartTimes
from agent.core.scheduling.offerings import price_of
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.model.actions import Launch
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod
from agent.model.names import ClaimName, NodeName, PodKey
from agent.model.plan import Placement, Plan
from agent.model.resources import ZERO

_DELETION_RECORD_LAG: Final = timedelta(seconds=10)
"""Pods end this much earlier than recorded. A deletion may be recorded late, and the next pod would then not fit."""


class ClusterChanges:
    """The only writer of a ``ReplayedCluster``. It keeps two invariants.

    * Until it ends, a pod is either in ``pending_pods``, or in both ``_node_by_pod`` and that node's ``pods``.
    * A node is in ``nodes`` and accepts pods from its launch, even before it has joined. Once it is disrupted, it is in
      ``nodes_awaiting_drain`` instead, where its pods still run. After the drain, it is in neither.
    """

    def __init__(
        self,
        initial_snapshot: Snapshot,
        cluster: ReplayedCluster,
        events: EventQueue,
        timing: DecisionTiming,
        lifetimes: Mapping[PodKey, PodLifetime],
    ) -> None:
        self._initial_state = ClusterState.of(initial_snapshot)
        self._pools = {pool.name: pool for pool in initial_snapshot.pools}
        self._cluster = cluster
        self._events = events
        self._timing = timing
        self._lifetimes = lifetimes
        self._began = events.now
        self._node_by_pod: dict[PodKey, ReplayedNode] = {}
        self.totals = ReplayTotals(lifetimes, self._began)

    def node_of(self, key: PodKey) -> ReplayedNode | None:
        """Return the pod's node, or None if the pod is pending or does not exist."""
        return self._node_by_pod.get(key)

    def create_pod(self, key: PodKey, name: str) -> None:
        """Create a recorded pod, and put it on a node or leave it pending."""
        pod = self._lifetimes[key].pod
        meta = replace(pod.meta, name=name, uid=key, created_at=self._events.now)
        owner_uid = simulated_owner_uid(pod, has_moved=False)
        self._try_to_bind(key, replace(pod, meta=meta, owner_uid=owner_uid))

    def end_pod(self, key: PodKey) -> None:
        """Remove a running or pending pod, and offer its capacity to the pending pods."""
        self._cluster.pending_pods.pop(key, None)
        if key not in self._node_by_pod:
            return
        node = self._unbind(key)
        for pending_key, pending_pod in list(self._cluster.pending_pods.items()):
            self._try_to_bind(pending_key, pending_pod)
        self._schedule_consolidation(node)

    def evict_replica(self, pod: Pod, backoffs: Backoffs) -> None:
        """Make a running pod pending, and store the back-offs with which the daemon would remember that."""
        self._cluster.backoffs |= backoffs
        self._schedule_consolidation(self._unbind(pod.key))
        self._make_pending(pod.key, pod)
        self.totals.eviction_count += 1

    def apply_plan(self, plan: Plan, disrupted_nodes: Iterable[NodeName], start_times: StartTimes) -> None:
        """Launch the plan's nodes, place its pods, and drain the disrupted nodes once all new ones have joined."""
        node_by_launch = {
            launch.id: self._launch(launch, start_times.for_pool(launch.draft.pool)) for launch in plan.launches
        }
        self._place_pods(plan.placements, node_by_launch)
        for node in node_by_launch.values():
            if node.reserved != ZERO:
                # Simultaneous events keep their order, so this comes before the drain, whose pods need that capacity.
                self._events.schedule(node.joined_at, EventKind.RELEASE_RESERVATION, node.name)
            self._schedule_consolidation(node)

        all_joined_at = max((node.joined_at for node in node_by_launch.values()), default=self._events.now)
        for name in disrupted_nodes:
            self._disrupt(name, drain_at=all_joined_at)
        self.totals.record_price(self._events.now, self._cluster.price)

    def release_reservation(self, name: NodeName) -> None:
        """Free what a new node has reserved for the pods of the nodes that it replaces, if it accepts pods."""
        if name in self._cluster.nodes:
            self._cluster.nodes[name].release_reservation()

    def drain(self, name: NodeName) -> None:
        """Delete a disrupted node. Its pods move to other nodes or become pending; those without a controller end."""
        node = self._cluster.nodes_awaiting_drain.pop(name)
        for key, pod in node.pods.items():
            self.totals.eviction_count += 1
            del self._node_by_pod[key]  # the node is discarded, so its own ``pods`` need no update
            if pod.owner_kind:
                meta = replace(pod.meta, created_at=self._events.now)
                owner_uid = simulated_owner_uid(pod, has_moved=True)
                self._try_to_bind(key, replace(pod, meta=meta, owner_uid=owner_uid))
        self.totals.record_price(self._events.now, self._cluster.price)
        # This also helps pods that were pending because of a limit, which the node no longer counts against.
        if self._cluster.pending_pods:
            self._timing.decide_now()
        if node.pool is not None and node.pool.consolidation_policy in UNDERUTILIZATION_POLICIES:
            self._timing.request_search(self._events.now)

    def _place_pods(self, placements: Iterable[Placement], node_by_launch: Mapping[int, ReplayedNode]) -> None:
        """Start the pending pods on their targets, and reserve capacity on new nodes for the pods that still run."""
        for placement in placements:
            if placement.launch is not None:
                target = node_by_launch[placement.launch]
            else:
                target = self._cluster.nodes[NodeName(placement.node or "")]

            if placement.pod in self._cluster.pending_pods:
                self._start_pod(placement.pod, self._cluster.pending_pods[placement.pod], target)
            elif placement.launch is not None and placement.pod in self._node_by_pod:
                # The pod runs on its old node until that is drained. Other pods must not take its capacity meanwhile.
                old_node = self._node_by_pod[placement.pod]
                target.reserve(old_node.pods[placement.pod].requests)

    def _try_to_bind(self, key: PodKey, pod: Pod) -> None:
        """Start the pod on the node that kube-scheduler would choose, or make it pending if there is none."""
        node = self._cluster.choose_node(pod, self._events.now)
        if node is not None:
            self._start_pod(key, pod, node)
        elif key not in self._cluster.pending_pods:
            self._make_pending(key, pod)

    def _make_pending(self, key: PodKey, pod: Pod) -> None:
        self._cluster.pending_pods[key] = replace(pod, node_name=None, phase="Pending", unschedulable=True, ready=False)

    def _unbind(self, key: PodKey) -> ReplayedNode:
        """Take the pod off its node, and return that node."""
        node = self._node_by_pod.pop(key)
        node.remove_pod(key, self._events.now)
        return node

    def _start_pod(self, key: PodKey, pod: Pod, node: ReplayedNode) -> None:
        """Run the pod on this node, as soon as the node has joined."""
        starts_at = max(self._events.now, node.joined_at)
        self._cluster.pending_pods.pop(key, None)
        if key not in self.totals.started_pods:
            self.totals.record_first_start(key, node, starts_at)
            self._schedule_end(key, pod, starts_at)
        node.add_pod(key, pod, starts_at)
        self._node_by_pod[key] = node
        self._schedule_consolidation(node)

    def _schedule_end(self, key: PodKey, pod: Pod, starts_at: datetime) -> None:
        """Schedule the end of a pod that starts for the first time, if it both ran and ended in the record."""
        lifetime = self._lifetimes[key]
        if lifetime.scheduled_at is None or lifetime.ended_at is None:
            return

        # A Job's pod runs for as long as recorded, whenever it starts. Other pods end at the recorded time.
        runs_to_completion = pod.owner_kind == "Job" or pod.restart_policy != "Always"
        if runs_to_completion:
            duration = lifetime.ended_at - max(lifetime.scheduled_at, self._began)
            ends_at = starts_at + duration
        else:
            ends_at = lifetime.ended_at
        self._events.schedule(max(ends_at - _DELETION_RECORD_LAG, self._events.now), EventKind.POD_ENDED, key)

    def _launch(self, launch: Launch, startup_duration: timedelta) -> ReplayedNode:
        """Add the launched node to the cluster, and return it. It joins after ``startup_duration``."""
        self.totals.launch_count += 1
        pool_name = launch.draft.pool
        joins_at = self._events.now + startup_duration
        draft = replace(launch.draft, name=ClaimName(f"{pool_name}-{self.totals.launch_count}"))
        claim, node = predict_launched_node(self._initial_state, replace(launch, draft=draft), joins_at)
        # The limit on the launch rate counts NodeClaims by their creation time.
        claim = replace(claim, meta=replace(claim.meta, created_at=self._events.now))

        pool = self._pools[pool_name]
        new_node = self._cluster.add_node(node, joins_at, claim, pool, price_of(self._initial_state, claim))
        # A node is for headroom if none of its planned pods is in the record, because those are then placeholders.
        new_node.is_for_headroom = bool(launch.pods) and self._lifetimes.keys().isdisjoint(launch.pods)
        return new_node

    def _disrupt(self, name: NodeName, drain_at: datetime) -> None:
        """Stop scheduling pods to the node now, and drain it at ``drain_at``."""
        self._cluster.nodes_awaiting_drain[name] = self._cluster.nodes.pop(name)
        if drain_at > self._events.now:
            self._events.schedule(drain_at, EventKind.DRAIN_NODE, name)
        else:
            self.drain(name)

    def _schedule_consolidation(self, node: ReplayedNode) -> None:
        """For when the node's consolidateAfter runs out, schedule a check if it is empty, or else a search."""
        pool = node.pool
        is_disrupted = node.name not in self._cluster.nodes
        if pool is None or pool.consolidate_after_seconds is None or is_disrupted:
            return
        if not node.pods:
            self._events.schedule(node.consolidatable_at, EventKind.CHECK_IF_EMPTY, node.name)
        elif pool.consolidation_policy in UNDERUTILIZATION_POLICIES:
            self._timing.request_search(node.consolidatable_at)
