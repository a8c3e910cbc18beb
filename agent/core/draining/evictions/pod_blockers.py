"""Four independent reasons for which a pod's eviction has to wait. "The timeout" is ``wait_timeout``.

A node's disruption has three flags that switch such rules off:

* ``skips_graceful_drain``: the node is dead or only a test node, so waiting gains nothing.
* ``is_reclaimed``: EC2 takes the instance within minutes.
* ``may_leave_pods_pending``: the user has ordered the removal.
"""

from agent.core.draining import single_replica_advice, single_replica_blockers
from agent.core.draining.drain_state import Drain, DrainBlocker, wait_timeout
from agent.core.draining.rollbacks.rollback_state import current_rollbacks
from agent.core.draining.workloads import awaited_replacements, replica_roles
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod


def volume_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return a blocker while the pod's volumes could not follow it to another node, else None."""
    problem = drain.placements.volume_problems.get(pod.key)
    if not problem:
        return None
    return DrainBlocker(problem, overdue_at=drain.began_at + wait_timeout(cluster))


def mount_pod_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return a blocker if this is a storage driver's mount pod, which the driver should remove itself; else None.

    The pod may still be uploading what its users have written, as JuiceFS does with ``writeback``. After the drain's
    timeout it is evicted, and so still gets its hooks and its grace period.
    """
    evict_at = drain.began_at + wait_timeout(cluster)
    is_running_mount_pod = pod.serves_mounts and is_active(pod)
    if not is_running_mount_pod or drain.disruption.skips_graceful_drain or cluster.snapshot.now >= evict_at:
        return None
    return DrainBlocker(
        (
            f"pod {pod.key} serves volume mounts and may still be writing data, so the drain waits for the CSI driver "
            "to remove the pod"
        ),
        next_at=evict_at,
    )


def single_database_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return a blocker for a single-replica database while other evicted pods are not running again, else None."""
    disruption = drain.disruption
    if disruption.is_reclaimed or disruption.skips_graceful_drain or disruption.may_leave_pods_pending:
        return None
    unready_replacement = cluster.once(awaited_replacements.find_unready_replacement)
    # None unless a replacement pod is about to take capacity which still looks free.
    recheck_at = cluster.once(awaited_replacements.unplanned_replacement_recheck_at)
    is_rolling_back = cluster.once(current_rollbacks).is_in_progress
    awaits_other_pod = unready_replacement or recheck_at or is_rolling_back
    if not awaits_other_pod or not replica_roles.may_be_single_database(cluster, pod):
        return None

    if unready_replacement is not None:
        # The new nodes may be broken. ``failing_replacement_pods`` warns if this takes long.
        return DrainBlocker(
            f"pod {pod.key} is not evicted until the replacement pod {unready_replacement.key} is ready"
        )
    if is_rolling_back:
        # A rollback has evicted the unready pod. The database might take the capacity on that pod's old node.
        return DrainBlocker(
            f"pod {pod.key} is not evicted until another pod, which could not start on its new node, is back on its "
            "old node"
        )
    # The database might be planned for the capacity that an unscheduled replacement pod is about to take. It would
    # then be down until a new node has booted.
    message = (
        f"pod {pod.key} is not evicted until the replacements of recently evicted pods are scheduled, because they may "
        "need the same capacity"
    )
    return DrainBlocker(message, next_at=recheck_at)


def only_replica_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return a blocker for a pod that has become its Service's only one during a consolidation, else None."""
    disruption = drain.disruption
    pool = cluster.pool_of(disruption.claim) if disruption.claim is not None else None
    if (
        pool is None
        or not disruption.is_consolidation_without_deadline
        or disruption.skips_graceful_drain
        or disruption.may_leave_pods_pending
    ):
        return None
    if single_replica_blockers.why_not_consolidated(cluster, pod, pool) is None:
        return None

    # ``why_cancel_drain`` cancels the drain after one timeout. If it is still there after two, the user has to decide.
    timeout = wait_timeout(cluster)
    cancel_at = drain.began_at + timeout
    cause = single_replica_advice.describe_only_replica(cluster, pod)
    fixes = single_replica_advice.describe_fixes(cluster, pod)
    return DrainBlocker(f"{cause}; {fixes}", next_at=cancel_at, overdue_at=cancel_at + timeout)
