"""The rules that block a node's disruption because its replicas are *tied*: they could only be evicted all at once.

Each ``blocked_by_…`` function returns a blocker, or None if it does not block the node. ``blocking_rules.RULES`` says
to which reasons for disruption it applies.

A shared ReadWriteOnce volume or a pod affinity ties pods to each other. So does tolerating the drain's taint: the
replacement of such a *returning* pod may be scheduled back onto the draining node, where it stops with the instance.
Which rule decides about a returning pod depends on whether it has a PodDisruptionBudget (PDB):

* Without one, ``blocked_by_tied_replicas`` blocks the node if it runs all of the workload's replicas.
* With one, ``blocked_by_returning_pods`` blocks the node if the PDB does not allow losing all returning pods at once.

Both give the kind ``TIED_REPLICAS``, which warnings take for a blocker that only the user can end.
"""

from collections.abc import Iterable

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate, pods_needing_new_node
from agent.core.draining.evictions.returning_pods import tolerates_drain_taint
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.draining.workloads.replica_roles import is_serving_replica
from agent.core.draining.workloads.tied_pods import why_tied_together
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.eviction_rules import find_pdbs_of, find_violated_pdb, pods_counted_by_pdbs
from agent.core.scheduling.pod_classification import is_reschedulable
from agent.core.state.cluster import ClusterState
from agent.core.state.removals import all_disruptions
from agent.model.kubernetes import Pod


def blocked_by_tied_replicas(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node with Ready, long-running replicas that are tied, and might not fit together elsewhere."""
    for pod in candidate.pods:
        message = _describe_tie(cluster, pod)
        if message and is_serving_replica(cluster, pod):
            return _tied_blocker(pod, message)
    return None


def _describe_tie(cluster: ClusterState, pod: Pod) -> str:
    """Return a message about what ties the pod to others, or "" if nothing does."""
    if volume_or_affinity := why_tied_together(cluster, pod):
        return f"pod {pod.key} {volume_or_affinity}"
    if tolerates_drain_taint(pod) and not find_pdbs_of(cluster, pod) and _shares_node_with_all_replicas(cluster, pod):
        return (
            f"pod {pod.key} and all other replicas run on this node and tolerate a drain's taints, so their "
            "replacement pods could be scheduled back onto it and then all stop together"
        )
    return ""


def _shares_node_with_all_replicas(cluster: ClusterState, pod: Pod) -> bool:
    replicas = replicas_of(cluster, pod.owner_uid)
    return replicas.expected_count > 1 and replicas.count_by_node.keys() <= {pod.node_name}


def blocked_by_returning_pods(cluster: ClusterState, *candidates: Candidate) -> DisruptionBlocker | None:
    """Block nodes that are drained together if their returning pods would violate a PDB, and stall a drain forever.

    Returning pods on nodes that are being removed already count too, because all replacements may end up on one node.
    """
    if not cluster.pdbs_by_namespace:
        return None
    returning_pods: list[Pod] = []
    for candidate in candidates:
        returning_pods.extend(pod for pod in candidate.pods if tolerates_drain_taint(pod))
    if not returning_pods:
        return None

    lost_together = returning_pods + _returning_neighbors(cluster, candidates)
    violation = find_violated_pdb(cluster, lost_together, cluster.once(_returning_pods_on_draining_nodes))
    if violation is None:
        return None
    _pdb, protected_pods = violation
    pod = protected_pods[0]
    message = (
        f"pod {pod.key} and its replicas would be rescheduled on a draining node, because they tolerate the drain's "
        "taint; limit their tolerations to the taints that they need"
    )
    return _tied_blocker(pod, message)


def _returning_neighbors(cluster: ClusterState, candidates: Iterable[Candidate]) -> list[Pod]:
    """Return the returning pods that really run on the candidates' nodes.

    A candidate may list only the one pod that a report asks about (``Candidate.only_pod``), but the PDB would lose that
    pod's neighbors too. ``find_violated_pdb`` counts a pod once, however often it is listed.
    """
    neighbors: list[Pod] = []
    for candidate in candidates:
        pods_on_node = pods_needing_new_node(cluster, cluster.pods_by_node.get(candidate.node.name, ()))
        neighbors += [pod for pod in pods_on_node if tolerates_drain_taint(pod)]
    return neighbors


def _returning_pods_on_draining_nodes(cluster: ClusterState) -> dict[str, list[Pod]]:
    """Return the returning pods on the nodes that are being removed, by the key of their PDB."""
    returning_pods = []
    for _disruption, node in all_disruptions(cluster):
        for pod in cluster.pods_by_node.get(node.name, ()):
            if tolerates_drain_taint(pod) and is_reschedulable(pod):
                returning_pods.append(pod)
    return pods_counted_by_pdbs(cluster, returning_pods)


def _tied_blocker(pod: Pod, message: str) -> DisruptionBlocker:
    return DisruptionBlocker(f"Pod {pod.key}", message, BlockerKind.TIED_REPLICAS, cause=DowntimeCause.TIED)
