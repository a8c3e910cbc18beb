"""Decides what happens to a *rejected* pod: one that kube-scheduler does not bind, although Joinery sees capacity.

1. The pod gets a back-off (``rejection_backoffs``). The existing nodes then no longer count as capacity for it.
2. A new node may help, so one rejected pod of each workload may have one (``pods_to_retry``).
3. If kube-scheduler rejects the pod there too, its next back-off names that node's NodeClaim. No node is then launched
   or retained for the workload's rejected pods.

The pods are tried again when the back-off ends, after an hour or more, because the cause may have disappeared.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Final, NamedTuple

import msgspec

from agent.core.lifecycle.launch_backoff.workloads import workload_id_of
from agent.core.lifecycle.scheduler_disagreements.schedulable_nodes import schedulable_nodes
from agent.core.lifecycle.scheduler_disagreements.scheduler_attempts import quoted_message
from agent.core.scheduling.pod_classification import is_pending, pods_launched_for
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.backoffs import Backoffs, pod_subject
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import Pod
from agent.model.names import ClaimName, NodeName, PodKey
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement

_KIND: Final = BackoffKind.SCHEDULER_REFUSES


class Rejection(NamedTuple):
    """A pod that has just been rejected, and the node on which Joinery sees capacity for it."""

    pod: Pod
    node_name: NodeName


class LaunchRetry(msgspec.Struct, frozen=True):
    """Permission to launch one new node for a pod that kube-scheduler has rejected on the existing nodes."""

    node_exclusion: Requirement
    """A requirement that excludes the nodes on which kube-scheduler has rejected the pod."""


def rejection_backoffs(cluster: ClusterState, rejections: Sequence[Rejection]) -> Backoffs:
    """Return a new or longer back-off for each pod that has just been rejected."""
    if not rejections:
        return {}
    launched_claims = _launched_claims_by_pod(cluster)
    by_subject = {}
    for rejection in rejections:
        by_subject[pod_subject(rejection.pod)] = _next_backoff(cluster, rejection, launched_claims)
    return backoffs.by_stored_key(_KIND, by_subject)


def _launched_claims_by_pod(cluster: ClusterState) -> dict[PodKey, ClaimName]:
    """Return, for each pod for which a node was launched and has been initialized, that node's NodeClaim."""
    # If several NodeClaims have the same node, only the last one counts.
    claims_by_node = {}
    for claim in cluster.snapshot.claims:
        if node := cluster.node_of(claim):
            claims_by_node[node.name] = claim
    claims_by_pod = {}
    for claim in claims_by_node.values():
        # A node that is being removed was launched for an earlier pod with the same name.
        if claim.is_true("Initialized") and not claim.is_being_removed:
            for pod_key in pods_launched_for(claim):
                claims_by_pod[pod_key] = claim.name
    return claims_by_pod


def _next_backoff(cluster: ClusterState, rejection: Rejection, launched_claims: Mapping[PodKey, ClaimName]) -> Backoff:
    pod = rejection.pod
    previous = backoffs.find_last(cluster.snapshot, _KIND, pod_subject(pod))
    until = backoffs.end_after_failure(cluster.snapshot.now, _KIND, previous)
    reason = _rejection_reason(rejection, until)
    claim_of_node = cluster.claim_of(rejection.node_name)
    pool = cluster.pool_of(claim_of_node) if claim_of_node is not None else None
    # Once a node has been launched for the pod in vain, each later back-off names it too, so that no other is launched.
    earlier_tried_claim = previous.claim if previous is not None else ClaimName("")
    tried_claim = launched_claims.get(pod.key, earlier_tried_claim)
    return backoffs.after_failure(cluster, _KIND, previous, reason, pool=pool, pod=pod.key, claim=tried_claim)


def _rejection_reason(rejection: Rejection, until: datetime) -> Reason:
    pod, node_name = rejection
    deadline = f"{until:%Y-%m-%d %H:%M} UTC"
    if pod.gang:
        consequence = f"Until {deadline}, Joinery neither launches nor reserves a node for this pod"
    else:
        consequence = f"More nodes may not help, so until {deadline} Joinery launches at most one node for such pods"
    message = (
        f"the pod fits on node {node_name}, but {pod.scheduler_name or 'kube-scheduler'} does not "
        f"bind it: {quoted_message(pod)}. {consequence}; to lift this limit now: `joinery resume`"
    )
    return Reason(_KIND.code, message)


class _RejectedPod(NamedTuple):
    pod: Pod
    backoff: Backoff

    @property
    def has_tried_new_node(self) -> bool:
        return bool(self.backoff.claim)


def pods_to_retry(cluster: ClusterState) -> dict[PodKey, LaunchRetry]:
    """Choose the rejected pods for which one new node may be launched."""
    backoff_by_subject = backoffs.of_kind(backoffs.stored_in(cluster.snapshot), _KIND)
    if not backoff_by_subject:
        return {}
    rejected_pods: list[_RejectedPod] = []
    for pod in cluster.unbound_pods:
        if (backoff := backoff_by_subject.get(pod_subject(pod))) is not None:
            rejected_pods.append(_RejectedPod(pod, backoff))
    schedulable_since_by_node = schedulable_nodes(cluster)
    hosts_with_times = [
        (node.meta.labels.get(names.HOSTNAME, node.name), schedulable_since_by_node[node.name])
        for node in cluster.snapshot.nodes
        if node.name in schedulable_since_by_node
    ]
    return {
        pod.key: LaunchRetry(_exclude_tried_hosts(hosts_with_times, rejected_at=backoff.failed_at))
        for pod, backoff in _one_pod_per_workload(rejected_pods, cluster.snapshot.now)
    }


def _one_pod_per_workload(rejected_pods: Sequence[_RejectedPod], now: datetime) -> Iterable[_RejectedPod]:
    """Return a pod that still waits from each workload, except where a new node has already failed to help."""
    failed_workloads = {workload_id_of(rejected.pod) for rejected in rejected_pods if rejected.has_tried_new_node}
    chosen_by_workload: dict[str, _RejectedPod] = {}
    # The oldest rejection wins, so that a pod that is rejected later gets no second node for the same workload.
    for rejected in sorted(rejected_pods, key=lambda rejected: (rejected.backoff.failed_at, rejected.pod.key)):
        pod, backoff = rejected
        if pod.gang:
            continue  # its pods are scheduled all or none, and one node is not enough for that
        is_waiting = is_pending(pod) and now < backoff.until
        if is_waiting and workload_id_of(pod) not in failed_workloads:
            chosen_by_workload.setdefault(workload_id_of(pod), rejected)
    return chosen_by_workload.values()


def _exclude_tried_hosts(schedulable_since: Iterable[tuple[str, datetime]], rejected_at: datetime) -> Requirement:
    """Exclude the hosts that were schedulable at the rejection, because kube-scheduler has passed over all of them."""
    tried_hosts = sorted(hostname for hostname, since in schedulable_since if since <= rejected_at)
    return Requirement(names.HOSTNAME, "NotIn", tuple(tried_hosts))
