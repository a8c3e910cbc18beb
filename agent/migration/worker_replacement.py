"""Has nodes emptied that Joinery did not launch, for `joinery replace`.

The nodes get a label here. The daemon then launches nodes for their pods and drains them like its own. No instance is
ever terminated.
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
from agent.core.draining import single_replica_rollback
from agent.core.draining.eviction_order import wait_timeout
from agent.core.draining.failing_replacement_pods import stalled_move_warnings
from agent.core.draining.fixed_workers import DRAIN_ANNOTATIONS, is_drained_fixed_worker
from agent.core.draining.single_replica_hand_over import cancellations
from agent.core.lifecycle.cordons import CordonRequest, CordonState, build_cordon_write
from agent.core.state.cluster import ClusterState
from agent.core.state.cordon_annotations import CordonAnnotation, CordonReason, is_cordoned_by_other
from agent.core.state.node_disruptions import REPLACED
from agent.kube import api_paths
from agent.kube.api import KubeApi
from agent.kube.clock import utc_now
from agent.kube.cordons import cordon_patch
from agent.kube.errors import Conflict, Denied, Retryable
from agent.kube.eviction import evict
from agent.kube.installation.object_kinds import list_raw_items
from agent.kube.list_objects import collection_paths
from agent.migration.evictions_without_daemon import tell_of_eviction
from agent.model import names
from agent.model.actions import Action, CordonNode, EvictPod, RelabelNode, ReturnPod
from agent.model.kubernetes import Node
from agent.model.plan import Snapshot, StateConfigMap
from agent.model.reasons import Reason
from agent.model.user_messages import shell_quote
from agent.snapshot.builder import build_snapshot
from agent.snapshot.watched_kinds import CLASSES, REQUESTS, WatchedKind

LOOK_SECONDS: Final = 3.0
_LABELS_AT_ONCE: Final = 16
_WORTH_SAYING: Final = timedelta(seconds=15)
"""How long a wait must last to be told. Each pod that moves brings some that end sooner."""


class DrainHalted(Exception):  # noqa: N818 - a state, not a fault
    """A drain cannot go on without a person; the text says why."""


class WorkerReplacement:
    """One run of `joinery replace`, which empties nodes that Joinery did not launch."""

    def __init__(self, api: KubeApi, snapshot: Snapshot, say: Callable[[str], None]) -> None:
        """Prepare a run. Settings and what is known of EC2 come from ``snapshot``; ``say`` gets each message once."""
        self._api = api
        self.snapshot = snapshot
        self._say = say
        self._said = set[str]()
        self.has_labelled_all = False
        """Whether ``run`` has labelled all its nodes, so that a daemon would empty them without this process."""

    def run(
        self,
        chosen: Sequence[str],
        *,
        has_daemon: bool = True,
        ask_daemon: Callable[[], Snapshot | None] = lambda: None,
    ) -> Iterator[Node]:
        """Mark the chosen nodes, say what their drains wait for, and yield each node once it is drained.

        Without a daemon, the steps of the drains are carried out here. ``ask_daemon`` returns the daemon's snapshot,
        or None if it does not answer. Raises ``DrainHalted``.
        """
        self._mark(chosen)
        left = list(chosen)
        moved_at, waiting_since = utc_now(), dict[str, datetime]()
        while left:
            snapshot = self._current_snapshot(ask_daemon() if has_daemon else None)
            cluster = ClusterState.of(snapshot)
            nodes = {str(node.name): node for node in snapshot.nodes}
            for name in left[:]:
                if (node := nodes.get(name)) is None or names.REPLACE_LABEL not in node.meta.labels:
                    why = single_replica_rollback.describe_rollback(cluster, node) if node is not None else ""
                    raise DrainHalted(why or f"node {name} is gone, or no longer has the label {names.REPLACE_LABEL}")
                if node.meta.labels[names.REPLACE_LABEL] == names.REPLACE_DRAINED:
                    left.remove(name)
                    yield node
            plan = decide(snapshot)
            if not has_daemon:
                for action in plan.actions:
                    self._carry_out(cluster, action, left)
            waits = [notice for notice in plan.notices if notice.kind == "Node" and notice.name in left]
            for notice in waits:
                if notice.warning:
                    raise DrainHalted(notice.reason.message)
                if snapshot.now - waiting_since.setdefault(notice.reason.message, snapshot.now) >= _WORTH_SAYING:
                    self._say_once(notice.reason.message)
            for due, notice in stalled_move_warnings(cluster, with_pending=True) if waits else ():
                if due <= snapshot.now:
                    raise DrainHalted(f"{notice.reason.message}. Keep the machines")
            moved_at = snapshot.now if waits else moved_at
            if left and snapshot.now - moved_at > wait_timeout(cluster):
                raise DrainHalted(
                    f"node {left[0]} is not drained yet; to see why: `joinery explain node/{shell_quote(left[0])}`"
                )
            time.sleep(LOOK_SECONDS if left else 0)

    def _mark(self, chosen: Collection[str]) -> None:
        """Cordon all chosen nodes, and only then label them.

        The daemon acts on the first label that it sees, and would count on any open node for that one's pods. It sees
        the writes to Nodes in their order, however late. So this may be slow, or end after any write.
        """
        before = self._current_snapshot(None)
        in_use = {pod.node_name for pod in before.pods if not (pod.is_tied_to_node or pod.is_finished)}
        unlabelled = list[Node]()
        for node in (node for node in before.nodes if node.name in chosen):
            label = node.meta.labels.get(names.REPLACE_LABEL)
            if label == names.REPLACE_WAITING or (is_drained_fixed_worker(node) and node.name not in in_use):
                continue  # a new drain would make an emptied machine seem freshly emptied
            if not node.unschedulable:
                self._set_openness(node.name, CordonState.CORDONED)
            if label != "" or not node.unschedulable:
                unlabelled.append(node)
        # Labels that arrive together fall into one batch of the daemon, which buys shared nodes for their pods.
        with ThreadPoolExecutor(_LABELS_AT_ONCE) as threads:
            writes = [threads.submit(self._label, node) for node in unlabelled]
        for write in writes:
            write.result()
        self.has_labelled_all = True

    def _label(self, node: Node) -> None:
        """Have the node drained. A cordon that it had before this run is noted as somebody else's."""
        notes = dict[str, str]()
        if is_cordoned_by_other(node, None):
            notes[names.CORDON_REASON] = CordonAnnotation(CordonReason.REPLACE, has_cordon=False).text
        self._patch_node(node.name, labels={names.REPLACE_LABEL: ""}, annotations=notes)

    def undo(self, node: Node, *others: Node) -> set[str]:
        """End the drains of the nodes, open them, and give pods that are being handed over back to their owners.

        All drains end before the first node opens, or the daemon would move the pods of the others to that one.
        Returns the names of the nodes that keep somebody else's cordon.
        """
        ended = [one.name for one in (node, *others)]
        annotations = dict.fromkeys((*DRAIN_ANNOTATIONS, *single_replica_rollback.ROLLBACK_ANNOTATIONS))
        for one in (node, *others):
            # With this mark the cordon stays ours without the label, and the daemon leaves it to this command.
            is_ours = one.unschedulable and not is_cordoned_by_other(one, None)
            mark = {names.CORDON_REASON: CordonAnnotation(CordonReason.REPLACE).text} if is_ours else {}
            self._patch_node(one.name, labels={names.REPLACE_LABEL: None}, annotations=annotations | mark)
        for name in ended:
            self._set_openness(name, CordonState.UNCORDONED)
        # The daemon would do the same, but it may be down.
        after = self._current_snapshot(None)
        for action in cancellations(ClusterState.of(after)):
            if isinstance(action, ReturnPod) and action.node in ended:
                self._api.merge_patch(
                    api_paths.pods(action.pod.namespace, action.pod.name), {"metadata": action.metadata}
                )
        return {one.name for one in after.nodes if one.name in ended and one.unschedulable}

    def _set_openness(self, name: str, openness: CordonState) -> None:
        """Close the node until it is labelled, or open it. The daemon and the kubelet may write to it meanwhile."""
        path, wish = (
            api_paths.nodes(name),
            CordonRequest(openness, Reason(REPLACED, "a person has run joinery replace")),
        )
        while action := build_cordon_write(wire.node(self._api.get(path)), None, CordonReason.REPLACE, wish, utc_now()):
            # With the label of an earlier run, the cordon alone would begin a drain.
            with suppress(Conflict):
                self._api.merge_patch(
                    path, cordon_patch(replace(action, labels=action.labels | {names.REPLACE_LABEL: None}))
                )
                return

    def _patch_node(self, name: str, **metadata: object) -> None:
        self._api.merge_patch(api_paths.nodes(name), {"metadata": metadata})

    def _current_snapshot(self, daemons: Snapshot | None) -> Snapshot:
        """Return the snapshot with the cluster's objects read again. Hand-overs are the daemon's.

        What only the daemon knows, such as EC2's refusals, comes from its snapshot ``daemons``.
        """
        first = self.snapshot

        def read(kind: WatchedKind) -> tuple[Any, ...] | None:
            if kind in {CLASSES, REQUESTS}:
                return first.classes if kind is CLASSES else ()
            with suppress(*[Denied] * kind.is_optional):
                return tuple(map(kind.decode, list_raw_items(self._api, *collection_paths(kind))))
            return None

        base = replace(first, now=utc_now(), busy=(), configmap=StateConfigMap(), target_groups=None, disrupt=False)
        base = replace(base, settings=replace(first.settings, hand_over=False), provision=True)
        if daemons is not None:
            base = replace(
                base, target_groups=daemons.target_groups, configmap=StateConfigMap(stored=daemons.configmap.stored)
            )
            refusals, answers = daemons.in_process_state.capacity_errors, daemons.in_process_state.answers
            base = replace(
                base, in_process_state=replace(base.in_process_state, capacity_errors=refusals, answers=answers)
            )
        return build_snapshot(base, read, lambda _: first.instance_types, {})

    def _carry_out(self, cluster: ClusterState, action: Action, nodes: Collection[str]) -> None:
        """Carry out an action if it belongs to the drain of one of these nodes."""
        match action:
            case CordonNode(node=node) if node.name in nodes:
                with suppress(Conflict):  # the next look decides again
                    self._api.merge_patch(api_paths.nodes(node.name), cordon_patch(action))
            case RelabelNode(node=node) if node.name in nodes:
                self._patch_node(node.name, labels=action.labels, annotations=action.annotations)
            case EvictPod() if action.node in nodes:
                with suppress(Retryable):
                    if (answer := evict(self._api, action.pod)).done:
                        self._say(tell_of_eviction(self._api, cluster, action))
                    else:
                        self._say_once(f"pod {action.pod.namespace}/{action.pod.name} waits: {answer.message}")

    def _say_once(self, sentence: str) -> None:
        if sentence not in self._said:
            self._said.add(sentence)
            self._say(sentence)
