"""Decides when to stop waiting for kube-scheduler to bind a pod for which Joinery sees free capacity.

kube-scheduler may know something that Joinery does not, such as that a node has no disk space left for a volume. If
Joinery kept counting on that node, the pod would stay Pending forever. So such a pod goes through these states:

1. *Not bindable yet*: its node is not schedulable, or its gang (an all-or-nothing group of pods) lacks a node.
2. *Waiting*: kube-scheduler could bind it, and gets time to do so.
3. *Rejected*: ``_BIND_TIMEOUT`` has passed, kube-scheduler has tried again, and, on a new node, the DaemonSets have
   started. The pod gets a back-off, and ``rejected_pods`` takes over.

The first two are remembered between cycles as an ``UnboundPlacement``.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Final, NamedTuple

import msgspec

from agent.core.lifecycle.scheduler_disagreements.rejected_pods import Rejection, rejection_backoffs
from agent.core.lifecycle.scheduler_disagreements.schedulable_nodes import schedulable_nodes
from agent.core.lifecycle.scheduler_disagreements.scheduler_attempts import (
    has_scheduler_retried,
    outdated_message_of,
    quoted_message,
)
from agent.core.scheduling.pod_classification import is_active, is_pending
from agent.core.scheduling.taints import has_just_joined
from agent.core.state.backoffs import Backoffs
from agent.core.state.cluster import ClusterState
from agent.model.inputs.observations import UnboundPlacement
from agent.model.kubernetes import Pod
from agent.model.names import NodeName, PodKey
from agent.model.plan import Placement

_BIND_TIMEOUT: Final = timedelta(minutes=1)
"""How long kube-scheduler may take to bind a pod once there is capacity for it."""


class UnboundPods(msgspec.Struct, frozen=True):
    """The pods that the plan places on a node or NodeClaim, but that are not bound yet."""

    waiting: dict[PodKey, UnboundPlacement] = {}
    """The pods that kube-scheduler may still bind. The daemon remembers this for the next cycle."""
    new_backoffs: Backoffs = {}
    """New back-offs for the pods that now count as rejected."""
    next_at: datetime | None = None
    """The next time at which a waiting pod may count as rejected."""


class _Waiting(NamedTuple):
    """A pod that is not rejected yet."""

    state: UnboundPlacement
    check_at: datetime | None = None
    """When to look at the pod again, or None if the daemon's regular cycles, every few seconds, are enough."""


def track_unbound_pods(cluster: ClusterState, placements: Iterable[Placement]) -> UnboundPods:
    """Sort the unbound pods that have a placement into those that are still waiting and those that are rejected."""
    # The name of a node, or of a NodeClaim whose node has not joined yet, and which is therefore never schedulable.
    target_by_pod = {
        placement.pod: placement.node or placement.claim or "" for placement in placements if placement.launch is None
    }
    if not target_by_pod:
        return UnboundPods()
    schedulable_since_by_node = schedulable_nodes(cluster)
    incomplete_gangs = _incomplete_gangs(cluster, target_by_pod, schedulable_since_by_node)

    waiting: dict[PodKey, UnboundPlacement] = {}
    rejections = []
    check_times = []
    for pod in cluster.unbound_pods:
        target = target_by_pod.get(pod.key)
        if target is None or not pod.unschedulable_message or not is_pending(pod):
            continue
        is_bindable = target in schedulable_since_by_node and (pod.meta.namespace, pod.gang) not in incomplete_gangs
        if not is_bindable:
            waiting[pod.key] = UnboundPlacement(since=None, scheduler_message=pod.unschedulable_message)
            continue

        outcome = _wait_or_reject(cluster, pod, NodeName(target), schedulable_since_by_node[target])
        if isinstance(outcome, Rejection):
            rejections.append(outcome)
        else:
            waiting[pod.key] = outcome.state
            check_times.append(outcome.check_at)
    next_at = min((time for time in check_times if time is not None), default=None)
    return UnboundPods(waiting, rejection_backoffs(cluster, rejections), next_at)


def _incomplete_gangs(
    cluster: ClusterState, target_by_pod: Mapping[PodKey, str], schedulable_since_by_node: Mapping[str, datetime]
) -> set[tuple[str, str]]:
    """Return the namespace and name of each gang in which a pod has no schedulable node, so that none is bound."""
    return {
        (pod.meta.namespace, pod.gang)
        for pod in cluster.unbound_pods
        if pod.gang and is_active(pod) and target_by_pod.get(pod.key) not in schedulable_since_by_node
    }


def _wait_or_reject(
    cluster: ClusterState, pod: Pod, node_name: NodeName, schedulable_since: datetime
) -> _Waiting | Rejection:
    """Return the state of a pod that kube-scheduler could bind to the node."""
    now = cluster.snapshot.now
    previous = cluster.snapshot.in_process_state.unbound_placements.get(pod.key)
    if previous is None or previous.since is None:  # it was not bindable in the last cycle, so its wait begins now
        # A message is outdated if kube-scheduler wrote it before it knew the node.
        outdated_message = outdated_message_of(cluster, pod, previous, schedulable_since)
        return _Waiting(UnboundPlacement(since=now, scheduler_message=outdated_message), check_at=now + _BIND_TIMEOUT)

    waited = now - previous.since
    if waited < _BIND_TIMEOUT:
        return _Waiting(previous, check_at=previous.since + _BIND_TIMEOUT)
    if not has_scheduler_retried(pod, previous.scheduler_message, waited):
        return _Waiting(previous)
    if _has_starting_daemonsets(cluster, node_name):
        return _Waiting(previous, check_at=now + _BIND_TIMEOUT)
    return Rejection(pod, node_name)


def _has_starting_daemonsets(cluster: ClusterState, node_name: NodeName) -> bool:
    """Return whether the node is new, and a DaemonSet's pod there has not been ready for ``_BIND_TIMEOUT`` yet.

    That pod may still provide what kube-scheduler misses, as a CSI driver adds the label that its volumes require.
    """
    now = cluster.snapshot.now
    daemon_pods = (pod for pod in cluster.pods_by_node.get(node_name, ()) if pod.is_daemonset_pod and is_active(pod))
    if all(pod.ready and (pod.ready_since is None or now - pod.ready_since >= _BIND_TIMEOUT) for pod in daemon_pods):
        return False
    return any(node.name == node_name and has_just_joined(node, now) for node in cluster.snapshot.nodes)


def scheduler_objections(cluster: ClusterState, placements: Iterable[Placement]) -> dict[PodKey, str]:
    """Return kube-scheduler's last message for each pod that is still unbound although the plan places it on a node.

    A pod is included only if that node has been schedulable for at least ``_BIND_TIMEOUT``.
    """
    node_by_pod = {placement.pod: placement.node for placement in placements if placement.node is not None}
    schedulable_since_by_node = schedulable_nodes(cluster) if node_by_pod else {}
    now = cluster.snapshot.now
    settled_nodes = {name for name, since in schedulable_since_by_node.items() if now - since >= _BIND_TIMEOUT}
    return {
        pod.key: quoted_message(pod)
        for pod in cluster.unbound_pods
        if pod.unschedulable_message and node_by_pod.get(pod.key) in settled_nodes
    }
