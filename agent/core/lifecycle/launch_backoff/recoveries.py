"""Removes a launch back-off (a delay before the next launch) once a later node shows that its problem is over.

That node has to get further than the last one that failed:

* It must have been initialized after that failure.
* If the failed node was initialized too, the new one must also survive for ``MIN_SUCCESSFUL_UPTIME``.
* If the failed node could not run the workload, the new one must run it.

The API server's timestamps decide what is later, not the daemon's clock.
"""

from collections.abc import Iterator
from datetime import datetime

from agent.core.lifecycle.failed_launches import MIN_SUCCESSFUL_UPTIME, initialized_since
from agent.core.lifecycle.launch_backoff.affected_backoffs import BackoffId, LaunchBackoffs, affected_backoffs
from agent.core.lifecycle.launch_backoff.useless_nodes import NOT_SERVED
from agent.core.lifecycle.launch_backoff.workloads import reschedulable_pods, workload_id_of
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import NodeClaim


def without_recovered(cluster: ClusterState, backoffs: LaunchBackoffs) -> LaunchBackoffs:
    """Return the back-offs for which no node has started successfully since their last failure."""
    if not backoffs:
        return {}
    recovered: set[BackoffId] = set()
    for claim in cluster.snapshot.claims:
        recovered.update(_recovered_by(cluster, claim, backoffs))
    return {backoff_id: backoff for backoff_id, backoff in backoffs.items() if backoff_id not in recovered}


def _recovered_by(cluster: ClusterState, claim: NodeClaim, backoffs: LaunchBackoffs) -> Iterator[BackoffId]:
    """Yield the back-offs that can be removed because this NodeClaim's node got further than their last failed one."""
    working_since = _working_since(claim)
    if working_since is None:
        return
    if all(working_since <= backoff.failed_at for backoff in backoffs.values()):
        return  # a shortcut for the many nodes that are older than every failure

    has_survived = cluster.snapshot.now - working_since >= MIN_SUCCESSFUL_UPTIME
    for backoff_id in affected_backoffs(cluster, claim):
        backoff = backoffs.get(backoff_id)
        if backoff is None or working_since <= backoff.failed_at:
            continue
        was_failed_node_initialized = backoff.joined
        if was_failed_node_initialized and not has_survived:
            continue
        if backoff.reason.code == NOT_SERVED and not _runs_workload(cluster, claim, backoff_id.subject):
            continue
        yield backoff_id


def _working_since(claim: NodeClaim) -> datetime | None:
    """Return when the NodeClaim's node was initialized, or None if it is no evidence that launches work."""
    if claim.meta.deleted_at is not None or claim.interruption is not None:
        return None
    if names.ADOPTED_INSTANCE in claim.meta.annotations:
        return None  # a NodeClaim that was rebuilt for a running instance looks new, but its node may be old
    return initialized_since(claim)


def _runs_workload(cluster: ClusterState, claim: NodeClaim, workload_id: str) -> bool:
    return any(workload_id_of(pod) == workload_id for pod in reschedulable_pods(cluster, claim))
