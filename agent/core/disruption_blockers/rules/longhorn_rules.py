"""The rules that block a node's disruption because it may have the only copy of a Longhorn volume.

Each ``blocked_by_…`` function returns a blocker, or None if it does not block the node. ``blocking_rules.RULES`` says
to which reasons for disruption it applies.

Longhorn runs an *instance manager* pod on each node, and gives it a PodDisruptionBudget (PDB) while the node's replicas
are needed. Other operators also run a pod for one node; any such pod is a *node pod*.

    The state of the node                          Rule                                  Kind
    It has a last replica; the manager runs        blocked_by_last_longhorn_replica      NODE_POD_PDB
    It has a last replica; the manager is gone     blocked_by_last_longhorn_replica      DATA
    The PDB of a node pod allows no eviction       blocked_by_node_pod                   NODE_POD_PDB
    Longhorn's PDB remains; the manager is gone    blocked_by_missing_instance_manager   DATA

A ``DATA`` blocker is left to the user. A ``NODE_POD_PDB`` blocker may end once Longhorn has copied the replicas, so
Joinery may prompt that: by a cordon, which is called a *switchover*, or by the drain itself (``is_left_to_drain``).
"""

from typing import Final

from msgspec.structs import replace

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.rules.pod_rules import pdb_blocker_of
from agent.core.disruption_blockers.switchovers import failed_switchover_of
from agent.core.draining.workloads import longhorn_replicas, longhorn_volumes
from agent.core.scheduling.eviction_rules import pdb_selects
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import STOPPED, policy_of
from agent.model.kubernetes import Node, Pod
from agent.model.reasons import ReasonCode

_INSTANCE_MANAGER_HINT: Final = "Longhorn starts its instance manager only on a node that is ready and not cordoned"


def blocked_by_last_longhorn_replica(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node that has the last healthy replica of a Longhorn volume."""
    node = candidate.node
    message = longhorn_replicas.describe_last_replica(cluster, node.name)
    if not message:
        return None
    has_instance_manager = any(
        longhorn_replicas.serves_last_replica(cluster, pod) for pod in _running_pods(cluster, node)
    )
    if not has_instance_manager:
        return DisruptionBlocker(f"Node {node.name}", f"{message}. {_INSTANCE_MANAGER_HINT}", BlockerKind.DATA)

    # While its instance manager runs, Longhorn can copy the replica. So this is treated like that pod's PDB: after a
    # failed switchover, it is checked again when the next one may be tried.
    failed_switchover = failed_switchover_of(cluster, candidate)
    until = failed_switchover.until if failed_switchover is not None else None
    return DisruptionBlocker(f"Node {node.name}", message, BlockerKind.NODE_POD_PDB, until)


def blocked_by_node_pod(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node if the PDB of a node pod allows no eviction. That is how Longhorn protects its data."""
    for pod in cluster.pods_by_node.get(candidate.node.name, ()):
        if not pod.belongs_to_node:
            continue
        # A PDB does not protect unready and terminating pods. But all pods of an unreachable node look like that, and
        # its data still needs protection.
        as_if_healthy = replace(pod, ready=True, meta=replace(pod.meta, deleted_at=None))
        blocker = pdb_blocker_of(cluster, candidate, as_if_healthy)
        if blocker is not None:
            return replace(blocker, kind=BlockerKind.NODE_POD_PDB)
    return None


def blocked_by_missing_instance_manager(cluster: ClusterState, candidate: Candidate) -> DisruptionBlocker | None:
    """Block a node if Longhorn's PDB for it allows no eviction, but selects no running pod.

    That happens after an outage of the node. There is then no pod whose eviction could be rejected to protect the data.
    During the outage, the pod is still listed, so ``blocked_by_node_pod`` applies instead, and allows a switchover.
    """
    for pdb in longhorn_volumes.instance_manager_pdbs(cluster, candidate.node.name):
        if pdb.disruptions_allowed:
            continue
        if not any(pdb_selects(pdb, pod) for pod in _running_pods(cluster, candidate.node)):
            pdb_name = f"PodDisruptionBudget {pdb.key}"
            message = (
                f"the node may hold the only replica of a Longhorn volume: {pdb_name} allows no eviction, and the "
                "instance manager pod that it selects is not running. Make sure that the node is ready and not "
                "cordoned, so that Longhorn starts that pod; delete the budget only if losing the data is acceptable"
            )
            return DisruptionBlocker(pdb_name, message, BlockerKind.DATA)
    return None


def _running_pods(cluster: ClusterState, node: Node) -> list[Pod]:
    """Return the pods that run on the node or, if it is NotReady, that ran when it last reported."""
    running_pods = [pod for pod in cluster.pods_by_node.get(node.name, ()) if pod.phase == "Running"]
    if node.ready != "True":
        return running_pods  # Kubernetes deletes the pods of an unreachable node, so terminating ones count too
    return [pod for pod in running_pods if is_active(pod)]


def is_left_to_drain(
    cluster: ClusterState, candidate: Candidate, blocker: DisruptionBlocker, reason: ReasonCode
) -> bool:
    """Return whether the disruption may begin despite this blocker, because the drain's end waits for Longhorn."""
    node_name = candidate.node.name
    if blocker.kind is not BlockerKind.NODE_POD_PDB or not longhorn_replicas.is_node_protected(cluster, node_name):
        return False  # the blocker is not Longhorn's
    if reason == STOPPED or candidate.node.ready != "True":
        return False  # such a node gets no graceful drain
    if longhorn_replicas.has_unlocated_volume(cluster, node_name):
        return False  # Joinery cannot read Longhorn's replicas, and no drain changes that
    # Longhorn does not copy a volume's only replica, so the node might have to stay after its pods were evicted.
    # Consolidation is not worth that risk.
    if policy_of(reason).is_consolidation and longhorn_volumes.has_single_replica(cluster, node_name):
        return False
    if longhorn_volumes.would_rebuild_all_replicas(cluster, node_name):
        return True  # the blocker is sure to end
    # Longhorn keeps its PDB while a volume is attached, so a cordon alone could not show whether the blocker would end.
    return longhorn_volumes.has_attached_volume(cluster, candidate.pods)
