"""Keeps a node of a closed NodePool if its pods may not be pending until the pool opens.

A pending pod counts against its PodDisruptionBudget (PDB) all night. So a node is removed only if the PDBs can spare
all of its pods that find no capacity outside the closed pools. A node with a deadline (from terminationGracePeriod) is
not held back by PDBs, because its drain ends in any case.
"""

from collections.abc import Collection

from agent.core.disruption_blockers.blocker import BlockerKind, DisruptionBlocker
from agent.core.disruption_blockers.candidates import Candidate
from agent.core.disruption_blockers.override_deadlines import blocker_override_deadline
from agent.core.draining.databases_at_closing import is_in_closed_pool
from agent.core.lifecycle.volume_drivers import ready_ebs_controllers
from agent.core.scheduling.eviction_rules import find_violated_pdb
from agent.core.state.cluster import ClusterState
from agent.core.state.disruption_policies import CLOSED
from agent.model.kubernetes import Pod
from agent.model.reasons import pluralize


def overnight_blocker(
    cluster: ClusterState, candidate: Candidate, pending_pods: Collection[Pod]
) -> DisruptionBlocker | None:
    """Return a blocker if these pods of the node cannot all be pending until its pool opens, else None.

    The node's deadline overrides a PDB, but not the need for an EBS CSI controller.
    """
    return _pdb_blocker(cluster, candidate, pending_pods) or _ebs_controller_blocker(cluster, pending_pods)


def _pdb_blocker(
    cluster: ClusterState, candidate: Candidate, pending_pods: Collection[Pod]
) -> DisruptionBlocker | None:
    violation = find_violated_pdb(cluster, pending_pods)
    if violation is None or blocker_override_deadline(cluster, candidate, reason=CLOSED) is not None:
        return None
    pdb, unavailable_pods = violation
    subject = f"PodDisruptionBudget {pdb.key}"
    message = (
        f"{subject} does not allow {pluralize(len(unavailable_pods), 'pod')} to be down for the whole of "
        "the NodePool's scheduled shutdown"
    )
    return DisruptionBlocker(subject, message, kind=BlockerKind.PDB)


def _ebs_controller_blocker(cluster: ClusterState, pending_pods: Collection[Pod]) -> DisruptionBlocker | None:
    """Return a blocker if all EBS CSI controllers would be pending while a drain still needs one, else None.

    Controllers on several nodes need no blocker: their Helm chart's PDB allows only one eviction at a time.
    """
    controllers = cluster.once(ready_ebs_controllers)
    if not controllers:
        return None
    stops_all_controllers = {pod.key for pod in pending_pods}.issuperset(pod.key for pod in controllers)
    if not stops_all_controllers or not cluster.once(_closed_pools_have_volumes):
        return None
    message = (
        f"the EBS CSI controller pod {controllers[0].key} is needed to detach EBS volumes, and has no other node to "
        "run on"
    )
    return DisruptionBlocker(f"Pod {controllers[0].key}", message, kind=BlockerKind.NO_TARGET_NODE)


def _closed_pools_have_volumes(cluster: ClusterState) -> bool:
    return any(is_in_closed_pool(cluster, attachment.node_name) for attachment in cluster.snapshot.attachments)
