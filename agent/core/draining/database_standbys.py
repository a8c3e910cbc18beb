"""Keeps a database's standbys running while EC2 takes their primary's machine.

A primary acknowledges writes until it ends, even while it shuts down. A standby that has left may not be back by then,
and its operator would promote it without those writes. If both end with their machines, both volumes have them.
"""

from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.pod_classification import budgets_refusing_eviction, is_active, selects
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod


def databases_at_risk(cluster: ClusterState) -> set[str]:
    """Return the UIDs of the owners whose primary ends within minutes, while a standby is away or has to leave too.

    No drain stops their pods until the primary's deadline, or until their operator has switched over.
    """
    leaving = {node.name for _, node in cluster.departures()}
    owners = set[str]()
    for departure, node in cluster.departures():
        has_time = departure.deadline is not None and cluster.snapshot.now < departure.deadline
        if not departure.is_reclaimed or departure.is_hurried or not has_time:
            continue
        for pod in cluster.pods_on.get(node.name, ()):
            if _is_guarded_primary(cluster, pod):
                members = replicas_of(cluster, pod.owner_uid)
                safe = sum(one.ready and is_active(one) and one.node_name not in leaving for one in members.pods)
                if safe < members.size - 1:
                    owners.add(pod.owner_uid)
    return owners


def _is_guarded_primary(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod has a volume, and a closed PodDisruptionBudget that selects no other pod of its owner."""
    if not pod.claims or pod.is_finished or pod.owner_kind in {"ReplicaSet", "Job"} or pod.goes_with_node:
        return False
    members = replicas_of(cluster, pod.owner_uid).pods
    budgets = budgets_refusing_eviction(cluster, pod)
    return any(sum(selects(budget, member) for member in members) == 1 for budget in budgets)
