"""Explains why a single replica blocks the consolidation of its node, and what the user can do about that.

All functions here are for pods for which ``single_replica_blockers.why_not_consolidated`` has found a cause. Such a pod
could be consolidated by a *hand-over*, in which it serves until its replacement is ready, but an *obstacle* prevents
that. ``hand_over_obstacles`` has two sets of them:

* ``obstacles`` apply to every drain. ``first_obstacle`` returns the first.
* ``consolidation_obstacles`` are those and some stricter ones. ``first_consolidation_obstacle`` returns the first.
"""

from collections.abc import Sequence

from agent.core.draining import hand_over_obstacles
from agent.core.draining.single_replica_blockers import services_without_other_replica
from agent.core.draining.workloads.downtime_causes import PDB_CAUSES
from agent.core.draining.workloads.suggested_edits import SuggestedEdit, SuggestedFix, format_fixes
from agent.core.draining.workloads.workload_replicas import workload_of
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod


def describe_only_replica(cluster: ClusterState, pod: Pod) -> str:
    """Return why consolidation does not move the pod."""
    services = services_without_other_replica(cluster, pod)
    if not services:
        return f"eviction would interrupt pod {pod.key}, which is the only replica of its StatefulSet"
    service = min(services)
    if not pod.ready:
        return f"pod {pod.key} is not ready, and evicting it would prolong the outage of Service {service}"

    obstacle = hand_over_obstacles.first_consolidation_obstacle(cluster, pod)
    if obstacle is not None and hand_over_obstacles.first_obstacle(cluster, pod) is None:
        # Other drains would hand the pod over. Only consolidation's stricter conditions prevent that.
        situation = f"pod {pod.key} is the only ready pod behind Service {service}"
        return f"{situation}, and consolidation cannot safely replace it: {obstacle.explanation}"
    return f"eviction would take Service {service} down, because pod {pod.key} is the only ready pod behind it"


def non_pdb_fixes(cluster: ClusterState, pod: Pod) -> list[SuggestedFix]:
    """Return the alternative fixes for the pod's obstacles other than a PodDisruptionBudget. Empty if it has none.

    Allowing downtime in its NodePool comes last.
    """
    obstacles = list(hand_over_obstacles.consolidation_obstacles(cluster, pod))
    if not obstacles or PDB_CAUSES.issuperset(obstacles):
        return []
    return [*hand_over_obstacles.fixes_for_obstacles(obstacles), (SuggestedEdit.ALLOW_DOWNTIME,)]


def describe_fixes(cluster: ClusterState, pod: Pod) -> str:
    """Return a message fragment on how to let consolidation move the pod."""
    fixes = non_pdb_fixes(cluster, pod)
    return format_fixes(fixes) if fixes else "let its PodDisruptionBudget allow an eviction"


def how_to_free_node(cluster: ClusterState, pods: Sequence[Pod]) -> str:
    """Return a message fragment on how to let consolidation move all these pods of one node. Needs at least one pod."""
    pod_by_workload = {workload_of(cluster, pod.owner_uid): pod for pod in pods}
    first_pod, *other_pods = pod_by_workload.values()
    fixes = describe_fixes(cluster, first_pod)
    if not other_pods:
        if non_pdb_fixes(cluster, first_pod) == [(SuggestedEdit.ALLOW_DOWNTIME,)]:
            return fixes  # it begins with its condition
        return f"to let consolidation move the pod, {fixes}"
    summary = f"{len(pod_by_workload)} workloads block the node's removal until all are edited"
    if all(describe_fixes(cluster, pod) == fixes for pod in other_pods):
        return f"{summary}; for each of them, {fixes}"
    return f"{summary}; see how: `joinery workloads -v`; or {SuggestedEdit.ALLOW_DOWNTIME}"
