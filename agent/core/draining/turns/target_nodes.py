"""Delays a replica's eviction until its *target node* is ready: the node on which the plan puts its replacement.

A pod is *stranded* if it has no target node, and waiting will not bring one. ``pods_without_destination`` decides when
a drain evicts such pods all the same (``Drain.will_leave_pending``).
"""

from agent.core.draining.drain_state import Drain, DrainBlocker, wait_timeout
from agent.core.draining.pods_without_destination import stranded_pods
from agent.core.scheduling.displaced_pods import needs_replacement_capacity
from agent.core.scheduling.eviction_rules import find_pdbs_of, find_violated_pdb
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod, PodDisruptionBudget


def target_node_blocker(cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
    """Return a blocker if the pod needs a target node and none is ready, else None."""
    if (
        pod.key in drain.placements.ready_targets
        or drain.will_leave_pending(pod)
        or not needs_replacement_capacity(cluster, pod)
    ):
        return None

    message = _describe_wait(cluster, drain, pod)
    if pod.key in drain.placements.unschedulable and drain.disruption.deadline is not None:
        # This is never overdue. At the deadline the pod becomes Pending, which has its own warning.
        return DrainBlocker(message)
    return DrainBlocker(message, overdue_at=drain.began_at + wait_timeout(cluster))


def _describe_wait(cluster: ClusterState, drain: Drain, pod: Pod) -> str:
    failure = drain.placements.unschedulable.get(pod.key)
    message = (
        f"pod {pod.key} has no other node to run on: {failure}"
        if failure
        else f"pod {pod.key} is waiting for a new node to become Ready"
    )
    if launch_error := drain.placements.launch_errors.get(pod.key):
        message += f", but EC2 rejected the launch: {launch_error}"

    if cluster.snapshot.configmap.paused:
        return f"{message}; Joinery is paused, and launches no more nodes until you run: `joinery resume`"
    if failure and (pdb := _pdb_against_leaving_pending(cluster, drain, pod)) is not None:
        return (
            f"{message}; the pod is not evicted unless PodDisruptionBudget {pdb.key} allows all pods that have no "
            "other node to be down at once"
        )
    return message


def _pdb_against_leaving_pending(cluster: ClusterState, drain: Drain, pod: Pod) -> PodDisruptionBudget | None:
    """Return the PodDisruptionBudget that keeps the pod although the user has ordered its node's removal, or None.

    A node's stranded pods are evicted together or not at all, so that may be another pod's budget.
    """
    if not drain.disruption.may_leave_pods_pending:
        return None
    violation = find_violated_pdb(cluster, stranded_pods(drain))
    if violation is not None:
        violated_pdb, _lost_pods = violation
        return violated_pdb
    return next(iter(find_pdbs_of(cluster, pod)), None)
