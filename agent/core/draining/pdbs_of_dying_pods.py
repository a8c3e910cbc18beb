"""Enforces PodDisruptionBudgets (PDBs) for pods that stop with their instance, without an eviction.

Some pods are not evicted during a drain, because their replacements would come back to the same node. They die when
the instance is terminated. A PDB's status goes on counting such a pod as healthy until Kubernetes notices, so the PDB
would allow one disruption too many meanwhile.

This module counts these dying pods against their PDBs. Evictions of the PDB's other pods wait for them, and so does the
termination of another node that would exceed the PDB.
"""

from collections import defaultdict
from collections.abc import Collection

from agent.core.draining import load_balancer_draining
from agent.core.draining.eviction_order import Drain, DrainBlocker
from agent.core.scheduling.pod_classification import find_pdbs_of, find_violated_pdb, is_active, pods_counted_by_pdbs
from agent.core.state.cluster import ClusterState
from agent.model.kubernetes import Pod, PodDisruptionBudget
from agent.model.names import NodeName


class DyingPods:
    """The ready pods on instances that are terminated, or will be in this cycle, and what has to wait for them."""

    def __init__(self, cluster: ClusterState, drains: Collection[Drain]) -> None:
        self._cluster = cluster
        self._dying_pods_by_pdb: dict[str, list[Pod]] = defaultdict(list)
        self.node_blockers: dict[NodeName, DrainBlocker] = {}
        """The blocker of each drained node whose termination would exceed a PDB."""

        terminated_nodes = {drain.node.name for drain in drains if _is_terminated(cluster, drain)}
        deleted_nodes = cluster.pods_by_node.keys() - {node.name for node in cluster.snapshot.nodes}
        for node_name in sorted(terminated_nodes | deleted_nodes):
            self._count_as_dying(node_name)

        # Nodes that cannot wait are counted first (False sorts before True), so that the others wait for them.
        for drain in sorted(drains, key=lambda drain: (_may_wait(cluster, drain), drain.node.name)):
            if drain.node.name in terminated_nodes or not _is_about_to_be_terminated(cluster, drain):
                continue
            exceeded_pdb = self._exceeded_pdb(drain)
            if exceeded_pdb is not None:
                self.node_blockers[drain.node.name] = self._blocker(exceeded_pdb)
            else:
                self._count_as_dying(drain.node.name)

    def eviction_blocker(self, drain: Drain, pod: Pod) -> DrainBlocker | None:
        """Return a blocker if one of the pod's PDBs has a dying pod, else None."""
        if not self._dying_pods_by_pdb or not _is_serving(pod) or drain.disruption.skips_graceful_drain:
            return None
        for pdb in find_pdbs_of(self._cluster, pod):
            if pdb.key in self._dying_pods_by_pdb:
                return self._blocker(pdb)
        return None

    def _serving_pods_by_pdb(self, node_name: NodeName) -> dict[str, list[Pod]]:
        serving_pods = filter(_is_serving, self._cluster.pods_by_node.get(node_name, ()))
        return pods_counted_by_pdbs(self._cluster, serving_pods)

    def _count_as_dying(self, node_name: NodeName) -> None:
        for pdb_key, pods in self._serving_pods_by_pdb(node_name).items():
            self._dying_pods_by_pdb[pdb_key] += pods

    def _exceeded_pdb(self, drain: Drain) -> PodDisruptionBudget | None:
        """Return a PDB that cannot spare the node's pods in addition to its dying ones, or None."""
        if not _may_wait(self._cluster, drain):
            return None
        # PDBs without dying pods are left to ``eviction_order``, because their status is accurate.
        affected_pods = []
        for pdb_key, pods in self._serving_pods_by_pdb(drain.node.name).items():
            if pdb_key in self._dying_pods_by_pdb:
                affected_pods += pods
        violation = find_violated_pdb(self._cluster, affected_pods, self._dying_pods_by_pdb)
        if violation is None:
            return None
        pdb, _ = violation
        return pdb if pdb.key in self._dying_pods_by_pdb else None

    def _blocker(self, pdb: PodDisruptionBudget) -> DrainBlocker:
        """Return the blocker for a PDB. It must have a dying pod."""
        # It never becomes overdue. If it lasts long, the drain of the dying pod's own node says why.
        node_name = self._dying_pods_by_pdb[pdb.key][0].node_name
        return DrainBlocker(f"PodDisruptionBudget {pdb.key} still counts a pod that ends with node {node_name}")


def _is_serving(pod: Pod) -> bool:
    """Return whether the pod is ready. DaemonSet pods and mirror pods serve only their node, and do not count."""
    return pod.ready and is_active(pod) and not (pod.is_daemonset_pod or pod.is_mirror)


def _may_wait(cluster: ClusterState, drain: Drain) -> bool:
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
    return load_balancer_draining.termination_blocker(cluster, drain) is None
