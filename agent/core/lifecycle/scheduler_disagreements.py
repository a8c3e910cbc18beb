"""Handles pods that kube-scheduler does not bind, although Joinery sees free capacity for them.

kube-scheduler then knows something that Joinery does not, such as that the nodes have no disk space left for a volume.
If Joinery kept counting on those nodes, the pod would stay Pending forever. So it escalates in steps:

1. ``track_unbound_pods`` gives kube-scheduler time to bind the pod. If kube-scheduler tries again and still fails, the
   pod counts as *rejected* and gets a back-off. The existing nodes then no longer count as capacity for it.
2. A new node may help, so ``pods_to_retry`` lets one rejected pod of each workload have one.
3. If kube-scheduler rejects that node too, no node is launched or retained for those pods. They are tried again when
   the back-off ends, after an hour or more, because the cause may have disappeared.

Whether kube-scheduler has tried again shows only in the message of the pod's PodScheduled condition, so that message is
remembered and compared. A pod is in one of these states:

* not bindable yet: it has an ``UnboundPlacement`` whose ``since`` is None
* waiting: ``since`` is set
* rejected: it has a back-off of the kind SCHEDULER_REFUSES whose ``claim`` is ""
* rejected on a new node too: that ``claim`` names the NodeClaim that was launched for the pod
"""

import re
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Final

import msgspec

from agent.core.lifecycle.launch_backoff.workloads import workload_id_of
from agent.core.scheduling.pod_classification import is_active, is_pending, pods_launched_for
from agent.core.scheduling.taints import awaits_taint_removal, has_just_joined
from agent.core.state import backoffs
from agent.core.state.backoffs import BackoffKind, Backoffs
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.observations import UnboundPlacement
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Node, NodeClaim, Pod
from agent.model.names import NodeName, PodKey
from agent.model.plan import Placement
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement

_BIND_TIMEOUT: Final = timedelta(minutes=1)
"""How long kube-scheduler may take to bind a pod once there is capacity for it."""
_SCHEDULER_RETRY_INTERVAL: Final = timedelta(minutes=6)
"""kube-scheduler tries a pending pod again within this time, even if nothing has changed."""
_MESSAGE_WITH_NODE_COUNT: Final = re.compile(r"0/[0-9]+ nodes |no nodes available")
_MAX_MESSAGE_LENGTH: Final = 600
"""How many characters of kube-scheduler's message are quoted. It lists a reason for every kind of node."""


class UnboundPods(msgspec.Struct, frozen=True):
    """The pods that the plan places on a node or NodeClaim, but that are not bound yet."""

    waiting: dict[PodKey, UnboundPlacement] = {}
    """The pods that kube-scheduler may still bind. The daemon remembers this for the next cycle."""
    new_backoffs: Backoffs = {}
    """New back-offs for the pods that now count as rejected."""
    next_at: datetime | None = None
    """The next time at which a waiting pod may count as rejected."""


class LaunchRetry(msgspec.Struct, frozen=True):
    """Permission to launch one new node for a pod that kube-scheduler has rejected on the existing nodes."""

    node_exclusion: Requirement
    """A requirement that excludes the nodes on which kube-scheduler has rejected the pod."""


def track_unbound_pods(cluster: ClusterState, placements: Iterable[Placement]) -> UnboundPods:
    """Sort the unbound pods that have a placement into those that are still waiting and those that are rejected.

    A pod counts as rejected if its node has been schedulable for ``_BIND_TIMEOUT``, kube-scheduler has tried again
    since, and, on a new node, the DaemonSets have started.
    """
    now = cluster.snapshot.now
    # The name of a node, or of a NodeClaim whose node has not joined yet, and which is therefore never schedulable.
    target_by_pod = {
        placement.pod: placement.node or placement.claim or "" for placement in placements if placement.launch is None
    }
    if not target_by_pod:
        return UnboundPods()
    claims_by_node = _claims_by_node(cluster)
    schedulable_since_by_node = _schedulable_nodes(cluster)
    # No pod of a gang (an all-or-nothing group) is bound before all of its pods have a schedulable node.
    incomplete_gangs = {
        (pod.meta.namespace, pod.gang)
        for pod in cluster.unbound_pods
        if pod.gang and is_active(pod) and target_by_pod.get(pod.key) not in schedulable_since_by_node
    }

    waiting: dict[PodKey, UnboundPlacement] = {}
    rejected: dict[str, Backoff] = {}  # by ``_backoff_subject``
    check_times = []
    for pod in cluster.unbound_pods:
        node_name = target_by_pod.get(pod.key)
        if node_name is None or not pod.unschedulable_message or not is_pending(pod):
            continue
        schedulable_since = schedulable_since_by_node.get(node_name)
        # ``previous.scheduler_message`` is from before the wait began, so a different message shows a new attempt.
        previous = cluster.snapshot.in_process_state.unbound_placements.get(pod.key)

        if schedulable_since is None or (pod.meta.namespace, pod.gang) in incomplete_gangs:
            # The pod cannot be bound yet, so its wait has not begun.
            waiting[pod.key] = UnboundPlacement(scheduler_message=pod.unschedulable_message)
        elif previous is None or previous.since is None:
            waiting[pod.key] = UnboundPlacement(
                since=now, scheduler_message=_outdated_message(cluster, pod, previous, schedulable_since)
            )
            check_times.append(now + _BIND_TIMEOUT)
        elif now - previous.since < _BIND_TIMEOUT:
            waiting[pod.key] = previous
            check_times.append(previous.since + _BIND_TIMEOUT)
        elif not _has_scheduler_retried(pod, previous.scheduler_message, waited=now - previous.since):
            waiting[pod.key] = previous
        elif _has_starting_daemonsets(cluster, node_name):
            waiting[pod.key] = previous
            check_times.append(now + _BIND_TIMEOUT)
        else:
            rejected[_backoff_subject(pod)] = _rejection_backoff(cluster, pod, node_name, claims_by_node.get(node_name))

    if rejected:
        rejected = _with_launched_claims(rejected, claims_by_node)
    return UnboundPods(
        waiting=waiting,
        new_backoffs=backoffs.by_stored_key(BackoffKind.SCHEDULER_REFUSES, rejected),
        next_at=min(check_times, default=None),
    )


