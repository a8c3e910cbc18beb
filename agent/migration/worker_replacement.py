"""Drains fixed workers, the nodes that Joinery did not launch, for `joinery replace`.

The command does not drain the nodes itself. It cordons them and sets ``REPLACE_LABEL``. The daemon then launches nodes
for their pods, and drains them like its own. The label's value shows the progress:

* "": the drain is requested, or under way.
* ``REPLACE_WAITING``: the pods cannot run anywhere else, so the node is uncordoned again for now.
* ``REPLACE_DRAINED``: the node is drained, and the user may terminate its instance. Joinery never does.

Meanwhile the command polls the cluster and runs the daemon's pure decision function, ``decide``, on what it reads (a
*snapshot*). That tells it what each drain is waiting for. If no daemon is running, it also carries out the planned
drain actions.

The user may interrupt the command at any time, so the writes are ordered to be safe wherever they stop.

A fixed worker has no NodeClaim, so the functions on cordons get None for that argument.
"""

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, Final

from msgspec.structs import replace

from agent import wire
from agent.core.decide import decide
from agent.core.draining.drain_state import wait_timeout
from agent.core.draining.failing_replacement_pods import stalled_move_warnings
from agent.core.draining.hand_overs.release_endings import end_releases
from agent.core.draining.rollbacks import rollback_notices
from agent.core.draining.rollbacks.phases import ROLLBACK_ANNOTATIONS
from agent.core.lifecycle.cordoning.cordon_requests import CordonRequest, CordonState
from agent.core.lifecycle.cordoning.cordons import build_cordon_write
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import CordonAnnotation, CordonReason, is_cordoned_by_other
from agent.core.state.disruption_policies import REPLACED
from agent.core.state.drained_workers import DRAIN_ANNOTATIONS, is_drained_fixed_worker
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.cordons import cordon_patch
from agent.kube.errors import Conflict, Denied, Retryable
from agent.kube.eviction import evict
from agent.kube.list_objects import collection_paths
from agent.kube.raw_objects import list_raw_items
from agent.migration.evictions_without_daemon import record_eviction
from agent.model import names
from agent.model.actions import Action, CordonNode, EvictPod, RelabelNode, ReturnPod
from agent.model.inputs.snapshot import Snapshot
from agent.model.inputs.stored_state import StateConfigMap
from agent.model.kubernetes import Node
from agent.model.messages.quoting import shell_quote
from agent.model.plan import Notice
from agent.model.reasons import Reason
from agent.snapshot.builder import build_snapshot
from agent.snapshot.watched_kinds import CLASSES, REQUESTS, WatchedKind

_POLL_SECONDS: Final = 3.0
_MAX_PARALLEL_LABEL_WRITES: Final = 16
_MIN_REPORTED_WAIT: Final = timedelta(seconds=15)
"""A shorter wait is not reported, because every pod that is rescheduled causes some."""
_DRAIN_REQUESTED: Final = ""
"""The value of ``REPLACE_LABEL`` that starts a drain."""


class DrainHalted(Exception):  # noqa: N818 - a state, not an error
    """A drain cannot go on until the user acts. The message says why."""


