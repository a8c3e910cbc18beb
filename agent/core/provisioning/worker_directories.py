"""Launches no node for a pod that needs files which only a fixed worker has.

A *fixed worker* is a node that Joinery did not launch. Suppose that somebody has put a website into ``/srv/www`` on
one, and a Deployment reads it through a hostPath volume. On a new node that directory is empty, so another replica
may be Ready there and serve nothing.

So while a pod of the workload reads the directory on a fixed worker, its other pods are planned only for fixed
workers, and for NodePools whose EC2NodeClass names the path in its userData. The user can lift this restriction by
marking the workload as *disposable*, which allows the loss of its data.
"""

from agent.core.draining.workloads.read_directories import (
    opt_out_advice,
    pools_without_directory,
    reader_of,
    workers_of_readers,
)
from agent.core.provisioning.nodepool_fit import may_run_in
from agent.core.scheduling.node_affinity import with_node_requirement
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, NodePool, Pod
from agent.model.names import PodKey
from agent.model.reasons import Reason
from agent.model.scheduling_constraints import Requirement

ReasonsByPool = dict[str, Reason]


def restricted_to_nodes_with_directory(
    cluster: ClusterState, pods: tuple[Pod, ...]
) -> tuple[tuple[Pod, ...], dict[PodKey, ReasonsByPool]]:
    """Keep each pod off the pools whose nodes lack a directory that its workload reads on a fixed worker.

    Returns the pods, and for each restricted pod the reason why each otherwise suitable pool is excluded.
    """
    if not any(pod.read_only_host_path for pod in pods):
        return pods, {}
    # A reader is a workload together with the hostPath directory that it reads.
    workers_by_reader = cluster.once(workers_of_readers)
    restricted_pods = list(pods)
    reasons_by_pod: dict[PodKey, ReasonsByPool] = {}
    reasons_by_controller: dict[str, ReasonsByPool] = {}

    for index, pod in enumerate(pods):
        reader = reader_of(cluster, pod)
        if reader is None or reader not in workers_by_reader:
            continue
        excluded_pools = cluster.once(pools_without_directory, reader.directory)
        if not excluded_pools:
            continue
        restricted_pods[index] = _without_pools(pod, tuple(excluded_pools))

        # The pods of one controller share their reasons, which are computed only for the first of them.
        controller = pod.owner_uid or pod.key
        if controller not in reasons_by_controller:
            worker = workers_by_reader[reader][0]
            reasons_by_controller[controller] = {
                str(pool.name): _exclusion_reason(cluster, pod, worker, pool)
                for pool in excluded_pools.values()
                if may_run_in(pod, pool)
            }
        reasons_by_pod[pod.key] = reasons_by_controller[controller]
    return tuple(restricted_pods), reasons_by_pod


def _without_pools(pod: Pod, pool_names: tuple[str, ...]) -> Pod:
    """Return a copy of the pod that cannot be scheduled on the nodes of these NodePools."""
    return with_node_requirement(pod, Requirement(names.NODEPOOL, "NotIn", pool_names))


def _exclusion_reason(cluster: ClusterState, pod: Pod, worker: Node, pool: NodePool) -> Reason:
    cause = (
        f"its workload reads the hostPath {pod.read_only_host_path} on fixed worker {worker.name}, and the userData "
        f"of EC2NodeClass {pool.node_class} does not mention that path"
    )
    message = (
        f"Joinery launches no node of EC2NodeClass {pool.node_class} for the pod: it needs the hostPath "
        f"{pod.read_only_host_path} from node {worker.name}, and the EC2NodeClass's userData does not mention that "
        f"path. Create the files in that userData; {opt_out_advice(cluster, pod)}"
    )
    return Reason("FailedScheduling", message, brief=cause)