def _outdated_message(
    cluster: ClusterState, pod: Pod, previous: UnboundPlacement | None, schedulable_since: datetime
) -> str:
    """Return the message that kube-scheduler wrote before the pod's node was schedulable, and so does not reject it.

    Returns "" if kube-scheduler already knew the node when it wrote the pod's current message.
    """
    if pod.meta.created_at is not None and pod.meta.created_at > schedulable_since:
        return ""
    if previous is not None:
        return previous.scheduler_message
    # After a restart there is no earlier message to compare with. So go by the number of nodes in the current one.
    has_had_time_to_retry = cluster.snapshot.now - schedulable_since >= _SCHEDULER_RETRY_INTERVAL
    counts_all_nodes = pod.unschedulable_message.startswith(f"0/{len(cluster.snapshot.nodes)} nodes ")
    return "" if has_had_time_to_retry and counts_all_nodes else pod.unschedulable_message


def _has_scheduler_retried(pod: Pod, outdated_message: str, waited: timedelta) -> bool:
    """Return whether kube-scheduler has tried the pod again: its message has changed, or a retry is overdue."""
    if pod.unschedulable_message != outdated_message:
        return True
    # A retry can also give the same message, so time counts too. But a new node would have changed a message that
    # counts nodes ("0/3 nodes ..."). If such a message is unchanged, kube-scheduler is probably down.
    return waited >= _SCHEDULER_RETRY_INTERVAL and not _MESSAGE_WITH_NODE_COUNT.match(pod.unschedulable_message)


def pods_to_retry(cluster: ClusterState) -> dict[PodKey, LaunchRetry]:
    """Choose the rejected pods for which one new node may be launched.

    At most one pod is chosen per workload, and none if a new node has already failed to help that workload. Pods of a
    gang are never chosen, because one node is not enough to start a gang.
    """
    now = cluster.snapshot.now
    backoff_by_subject = backoffs.of_kind(backoffs.stored_in(cluster.snapshot), BackoffKind.SCHEDULER_REFUSES)
    if not backoff_by_subject:
        return {}
    rejected_pods = [pod for pod in cluster.unbound_pods if _backoff_subject(pod) in backoff_by_subject]

    def backoff_of(pod: Pod) -> Backoff:
        return backoff_by_subject[_backoff_subject(pod)]

    # A back-off names a NodeClaim once a node has been launched for its pod in vain.
    retried_workloads = {workload_id_of(pod) for pod in rejected_pods if backoff_of(pod).claim}
    schedulable_since_by_node = _schedulable_nodes(cluster)
    hostnames = {str(node.name): node.meta.labels.get(names.HOSTNAME, node.name) for node in cluster.snapshot.nodes}

    retries: dict[PodKey, LaunchRetry] = {}
    # The oldest rejection comes first, so that a pod that is rejected later gets no second node for the same workload.
    for pod in sorted(rejected_pods, key=lambda pod: (backoff_of(pod).failed_at, pod.key)):
        backoff = backoff_of(pod)
        if workload_id_of(pod) in retried_workloads or pod.gang or not is_pending(pod) or backoff.until <= now:
            continue
        retried_workloads.add(workload_id_of(pod))
        rejected_at = backoff.failed_at
        tried_hosts = sorted(
            hostnames[name] for name, since in schedulable_since_by_node.items() if since <= rejected_at
        )
        retries[pod.key] = LaunchRetry(Requirement(names.HOSTNAME, "NotIn", tuple(tried_hosts)))
    return retries


