"""Brings the stored back-offs up to date with the failures and successes that the cluster shows.

A *back-off* delays the retry of something that has failed. Some kinds only record an event, such as a loss of data.
"""

from typing import Final

from msgspec.structs import replace

from agent.core.draining.workloads.data_left_behind import backoffs_with_data_left_behind
from agent.core.draining.workloads.lost_data import backoffs_with_losses
from agent.core.draining.workloads.read_directories import backoffs_with_directory_records
from agent.core.lifecycle.failed_joins import with_failed_joins
from agent.core.lifecycle.failing_pools import with_failing_pools
from agent.core.lifecycle.launch_backoff.early_ends import updated_backoffs
from agent.core.lifecycle.short_lived_capacity import with_early_ends
from agent.core.lifecycle.unexpected_daemonsets import with_unexpected_daemonsets
from agent.core.state import backoffs
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState

_UPDATES: Final = (
    with_failed_joins,
    with_failing_pools,
    with_early_ends,
    with_unexpected_daemonsets,
    backoffs_with_losses,
    backoffs_with_data_left_behind,
    backoffs_with_directory_records,
)
"""Each updates its own kind of back-off. They can run twice in a cycle, so none may count the same failure again."""


def with_updated_backoffs(cluster: ClusterState) -> ClusterState:
    """Return a copy of the cluster state whose back-offs reflect the failures and successes that it shows.

    If kube-scheduler keeps rejecting a pod, the copy also clears that pod's nominated node.
    """
    updated = updated_backoffs(cluster)  # the stored ones without the forgotten, and with new launch back-offs
    for update in _UPDATES:
        updated = update(cluster, updated)
    snapshot = backoffs.with_backoffs(cluster.snapshot, updated)

    rejections = backoffs.of_kind(updated, BackoffKind.SCHEDULER_REFUSES)
    rejected_pods = {backoff.pod for backoff in rejections.values()}
    if not rejected_pods:
        return replace(cluster, snapshot=snapshot)
    # A node is not disrupted while a pod is nominated to it. A pod that will never be bound there must not block that.
    pods = tuple(replace(pod, nominated_node=None) if pod.key in rejected_pods else pod for pod in snapshot.pods)
    return cluster.reindexed(replace(snapshot, pods=pods))