class WorkerReplacement:
    """One run of `joinery replace`: ``run`` drains nodes, and ``undo`` puts them back into service."""

    def __init__(self, api: KubeApi, snapshot: Snapshot, print_message: Callable[[str], None]) -> None:
        """Prepare a run. ``snapshot`` supplies the settings and what is known of EC2, which are not read again."""
        self._api = api
        self.snapshot = snapshot
        self._print = print_message
        self._printed_messages: set[str] = set()
        self.has_requested_all_drains = False
        """Whether ``run`` has labeled all its nodes, so that a daemon would drain them without this process."""

    def run(
        self,
        node_names: Sequence[str],
        *,
        has_daemon: bool = True,
        fetch_daemon_snapshot: Callable[[], Snapshot | None] = lambda: None,
    ) -> Iterator[Node]:
        """Start the drains of these nodes, print what they wait for, and yield each node once it is drained.

        Without a daemon, the steps of the drains are carried out here. ``fetch_daemon_snapshot`` returns the daemon's
        snapshot, or None if it does not respond. Raises ``DrainHalted``.
        """
        self._request_drains(node_names)
        remaining = list(node_names)
        last_explained_at = utc_now()
        first_seen_by_message: dict[str, datetime] = {}
        while remaining:
            snapshot = self._read_snapshot(fetch_daemon_snapshot() if has_daemon else None)
            cluster = ClusterState.of(snapshot)
            nodes_by_name = {str(node.name): node for node in snapshot.nodes}
            for name in list(remaining):
                node = _require_labeled_node(cluster, name, nodes_by_name.get(name))
                if node.meta.labels[names.REPLACE_LABEL] == names.REPLACE_DRAINED:
                    remaining.remove(name)
                    yield node

            plan = decide(snapshot)
            if not has_daemon:
                for action in plan.actions:
                    self._execute(cluster, action, remaining)

            # Each of these notices says what a drain is waiting for. The timeout only runs while there is none.
            waits = [notice for notice in plan.notices if notice.kind == "Node" and notice.name in remaining]
            if waits:
                self._report_waits(waits, first_seen_by_message, snapshot.now)
                _halt_if_replacement_pod_stalls(cluster, snapshot.now)
                last_explained_at = snapshot.now
            if remaining and snapshot.now - last_explained_at > wait_timeout(cluster):
                name = remaining[0]
                raise DrainHalted(
                    f"node {name} is not drained yet; to see why: `joinery explain node/{shell_quote(name)}`"
                )
            time.sleep(_POLL_SECONDS if remaining else 0)

    def undo(self, node: Node, *others: Node) -> set[str]:
        """End the drains of the nodes and uncordon them. Return the names of those that keep somebody else's cordon."""
        nodes = (node, *others)
        node_names = [member.name for member in nodes]
        # All drains must end before any node is uncordoned, or the daemon would move the others' pods to that one.
        for member in nodes:
            self._end_drain(member)
        for name in node_names:
            self._set_cordon(name, CordonState.UNCORDONED)

        # In a hand-over, a pod is released from its ReplicaSet and serves until its replacement is available. Give
        # such pods back to their owners. The daemon would do the same, but it may be down.
        snapshot = self._read_snapshot(None)
        for action in end_releases(ClusterState.of(snapshot)):
            if isinstance(action, ReturnPod) and action.node in node_names:
                pod_path = api_paths.pods(action.pod.namespace, action.pod.name)
                self._api.merge_patch(pod_path, {"metadata": action.metadata})
        return {current.name for current in snapshot.nodes if current.name in node_names and current.unschedulable}

    def _request_drains(self, node_names: Collection[str]) -> None:
        """Cordon all these nodes, and only then label them.

        The daemon acts on the first label that it sees, and would plan to move that node's pods to any schedulable
        node, even one that is about to be drained too. It sees the writes to Nodes in their order, however late. So
        this method may be slow, or be interrupted after any write.
        """
        snapshot = self._read_snapshot(None)
        nodes_with_pods = {pod.node_name for pod in snapshot.pods if not (pod.is_tied_to_node or pod.is_finished)}
        nodes_to_label: list[Node] = []
        for node in snapshot.nodes:
            if node.name not in node_names:
                continue
            label_value = node.meta.labels.get(names.REPLACE_LABEL)
            if label_value == names.REPLACE_WAITING:
                continue  # pending pods need it; its drain resumes by itself once its pods fit elsewhere
            if is_drained_fixed_worker(node) and node.name not in nodes_with_pods:
                continue  # a new drain would make it seem that the node has only just been drained
            is_draining = label_value == _DRAIN_REQUESTED and node.unschedulable
            if not node.unschedulable:
                self._set_cordon(node.name, CordonState.CORDONED)
            if not is_draining:
                nodes_to_label.append(node)

        # Labels that arrive together fall into one batch of the daemon, which launches shared nodes for their pods.
        with ThreadPoolExecutor(_MAX_PARALLEL_LABEL_WRITES) as executor:
            writes = [executor.submit(self._label_for_drain, node) for node in nodes_to_label]
        for write in writes:
            write.result()  # raises the write's error, if any
        self.has_requested_all_drains = True

    def _label_for_drain(self, node: Node) -> None:
        """Set the label that starts a drain. ``node`` must be the Node as it was before this run cordoned it."""
        annotations: dict[str, str] = {}
        if is_cordoned_by_other(node, None):  # record that, so that Joinery never lifts this cordon
            annotations[names.CORDON_REASON] = CordonAnnotation(CordonReason.REPLACE, is_joinerys_cordon=False).text
        self._patch_node(node.name, labels={names.REPLACE_LABEL: _DRAIN_REQUESTED}, annotations=annotations)

    def _end_drain(self, node: Node) -> None:
        """Remove the label and the annotations of a drain, but leave the node cordoned."""
        annotations: dict[str, str | None] = dict.fromkeys((*DRAIN_ANNOTATIONS, *ROLLBACK_ANNOTATIONS), None)
        if node.unschedulable and not is_cordoned_by_other(node, None):
            # Keep the cordon marked as Joinery's. The daemon then leaves it alone, and ``undo`` may lift it.
            annotations[names.CORDON_REASON] = CordonAnnotation(CordonReason.REPLACE).text
        self._patch_node(node.name, labels={names.REPLACE_LABEL: None}, annotations=annotations)

    def _set_cordon(self, node_name: str, state: CordonState) -> None:
        """Cordon or uncordon a node, unless it is in that state already. The same write removes ``REPLACE_LABEL``."""
        path = api_paths.nodes(node_name)
        request = CordonRequest(state, Reason(REPLACED, "a user ran joinery replace"))
        while True:
            node = wire.node(self._api.get(path))
            action = build_cordon_write(node, None, CordonReason.REPLACE, request, utc_now())
            if not action:
                return
            # With the label of an earlier run, the cordon alone would begin a drain.
            action = replace(action, labels=action.labels | {names.REPLACE_LABEL: None})
            with suppress(Conflict):  # the daemon or the kubelet has written to the Node meanwhile, so try again
                self._api.merge_patch(path, cordon_patch(action))
                return

    def _patch_node(self, node_name: str, **metadata: object) -> None:
        """Merge labels and annotations into a Node's metadata. A value of None removes its key."""
        self._api.merge_patch(api_paths.nodes(node_name), {"metadata": metadata})

    def _read_snapshot(self, daemon_snapshot: Snapshot | None) -> Snapshot:
        """Return the initial snapshot with the cluster's objects read again.

        If there is a ``daemon_snapshot``, it supplies what only the daemon knows: the health of target groups, its
        stored state, and EC2's launch errors (``capacity_errors`` and ``launch_errors``).
        """
        initial = self.snapshot
        base = replace(
            initial,
            now=utc_now(),
            busy=(),  # no action of this process is in progress
            configmap=StateConfigMap(),
            target_groups=None,  # not read
            disrupt=False,  # plan no voluntary disruptions, such as consolidation
            provision=True,  # do not wait to batch pending pods
            settings=replace(initial.settings, hand_over=False),  # only the daemon carries out hand-overs
        )
        if daemon_snapshot is not None:
            daemon_state = daemon_snapshot.in_process_state
            base = replace(
                base,
                target_groups=daemon_snapshot.target_groups,
                configmap=StateConfigMap(stored=daemon_snapshot.configmap.stored),
                in_process_state=replace(
                    base.in_process_state,
                    capacity_errors=daemon_state.capacity_errors,
                    launch_errors=daemon_state.launch_errors,
                ),
            )
        # The last argument means that there are no default topology spread constraints.
        return build_snapshot(base, self._read_objects, lambda _: initial.instance_types, {})

    def _read_objects(self, kind: WatchedKind) -> tuple[Any, ...] | None:
        """Return the cluster's objects of one kind, or None if the kind is optional and may not be read."""
        if kind is CLASSES:
            return self.snapshot.classes  # these have their subnets and images from EC2
        if kind is REQUESTS:  # ProvisioningRequests
            return ()
        try:
            return tuple(map(kind.decode, list_raw_items(self._api, *collection_paths(kind))))
        except Denied:
            if kind.is_optional:
                return None
            raise

    def _execute(self, cluster: ClusterState, action: Action, node_names: Collection[str]) -> None:
        """Carry out an action if it belongs to the drain of one of these nodes. Any other action is ignored."""
        match action:
            case CordonNode(node=node) if node.name in node_names:
                with suppress(Conflict):  # the next poll decides again
                    self._api.merge_patch(api_paths.nodes(node.name), cordon_patch(action))
            case RelabelNode(node=node) if node.name in node_names:
                self._patch_node(node.name, labels=action.labels, annotations=action.annotations)
            case EvictPod() if action.node in node_names:
                with suppress(Retryable):
                    result = evict(self._api, action.pod)
                    if result.done:
                        self._print(record_eviction(self._api, cluster, action))
                    else:
                        self._print_once(f"pod {action.pod.namespace}/{action.pod.name} waits: {result.message}")

    def _report_waits(self, waits: Sequence[Notice], first_seen_by_message: dict[str, datetime], now: datetime) -> None:
        """Print the waits that have lasted long enough. Raises ``DrainHalted`` if one is a warning."""
        for notice in waits:
            message = notice.reason.message
            if notice.warning:
                raise DrainHalted(message)
            first_seen = first_seen_by_message.setdefault(message, now)
            if now - first_seen >= _MIN_REPORTED_WAIT:
                self._print_once(message)

    def _print_once(self, message: str) -> None:
        if message not in self._printed_messages:
            self._printed_messages.add(message)
            self._print(message)


def _require_labeled_node(cluster: ClusterState, name: str, node: Node | None) -> Node:
    """Return the node if it still exists and has ``REPLACE_LABEL``. Raises ``DrainHalted`` otherwise."""
    if node is not None and names.REPLACE_LABEL in node.meta.labels:
        return node
    # The daemon removes the label when it rolls back a single replica that cannot start elsewhere.
    rollback_message = rollback_notices.describe_rollback(cluster, node) if node is not None else ""
    raise DrainHalted(
        rollback_message
        or (
            f"node {name} no longer exists, or no longer has the label {names.REPLACE_LABEL}, which marks it for "
            "replacement"
        )
    )


def _halt_if_replacement_pod_stalls(cluster: ClusterState, now: datetime) -> None:
    """Raise ``DrainHalted`` if the replacement of an evicted pod is overdue."""
    for due_at, notice in stalled_move_warnings(cluster, include_pods_without_node=True):
        if due_at <= now:
            raise DrainHalted(f"{notice.reason.message}. Do not terminate the instances")
