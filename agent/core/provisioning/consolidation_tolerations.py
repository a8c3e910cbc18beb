"""Lets pending pods be planned onto the nodes that are tainted for consolidation.

Such a node has the *finishing taint*, whose value is the reason for its disruption, while it waits for its pods to
finish. The tolerations are added to copies of the pods, for planning only.
"""

from collections.abc import Collection

from msgspec.structs import replace

from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import policy_of
from agent.model import names
from agent.model.kubernetes import Node, Pod, Toleration


def with_consolidation_tolerations(cluster: ClusterState, pods: tuple[Pod, ...]) -> tuple[Pod, ...]:
    """Return the pods, changed so that pending ones may use the nodes that are tainted for consolidation.

    Using such a node is cheaper than launching a new one. If it gets a pod, it loses the taint in the same plan.
    """
    tainted_nodes = [node for node in cluster.snapshot.nodes if _finishing_taint_values(node)]
    tolerations_for_long_running = _consolidation_tolerations(tainted_nodes)
    if not tolerations_for_long_running:
        return pods
    # An oversized node is closed to Jobs. Otherwise a stream of small, overlapping Jobs would keep it forever.
    # Known limit: a toleration names a reason, not a node. While another node is tainted for the same reason, Jobs are
    # planned onto both, which delays the removal of the oversized one.
    nodes_for_jobs = [node for node in tainted_nodes if not _is_oversized_and_blocked_by_new_jobs(cluster, node)]
    tolerations_for_jobs = _consolidation_tolerations(nodes_for_jobs)

    def with_tolerations(pod: Pod) -> Pod:
        added = tolerations_for_long_running if pod.restart_policy == "Always" else tolerations_for_jobs
        return replace(pod, tolerations=pod.tolerations + added)

    return tuple(pod if pod.node_name else with_tolerations(pod) for pod in pods)


def _finishing_taint_values(node: Node) -> list[str]:
    """Return the disruption reasons for which the node is tainted while it waits for its pods to finish."""
    return [taint.value for taint in node.taints if taint.key == names.FINISHING_TAINT]


def _consolidation_tolerations(nodes: Collection[Node]) -> tuple[Toleration, ...]:
    """Return tolerations for these nodes' finishing taints, if the reason of the taint is a kind of consolidation."""
    reasons: set[str] = set()
    for node in nodes:
        reasons.update(_finishing_taint_values(node))
    consolidation_reasons = sorted(reason for reason in reasons if policy_of(reason).is_consolidation)
    return tuple(Toleration(names.FINISHING_TAINT, "Equal", reason, "NoSchedule") for reason in consolidation_reasons)


def _is_oversized_and_blocked_by_new_jobs(cluster: ClusterState, node: Node) -> bool:
    """Return whether the node's ``oversized_removable_at`` has passed, and all its unfinished Job pods are newer.

    ``disruption.oversized_job_nodes`` sets that time for a node that is far too large for its recent Jobs. An older Job
    would keep the node anyway, so new ones may run beside it. A node without Jobs counts as blocked: the next Job
    would block it.
    """
    claim = cluster.claim_of(node.name)
    shrink_at = cluster.snapshot.in_process_state.oversized_removable_at.get(claim.uid) if claim is not None else None
    if shrink_at is None or shrink_at > cluster.snapshot.now:
        return False
    pods = cluster.pods_by_node.get(node.name, ())
    job_pods = (pod for pod in pods if pod.restart_policy != "Always" and not pod.is_finished)
    return all(pod.meta.created_at is not None and pod.meta.created_at > shrink_at for pod in job_pods)
