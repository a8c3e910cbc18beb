"""Finds optional drains that are stuck, so that their nodes return to service instead of staying cordoned.

* A PodDisruptionBudget (PDB) blocks the drain, as when a new pod has taken the free capacity, and the NodePool is
  *closed*: it is in a scheduled shutdown, during which it launches no nodes.
* A consolidation has waited a whole timeout for a Service's only pod, as after an autoscaler removed the other.

``returning_nodes`` asks this for each deleted NodeClaim, and does the canceling. "The timeout" is
``drain_state.wait_timeout``: how long a drain waits before it warns (the setting handOverSeconds).
"""

from datetime import datetime, timedelta

from agent.core.draining import single_replica_advice
from agent.core.draining.current_drains import drain_of_deleted_claim
from agent.core.draining.drain_state import Drain, lasts_until_pool_opens, wait_timeout
from agent.core.draining.evictions.pod_blockers import only_replica_blocker
from agent.core.draining.workloads import awaited_replacements, workload_recovery, workload_replicas
from agent.core.scheduling.eviction_rules import find_violated_pdb
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import DisruptionPolicy, Urgency
from agent.core.state.removals import disruption_of
from agent.model.kubernetes import NodeClaim

_EARLIEST_SHARE_OF_TIMEOUT = 0.5
"""No drain is canceled sooner. It is less than the whole, so that a drain can be canceled before it warns."""
_UNCHANGED_SHARE_OF_TIMEOUT = 0.5
"""How long the workloads must not have changed for their drain to count as stuck."""
_SLOW_START_SHARE_OF_TIMEOUT = 0.9
"""The share of the drain's timeout that a slowly starting pod gets, so the drain is canceled just before it warns."""


def why_cancel_drain(cluster: ClusterState, claim: NodeClaim) -> str:
    """Return why the NodeClaim's drain should be canceled, or "" if it should continue."""
    disruption = disruption_of(cluster, claim)
    if disruption is None or disruption.drain_started_at is None or not _is_optional(disruption.policy):
        return ""
    waited = cluster.snapshot.now - disruption.drain_started_at
    if waited < wait_timeout(cluster) * _EARLIEST_SHARE_OF_TIMEOUT:
        return ""
    drain = drain_of_deleted_claim(cluster, claim)
    if drain is None:
        return ""
    return _why_stuck_until_pool_opens(cluster, drain) or _why_stuck_on_only_replica(cluster, drain, waited)


def _is_optional(policy: DisruptionPolicy) -> bool:
    """Return whether the node could stay: true for consolidation or drift, false for expiry, repair or a deletion."""
    # EC2 maintenance is no more urgent than drift, but it comes whether or not the node is drained.
    return policy.urgency <= Urgency.DRIFT and policy.ec2_deadline is None


def _why_stuck_on_only_replica(cluster: ClusterState, drain: Drain, waited: timedelta) -> str:
    """Return a message if a consolidation has waited a whole timeout for a Service's only pod; else ""."""
    if not drain.disruption.is_consolidation_without_deadline or waited < wait_timeout(cluster):
        return ""
    for pod in drain.pods_to_move:
        is_second_replica_coming = workload_replicas.replicas_of(cluster, pod.owner_uid).lacks_replacement
        if not is_second_replica_coming and only_replica_blocker(cluster, drain, pod):
            return single_replica_advice.describe_only_replica(cluster, pod)
    return ""


def _why_stuck_until_pool_opens(cluster: ClusterState, drain: Drain) -> str:
    """Return a message if the NodePool is closed, a PDB blocks the drain, and nothing changes any more; else ""."""
    if drain.disruption.skips_graceful_drain or not lasts_until_pool_opens(cluster, drain):
        return ""
    violation = find_violated_pdb(cluster, drain.pods_to_move)
    if violation is None:
        return ""
    if not all(map(is_active, drain.pods_to_move)):
        return ""  # a pod is terminating, so the drain is still making progress
    if cluster.snapshot.now < _give_up_time(cluster, drain):
        return ""
    pdb, _ = violation
    return (
        f"PodDisruptionBudget {pdb.key} blocks the drain until replacement pods are ready, but the node's NodePool is "
        "in a scheduled shutdown, and launches no node for them until that ends"
    )


def _give_up_time(cluster: ClusterState, drain: Drain) -> datetime:
    """Return when to stop waiting for a PDB.

    With a timeout of 10 minutes, that is 5 minutes after the last change of the node's workloads. While a replacement
    pod is starting, it is no sooner than 9 minutes into the drain.
    """
    timeout = wait_timeout(cluster)
    workloads = (workload_replicas.replicas_of(cluster, pod.owner_uid) for pod in drain.pods_to_move)
    last_change_at = max(workload_recovery.last_change(workload, drain.began_at) for workload in workloads)
    stuck_at = last_change_at + timeout * _UNCHANGED_SHARE_OF_TIMEOUT
    # A slowly starting pod may yet satisfy the PDB. This does not check that the pod is one of the PDB's: at worst,
    # an unrelated pod delays the cancellation, which still comes before the drain warns.
    if cluster.once(awaited_replacements.find_unready_replacement):
        return max(stuck_at, drain.began_at + timeout * _SLOW_START_SHARE_OF_TIMEOUT)
    return stuck_at
