"""Enforces PodDisruptionBudgets (PDBs) for pods that stop with their instance, without an eviction.

Some pods are not evicted during a drain, because their replacements would come back to the same node. They die when
the instance is terminated. A PDB's status goes on counting such a pod as healthy until Kubernetes notices, so the PDB
would allow one disruption too many meanwhile.

This module counts these dying pods against their PDBs. Evictions of the PDB's other pods wait for them, and so does the
termination of another node that would exceed the PDB. ``DrainPlanner`` calls ``find_dying_pods`` once in a cycle.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from agent.core.draining.drain_state import Drain, DrainBlocker
from agent.core.draining.load_balancers import late_requests
from agent.core.scheduling.eviction_rules import find_pdbs_of, find_violated_pdb, pods_counted_by_pdbs
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod, PodDisruptionBudget
from agent.model.names import NodeName


class DyingPods(NamedTuple):
    """The ready pods on instances that are terminated, or will be in this cycle, and what has to wait for them."""

    by_pdb: Mapping[str, list[Pod]]
    """The dying pods, by the key of each PDB that counts them."""
    node_blockers: Mapping[NodeName, DrainBlocker]
    """The blocker of each drained node whose termination would exceed a PDB."""

    def eviction_blocker(self, cluster: ClusterState, drain: Drain, pod: Pod) -> DrainBlocker | None:
        """Return a blocker if one of the pod's PDBs has a dying pod, else None."""
        if not self.by_pdb or not _is_serving(pod) or drain.disruption.skips_graceful_drain:
            return None
        for pdb in find_pdbs_of(cluster, pod):
            if dying_pods := self.by_pdb.get(pdb.key):
                return _blocker(pdb, dying_pods[0])
        return None


def find_dying_pods(cluster: ClusterState, drains: Iterable[Drain]) -> DyingPods:
    """Return the dying pods, and decide which of the drained nodes must wait before they are terminated."""
    # Pods can outlive their Node object, and their PDBs may still count them.
    gone_nodes = cluster.pods_by_node.keys() - {node.name for node in cluster.snapshot.nodes}
    urgent_nodes: list[NodeName] = []
    deferrable_nodes: list[NodeName] = []
    for drain in drains:
        if _is_terminated(cluster, drain):
            gone_nodes.add(drain.node.name)
        elif _is_about_to_be_terminated(cluster, drain):
            nodes = deferrable_nodes if _can_pdbs_delay_termination(cluster, drain) else urgent_nodes
            nodes.append(drain.node.name)

    # The pods of these nodes die whatever their PDBs say.
    dying_by_pdb: dict[str, list[Pod]] = defaultdict(list)
    for node_name in (*sorted(gone_nodes), *sorted(urgent_nodes)):
        for pdb_key, pods in _serving_pods_by_pdb(cluster, node_name).items():
            dying_by_pdb[pdb_key] += pods

    # Each of the other nodes is terminated only if its PDBs can spare its pods too. Its pods then count against the
    # nodes after it. Sorting makes each cycle choose the same nodes.
    node_blockers: dict[NodeName, DrainBlocker] = {}
    for node_name in sorted(deferrable_nodes):
        serving_by_pdb = _serving_pods_by_pdb(cluster, node_name)
        if (pdb := _exceeded_pdb(cluster, serving_by_pdb, dying_by_pdb)) is not None:
            node_blockers[node_name] = _blocker(pdb, dying_by_pdb[pdb.key][0])
        else:
            for pdb_key, pods in serving_by_pdb.items():
                dying_by_pdb[pdb_key] += pods
    return DyingPods(dying_by_pdb, node_blockers)


def _serving_pods_by_pdb(cluster: ClusterState, node_name: NodeName) -> dict[str, list[Pod]]:
    return pods_counted_by_pdbs(cluster, filter(_is_serving, cluster.pods_by_node.get(node_name, ())))


def _exceeded_pdb(
    cluster: ClusterState, serving_by_pdb: Mapping[str, list[Pod]], dying_by_pdb: Mapping[str, list[Pod]]
) -> PodDisruptionBudget | None:
    """Return a PDB that has dying pods, and cannot spare one node's serving pods in addition; or None.

    PDBs without dying pods have an accurate status, which ``evictions.awaited_pods`` checks during the drain.
    """
    affected_pods: list[Pod] = []
    for pdb_key, pods in serving_by_pdb.items():
        if pdb_key in dying_by_pdb:
            affected_pods.extend(pods)
    violation = find_violated_pdb(cluster, affected_pods, dying_by_pdb)
    if violation is None:
        return None
    pdb, _ = violation
    # If a pod has two PDBs, this may be the one without dying pods, and the remaining PDBs then go unchecked. Such a
    # pod normally holds up the drain, so that its node does not get here.
    return pdb if pdb.key in dying_by_pdb else None


def _blocker(pdb: PodDisruptionBudget, dying_pod: Pod) -> DrainBlocker:
    # This blocker has no ``overdue_at``: if the wait is long, the drain of the dying pod's own node warns of it.
    node_name = dying_pod.node_name
    return DrainBlocker(
        f"PodDisruptionBudget {pdb.key} still counts a pod that will soon stop (on node {node_name}), so "
        "another eviction now could leave too few pods available"
    )


def _is_serving(pod: Pod) -> bool:
    """Return whether the pod is ready and not terminating. DaemonSet pods and mirror pods do not count."""
    serves_only_its_node = pod.is_daemonset_pod or pod.is_mirror
    return pod.ready and is_active(pod) and not serves_only_its_node


def _can_pdbs_delay_termination(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the node still works, and its drain's deadline has not come."""
    deadline = drain.disruption.deadline
    return not drain.disruption.skips_graceful_drain and (deadline is None or cluster.snapshot.now < deadline)


def _is_terminated(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the node's instance has been terminated, or is shutting down."""
    claim = drain.disruption.claim
    if claim is None:
        return False
    instance = cluster.instance_of_claim(claim)
    return claim.is_true("InstanceTerminating") or (instance is not None and not instance.alive)


def _is_about_to_be_terminated(cluster: ClusterState, drain: Drain) -> bool:
    """Return whether the node's drain is complete, and Joinery terminates its instance next."""
    claim = drain.disruption.claim
    if drain.pods_to_wait_for or claim is None or cluster.instance_of_claim(claim) is None:
        return False
    if cluster.untagged_instance_of(claim):
        return False  # Joinery never terminates an instance that has lost its tags
    return late_requests.termination_blocker(cluster, drain) is None
