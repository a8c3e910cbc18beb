"""Keeps a node's EBS volumes from being deleted with its instance, for as long as they hold data.

Joinery does not remove a node that has local data, but EC2 or a user can still terminate the instance. So while a node
has data, DeleteOnTermination is turned off for all its own volumes. EC2 stores that setting, so it survives a restore
of etcd or the removal of a finalizer.

An annotation on the NodeClaim lists the volumes that were changed. Only those are changed back, and only while the Node
shows that they hold no data. A volume that EC2 would have kept anyway, such as a pod's, is never touched.
"""

from agent.core.draining.workloads.accepted_data_loss import is_data_loss_accepted
from agent.core.draining.workloads.pod_storage import data_on_disks
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.actions import KeepDisks, ReleaseDisks, object_ref
from agent.model.kubernetes import NodeClaim
from agent.model.reasons import Reason


def disk_retention_action(cluster: ClusterState, claim: NodeClaim) -> KeepDisks | ReleaseDisks | None:
    """Return the action that updates DeleteOnTermination for the NodeClaim's instance, or None if nothing changes."""
    node = cluster.node_of(claim)
    instance = cluster.instance_of_claim(claim)
    if node is None or instance is None or not instance.alive:
        return None
    retained_volume_ids = tuple(claim.meta.annotations.get(names.RETAINED_VOLUMES, "").split())

    if not data_on_disks(cluster, node.name) or is_data_loss_accepted(cluster, claim, node):
        if not retained_volume_ids:
            return None
        reason = Reason("DisksReleased", f"the disks of node {node.name} no longer hold data")
        return ReleaseDisks(reason, object_ref(claim.meta), instance.id, retained_volume_ids)

    if not instance.delete_on_termination_volumes:
        return None  # no volume has DeleteOnTermination any more
    reason = Reason("DisksKept", f"the disks of node {node.name} hold data")
    volume_ids = sorted({*retained_volume_ids, *instance.delete_on_termination_volumes})
    return KeepDisks(reason, object_ref(claim.meta), instance.id, tuple(volume_ids))
