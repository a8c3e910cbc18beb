"""Chooses the nodes that get the taint of ``dedicated_job_nodes``, which keeps servers off the nodes of Jobs.

While the daemon is down, nothing lifts the taint. `kubectl taint nodes --all joinery.sh/finishing-` does.
"""

from agent.core.disruption.methods.emptiness import always_kept
from agent.core.disruption.plan_builder import Planning
from agent.core.disruption_blockers.blocking_rules import HoldKind, held_by_annotation, held_by_volume
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.draining.delay_warnings import may_never_end
from agent.core.draining.single_replica_blockers import is_only_replica
from agent.core.draining.workloads.pod_storage import has_lasting_claim
from agent.core.provisioning.dedicated_job_nodes import is_for_jobs
from agent.core.scheduling.node_fit import suits
from agent.core.state.cluster import ClusterState
from agent.core.state.leaving_nodes import policy_of
from agent.model.kubernetes import Pod
from agent.model.names import INSTANCE_TYPE, ZONE, ClaimName


def nodes_for_jobs(planning: Planning) -> set[ClaimName]:
    """Return the nodes that run only Jobs, and on which a single replica could land.

    A node stays open for the pods that this plan places there, and for those that can get no other node.
    """
    cluster = planning.cluster
    receiving = {placement.node for placement in planning.result.placements}
    placeless = _pods_without_place(planning)
    is_shared = dict[tuple[str | None, ...], bool]()
    found = set[ClaimName]()
    for candidate in planning.candidates:
        if candidate.node.name in receiving or not _goes_after_its_jobs(cluster, candidate):
            continue
        if _only_fills_volumes(candidate):
            continue
        labels = candidate.node.meta.labels
        alike = (candidate.pool.name, labels.get(ZONE), labels.get(INSTANCE_TYPE))
        if alike not in is_shared:
            is_shared[alike] = _suits_an_only_replica(cluster, candidate)
        # A taint that is set stays: a single replica is not seen while it restarts, just when it could land here.
        if not (is_shared[alike] or is_for_jobs(candidate.node)) or _lacks_a_daemon(cluster, candidate):
            continue
        if not any(_could_run(cluster, pod, candidate) for pod in placeless):
            found.add(candidate.claim.name)
    return found


def _goes_after_its_jobs(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether all pods of the node run to an end, or have ended, and nothing would keep it afterwards."""
    if any(pod.restart_policy == "Always" for pod in candidate.pods):
        return False
    if not candidate.pods and not is_for_jobs(candidate.node):
        return False  # it may have been bought for a server
    if always_kept(candidate) or candidate.pool.consolidate_after_seconds is None:
        return False
    if may_never_end(candidate.pods, cluster.snapshot.now):
        return False
    return not (held_by_annotation(cluster, candidate) or held_by_volume(cluster, candidate))


def _only_fills_volumes(candidate: Candidate) -> bool:
    """Return whether the node has pods, and each belongs to a Job and has a volume that outlasts it.

    An operator prepares a database's volume in that way. The server follows, and should get the same node.
    """
    return bool(candidate.pods) and all(pod.owner_kind == "Job" and has_lasting_claim(pod) for pod in candidate.pods)


def _suits_an_only_replica(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether the next deploy of a single replica could put it on the node. Other servers keep no node."""
    return any(suits(cluster, pod, candidate.node, candidate.claim.taints) for pod in cluster.once(_only_replicas))


def _only_replicas(cluster: ClusterState) -> list[Pod]:
    one_for_each_owner = {pod.owner_uid: pod for pod in cluster.bound if pod.ready}
    return [pod for pod in one_for_each_owner.values() if is_only_replica(cluster, pod)]


def _lacks_a_daemon(cluster: ClusterState, candidate: Candidate) -> bool:
    """Return whether a DaemonSet should have a pod on the node and has none. The taint could keep that pod out."""
    node = candidate.node
    present = {pod.owner_uid for pod in cluster.pods_on.get(node.name, ()) if pod.is_daemon}
    absent = (daemonset for daemonset in cluster.snapshot.daemonsets if daemonset.meta.uid not in present)
    return any(suits(cluster, daemonset.template, node, candidate.claim.taints) for daemonset in absent)


def _pods_without_place(planning: Planning) -> list[Pod]:
    """Return a pod of each workload that gets no node, or whose node has to go and cannot for lack of another."""
    refused = {refusal.pod for refusal in planning.result.refusals}
    pods = [pod for pod in planning.pods if pod.key in refused]
    stuck = set[str]()
    for entry in planning.blocked:
        if entry.kind == HoldKind.NO_PLACE and not policy_of(entry.reason).is_saving:
            stuck.add(entry.node)
    for candidate in planning.candidates:
        if candidate.node.name in stuck:
            pods += candidate.pods
    return list({pod.owner_uid or pod.key: pod for pod in pods}.values())


def _could_run(cluster: ClusterState, pod: Pod, candidate: Candidate) -> bool:
    """Return whether the pod could run on the node, if need be once Jobs have ended or been preempted."""
    node = candidate.node
    return pod.requests.fits_in(node.allocatable) and suits(cluster, pod, node, candidate.claim.taints)
