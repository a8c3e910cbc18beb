"""Finds the pods that need the data on one node, for ``deleted_nodes_with_data``.

Which data counts depends on the pod's state:

Data                                  running   terminating   pending
------------------------------------  -------   -----------   -------
memory, emptyDir                      yes       no (1)        no
hostPath directory                    yes       yes           (2)
local volume not tied to this node    yes       yes           yes
local volume tied to this node (3)    yes       no (4)        yes

1. It ends with the pod in any case.
2. The pod has not run yet, so only if Joinery has seen a pod of its namespace write to that path on this node.
   Not if another replica still runs there, unless the pod is pinned to a host.
3. Kubernetes runs the pods of its PVC nowhere else. Only such a volume has a ``pvc_key``.
4. The replacement stays pending, and counts then.
"""

from agent.core.disruption_blockers.unmovable_pods import pinned_host
from agent.core.draining.evictions.awaited_pods import must_stop_before_termination
from agent.core.draining.workloads.pod_storage import loses_data_on_eviction
from agent.core.scheduling.node_fit import pod_fits_node
from agent.core.scheduling.pod_classification import is_active
from agent.core.scheduling.taints import UNSCHEDULABLE
from agent.core.state.cluster import ClusterState
from agent.core.state.host_path_directories import has_host_path_data
from agent.model.kubernetes import Node, Pod


def find_restarting_pod_with_data(cluster: ClusterState, node: Node) -> Pod | None:
    """Return a pod that needs the node uncordoned to get back to its data, or None.

    A terminating pod counts already, because kube-scheduler may place its replacement before Joinery's next cycle.
    """
    return _terminating_pod_with_data(cluster, node) or _pending_pod_with_data(cluster, node)


def _terminating_pod_with_data(cluster: ClusterState, node: Node) -> Pod | None:
    """Return a terminating pod whose replacement would start elsewhere, without its data, if the node were cordoned."""
    for pod in cluster.pods_by_node.get(node.name, ()):
        if _is_being_replaced(cluster, pod) and _has_data_while_terminating(cluster, node, pod):
            return pod
    return None


def _is_being_replaced(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether the pod is terminating, and a replacement pod is to be expected."""
    if pod.meta.deleted_at is None:
        return False
    is_long_running = pod.restart_policy == "Always"  # unlike a Job's pod
    # False once it is stuck terminating, and for mirror pods and DaemonSet pods that a drain leaves alone.
    is_worth_waiting_for = must_stop_before_termination(pod, cluster.snapshot.now)
    return is_long_running and is_worth_waiting_for


def _pending_pod_with_data(cluster: ClusterState, node: Node) -> Pod | None:
    """Return a pending pod that has data on the node's disks, and would fit there without the cordon."""
    running_owners = {pod.owner_uid for pod in cluster.pods_by_node.get(node.name, ()) if is_active(pod)}
    taints_if_uncordoned = [taint for taint in node.undisrupted_taints if taint.key != UNSCHEDULABLE.key]
    for pod in cluster.unbound_pods:
        if not is_active(pod) or pod.is_tied_to_node:
            continue
        has_data = _has_data_while_pending(cluster, node, pod, is_workload_running=pod.owner_uid in running_owners)
        if has_data and pod_fits_node(cluster, pod, node, taints_if_uncordoned):
            return pod
    return None


def has_data_while_running(cluster: ClusterState, node: Node, pod: Pod) -> bool:
    """Return whether evicting the pod would destroy its data, or separate it from data on the node."""
    if has_host_path_data(pod, cluster.disposable) or loses_data_on_eviction(cluster, pod):
        return True
    return any(volume.is_claimed_by(pod) for volume in cluster.local_volumes.get(node.name, ()))


def _has_data_while_terminating(cluster: ClusterState, node: Node, pod: Pod) -> bool:
    if has_host_path_data(pod, cluster.disposable):
        return True
    return any(volume.is_claimed_by(pod) and not volume.pvc_key for volume in cluster.local_volumes.get(node.name, ()))


def _has_data_while_pending(cluster: ClusterState, node: Node, pod: Pod, *, is_workload_running: bool) -> bool:
    # An additional replica has left no files here, and can start elsewhere. One that is pinned to a host cannot.
    is_additional_replica = is_workload_running and not pinned_host(cluster, pod)
    volumes = cluster.local_volumes.get(node.name, ())
    return any(v.is_claimed_by(pod) or (not is_additional_replica and v.is_directory_of(pod)) for v in volumes)
