"""Chooses the nodes that run only Jobs and should be tainted, so that no long-running pod lands on them.

A large node for CI runners should be removed when its Jobs end. But kube-scheduler prefers the emptiest node, and may
put a single-replica workload there, such as a database. Consolidation does not evict a single replica, so the large
node would stay for good. The taint ``joinery.sh/finishing`` prevents that, while further Jobs can still use the node
(see ``dedicated_job_nodes``). ``waiting_for_jobs`` turns this module's choice into actions.

While the daemon is down, nothing removes the taint. `kubectl taint nodes --all joinery.sh/finishing-` does.
"""

from agent.core.disruption.methods.emptiness import why_never_consolidated
from agent.core.disruption.plan_builder import DisruptionPlanBuilder
from agent.core.disruption_blockers.blocker import BlockerKind
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.rules.data_rules import blocked_by_data_on_disks
from agent.core.disruption_blockers.rules.node_rules import blocked_by_annotation
from agent.core.draining.single_replica_blockers import is_only_replica
from agent.core.draining.workloads.pod_volume_claims import has_persistent_pvc
from agent.core.provisioning.dedicated_job_nodes import has_job_node_taint
from agent.core.scheduling.node_fit import node_allows_pod
from agent.core.scheduling.unrepeatable_work import may_never_finish
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import policy_of
from agent.model.kubernetes import Pod
from agent.model.names import INSTANCE_TYPE, ZONE, ClaimName


def nodes_to_reserve_for_jobs(plan: DisruptionPlanBuilder) -> set[ClaimName]:
    """Return the NodeClaims that should have the taint: they run only Jobs, and a single replica could land there.

    Call this after all disruption methods have run, because it reads the plan's placements and blockers. A node that
    is left out loses the taint, so each ``continue`` below also lifts an existing one.
    """
    cluster = plan.cluster
    nodes_receiving_pods = {placement.node for placement in plan.scheduled.placements}
    unschedulable_pods = _unschedulable_pods(plan)
    # Nodes of the same pool, zone and instance type suit the same pods, so one check serves for all of them.
    attracts_single_replica: dict[tuple[str | None, ...], bool] = {}

    claim_names: set[ClaimName] = set()
    for candidate in plan.candidates:
        node = candidate.node
        if node.name in nodes_receiving_pods or not _is_removed_after_its_jobs(cluster, candidate):
            continue
        if _only_prepares_volumes(cluster, candidate):
            continue

        node_kind = (candidate.pool.name, node.meta.labels.get(ZONE), node.meta.labels.get(INSTANCE_TYPE))
        if node_kind not in attracts_single_replica:
            attracts_single_replica[node_kind] = _suits_a_single_replica(cluster, candidate)
        # An existing taint stays: `_single_replicas` misses a pod while it restarts, just when it could land here.
        needs_taint = attracts_single_replica[node_kind] or has_job_node_taint(node)
        if not needs_taint or _lacks_daemonset_pod(cluster, candidate):
            continue
        if any(_could_run(cluster, pod, candidate) for pod in unschedulable_pods):
            continue  # this node may be the pod's only chance
        claim_names.add(candidate.claim.name)
    return claim_names


def _is_removed_after_its_jobs(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether all of the node's pods run to completion, and nothing would block its removal afterwards."""
    if any(pod.restart_policy == "Always" for pod in candidate.pods):
        return False
    if not candidate.pods and not has_job_node_taint(candidate.node):
        return False  # it may have been launched for a long-running pod
    if why_never_consolidated(candidate) or candidate.pool.consolidate_after_seconds is None:
        return False
    if may_never_finish(candidate.pods, cluster.snapshot.now):
        return False
    return blocked_by_annotation(cluster, candidate) is None and blocked_by_data_on_disks(cluster, candidate) is None


def _only_prepares_volumes(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether the node has pods, and each belongs to a Job and has a PVC that outlasts it.

    An operator prepares a database's volume in that way. The database's pod follows, and should get the same node.
    """
    return bool(candidate.pods) and all(
        pod.owner_kind == "Job" and has_persistent_pvc(cluster, pod) for pod in candidate.pods
    )


def _suits_a_single_replica(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether the next rollout of a single-replica workload could put its pod on the node."""
    return any(
        node_allows_pod(cluster, pod, candidate.node, candidate.claim.taints) for pod in cluster.once(_single_replicas)
    )


def _single_replicas(cluster: ClusterState) -> list[Pod]:
    """Return a ready pod of each single-replica workload. Other workloads do not block consolidation."""
    pod_by_owner = {pod.owner_uid: pod for pod in cluster.bound_pods if pod.ready}
    return [pod for pod in pod_by_owner.values() if is_only_replica(cluster, pod)]


def _lacks_daemonset_pod(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether a DaemonSet should have a pod on the node and has none. The taint could keep that pod out."""
    node = candidate.node
    present_uids = {pod.owner_uid for pod in cluster.pods_by_node.get(node.name, ()) if pod.is_daemonset_pod}
    absent = (daemonset for daemonset in cluster.snapshot.daemonsets if daemonset.meta.uid not in present_uids)
    return any(node_allows_pod(cluster, daemonset.template, node, candidate.claim.taints) for daemonset in absent)


def _unschedulable_pods(plan: DisruptionPlanBuilder) -> list[Pod]:
    """Return one pod of each workload that gets no node, or whose node cannot be replaced for lack of capacity."""
    failed_keys = {failure.pod for failure in plan.scheduled.failures}
    pods = [pod for pod in plan.pods_to_schedule if pod.key in failed_keys]

    stuck_nodes: set[str] = set()
    for entry in plan.findings.blocked:
        # Consolidation is optional, so its pods do not count.
        if entry.kind == BlockerKind.NO_TARGET_NODE and not policy_of(entry.reason).is_consolidation:
            stuck_nodes.add(entry.node)
    for candidate in plan.candidates:
        if candidate.node.name in stuck_nodes:
            pods += candidate.pods

    pod_by_workload = {pod.owner_uid or pod.key: pod for pod in pods}
    return list(pod_by_workload.values())


def _could_run(cluster: ClusterState, pod: Pod, candidate: Candidate) -> bool:
    """Return whether the pod could run on the untainted node, if necessary once Jobs have ended or been preempted."""
    node = candidate.node
    return pod.requests.fits_in(node.allocatable) and node_allows_pod(cluster, pod, node, candidate.claim.taints)
