"""Launches no node for a pod that needs files which only a fixed worker has.

Somebody has put a website into ``/srv/www`` on a worker, and a Deployment reads it through a hostPath volume. On a new
node that directory is empty, and a further replica may be Ready there and serve nothing. So while a pod of the same
workload reads the directory on a fixed worker, its pods are planned only for fixed workers, and for pools whose
class's userData names the path. Marking the workload as disposable ends that.
"""

from msgspec.structs import replace

from agent.core.draining.workloads.read_directories import (
    other_source_advice,
    pools_without,
    reader_of,
    workers_of_readers,
)
from agent.core.provisioning.nodepool_fit import may_run_in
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

    Returns the pods, and for each restricted one the reason of every pool that would otherwise suit it.
    """
    if not any(pod.read_folder for pod in pods):
        return pods, {}
    workers_by_reader = cluster.once(workers_of_readers)
    restricted_pods = list(pods)
    reasons_by_pod: dict[PodKey, ReasonsByPool] = {}
    reasons_by_controller: dict[str, ReasonsByPool] = {}
    for index, pod in enumerate(pods):
        reader = reader_of(cluster, pod)
        if reader is None or reader not in workers_by_reader:
            continue
        pools = cluster.once(pools_without, reader.directory)
        if not pools:
            continue
        # As a node affinity, the restriction would also change the pod's topology spread.
        elsewhere = Requirement(names.NODEPOOL, "NotIn", tuple(pools))
        terms = tuple((*term, elsewhere) for term in pod.volume_terms or ((),))
        restricted_pods[index] = replace(pod, volume_terms=terms)
        controller = pod.owner_uid or pod.key
        if controller not in reasons_by_controller:
            worker = workers_by_reader[reader][0]
            suitable_pools = [pool for pool in pools.values() if may_run_in(pod, pool)]
            reasons = {str(pool.name): _refusal(cluster, pod, worker, pool) for pool in suitable_pools}
            reasons_by_controller[controller] = reasons
        reasons_by_pod[pod.key] = reasons_by_controller[controller]
    return tuple(restricted_pods), reasons_by_pod


def _refusal(cluster: ClusterState, pod: Pod, worker: Node, pool: NodePool) -> Reason:
    cause = (
        f"its workload reads {pod.read_folder} on fixed worker {worker.name}, "
        f"and the userData of EC2NodeClass {pool.node_class} does not name that path"
    )
    advice = f"create them in that userData; {other_source_advice(cluster, pod)}"
    message = f"{cause}, so a new node would lack those files; {advice}"
    return Reason("FailedScheduling", message, brief=cause)
