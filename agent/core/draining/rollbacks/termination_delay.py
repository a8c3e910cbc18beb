"""Keeps a drained node's instance running until the replacement of each single replica has been ready for a while.

New nodes may lack something that the old one has, such as a cached image that is no longer in its registry. A single
replica then has only its old node to fall back on. The setting handOverSeconds: 0 turns this off.
"""

from datetime import timedelta

from agent.core.draining.drain_state import Drain, DrainBlocker, wait_timeout
from agent.core.draining.workloads.move_records import single_replicas_by_old_node
from agent.core.draining.workloads.service_endpoints import ENDPOINT_PROPAGATION_SECONDS
from agent.core.draining.workloads.workload_recovery import WorkloadReplicas, last_change
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import CLOSED
from agent.core.state.failing_pods import STABLE_AFTER
from agent.model.commands import delete_node_command


def rollback_blocker(cluster: ClusterState, drain: Drain) -> DrainBlocker | None:
    """Return a blocker while a single replica from the drained node may still have to move back to it, else None.

    The drain's deadline overrides this blocker like any other.
    """
    if not cluster.snapshot.settings.hand_over_seconds or not _can_take_pod_back(drain):
        return None
    if drain.placements.capped:
        return None  # pods wait at maxNodes or maxPricePerHour, against which this instance counts
    for owner_uid in cluster.once(single_replicas_by_old_node).get(drain.node.name, ()):
        blocker = _replacement_blocker(cluster, drain, replicas_of(cluster, owner_uid))
        if blocker is not None:
            return blocker
    return None


def _can_take_pod_back(drain: Drain) -> bool:
    disruption = drain.disruption
    is_lost = disruption.is_reclaimed or disruption.skips_graceful_drain  # EC2 takes it within minutes, or it is dead
    is_unwanted = drain.node.meta.deleted_at is not None
    is_in_closed_hours = disruption.reason.code == CLOSED  # the replacement may depend on a pod that is down too
    return not (is_lost or is_unwanted or is_in_closed_hours)


def _replacement_blocker(cluster: ClusterState, drain: Drain, replicas: WorkloadReplicas) -> DrainBlocker | None:
    """Return a blocker until the single replica's replacement pod has been ready for a while, else None."""
    unready_pod = replicas.unready_replacement
    if unready_pod is not None:
        if drain.disruption.may_leave_pods_pending and unready_pod.key in drain.placements.unschedulable:
            # The user has ordered the removal, and the plan has no node for the pod. Keeping this one would not help.
            return None
        return DrainBlocker(
            f"the replacement pod {unready_pod.key} is not ready yet, and the workload may need this node again"
        )

    if replicas.lacks_replacement:
        message = (
            "an evicted pod has not been recreated (for the cause, see `kubectl get events -A`), and its workload "
            f"may need this node again; to remove the node anyway: {delete_node_command('node', drain.node.name)}"
        )
        # This blocker has to warn, because ``stalled_move_warnings`` has no pod to attach a warning to.
        return DrainBlocker(message, overdue_at=last_change(replicas, drain.began_at) + wait_timeout(cluster))

    for pod in replicas.pods:
        if replicas.is_replacement(pod) and pod.ready and pod.ready_since is not None:
            # Without a readiness probe, a container is ready for the seconds before it crashes, so watch it for longer.
            observation_time = STABLE_AFTER if pod.lacks_probe else timedelta(seconds=ENDPOINT_PROPAGATION_SECONDS)
            trusted_at = pod.ready_since + observation_time
            if cluster.snapshot.now < trusted_at:
                return DrainBlocker(
                    (
                        f"the replacement pod {pod.key} has just started, and if it fails, the workload "
                        "may need this node again"
                    ),
                    next_at=trusted_at,
                )
    return None