def scheduler_objections(cluster: ClusterState, placements: Iterable[Placement]) -> dict[PodKey, str]:
    """Return kube-scheduler's last message for each pod that is still unbound although the plan places it on a node.

    A pod is included only if that node has been schedulable for at least ``_BIND_TIMEOUT``.
    """
    node_by_pod = {placement.pod: placement.node for placement in placements if placement.node is not None}
    schedulable_since_by_node = _schedulable_nodes(cluster) if node_by_pod else {}
    now = cluster.snapshot.now
    settled_nodes = {name for name, since in schedulable_since_by_node.items() if now - since >= _BIND_TIMEOUT}
    return {
        pod.key: _shortened_message(pod)
        for pod in cluster.unbound_pods
        if pod.unschedulable_message and node_by_pod.get(pod.key) in settled_nodes
    }


def _shortened_message(pod: Pod) -> str:
    return pod.unschedulable_message[:_MAX_MESSAGE_LENGTH].rstrip(". ")


def _backoff_subject(pod: Pod) -> str:
    """Return the name under which the pod's back-off is stored. ``launch_backoff`` builds the same name."""
    return pod.meta.uid or pod.key


def _claims_by_node(cluster: ClusterState) -> dict[str, NodeClaim]:
    claims: dict[str, NodeClaim] = {}
    for claim in cluster.snapshot.claims:
        node = cluster.node_of(claim)
        if node is not None:
            claims[node.name] = claim
    return claims


def _schedulable_nodes(cluster: ClusterState) -> dict[str, datetime]:
    """Return the names of the nodes to which kube-scheduler can bind pods, each with the time since which it can."""
    claims_by_node = _claims_by_node(cluster)
    since_by_node: dict[str, datetime] = {}
    for node in cluster.snapshot.nodes:
        since = _schedulable_since(node, claims_by_node.get(node.name), cluster.snapshot.now)
        if since is not None:
            since_by_node[node.name] = since
    return since_by_node


def _schedulable_since(node: Node, claim: NodeClaim | None, now: datetime) -> datetime | None:
    """Return since when kube-scheduler can bind pods to the node, or None if it cannot."""
    if node.ready != "True" or awaits_taint_removal(node, now):  # an agent has yet to remove its startup taint
        return None
    initialized_at = None
    if claim is not None:
        # A node that is booked for a ProvisioningRequest stays cordoned until the request's pods arrive.
        if not claim.is_true("Initialized") or names.BOOKED_FOR in claim.meta.annotations:
            return None
        initialized_at = claim.changed_at("Initialized")
    times = (node.meta.created_at, node.ready_since, initialized_at)
    return max((time for time in times if time is not None), default=None)


def _has_starting_daemonsets(cluster: ClusterState, node_name: str) -> bool:
    """Return whether the node is new, and a DaemonSet's pod there has not been ready for ``_BIND_TIMEOUT`` yet.

    That pod may still provide what kube-scheduler misses, as a CSI driver adds the label that its volumes require.
    """
    now = cluster.snapshot.now
    daemon_pods = (
        pod for pod in cluster.pods_by_node.get(NodeName(node_name), ()) if pod.is_daemonset_pod and is_active(pod)
    )
    if all(pod.ready and (pod.ready_since is None or now - pod.ready_since >= _BIND_TIMEOUT) for pod in daemon_pods):
        return False
    return any(node.name == node_name and has_just_joined(node, now) for node in cluster.snapshot.nodes)


def _with_launched_claims(
    rejected: Mapping[str, Backoff], claims_by_node: Mapping[str, NodeClaim]
) -> dict[str, Backoff]:
    """Return the back-offs with ``claim`` set where a node was launched for the pod, and so did not help."""
    claim_name_by_pod = {}
    for claim in claims_by_node.values():
        # A node that is being removed was launched for an earlier pod with the same name.
        if claim.is_true("Initialized") and not claim.is_being_removed:
            for pod_key in pods_launched_for(claim):
                claim_name_by_pod[pod_key] = claim.name
    return {
        subject: msgspec.structs.replace(backoff, claim=claim_name_by_pod.get(backoff.pod, backoff.claim))
        for subject, backoff in rejected.items()
    }


def _rejection_backoff(cluster: ClusterState, pod: Pod, node_name: str, claim: NodeClaim | None) -> Backoff:
    """Return a new or longer back-off for a pod that kube-scheduler does not bind. ``claim`` is the node's, if any."""
    kind = BackoffKind.SCHEDULER_REFUSES
    previous = backoffs.find_last(cluster.snapshot, kind, _backoff_subject(pod))
    until = backoffs.end_after_failure(cluster.snapshot.now, kind, previous)
    pool = cluster.pool_of(claim) if claim is not None else None
    no_node = "No node" if pod.gang else "Joinery may try one new node for pods like this one. No other node"
    message = (
        f"there is capacity for the pod on node {node_name}, but {pod.scheduler_name or 'kube-scheduler'} does not "
        f"bind it: {_shortened_message(pod)}. {no_node} is kept or launched for the pod before {until:%Y-%m-%d %H:%M} "
        "UTC, unless you run `joinery resume`"
    )
    # Carrying the NodeClaim over remembers that a new node has been tried, so that no other one is launched.
    tried_claim = previous.claim if previous is not None else ""
    return backoffs.after_failure(
        cluster, kind, previous, Reason(kind.code, message), pool=pool, pod=pod.key, claim=tried_claim
    )
