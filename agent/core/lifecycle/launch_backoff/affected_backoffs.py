"""Says which launch back-offs a NodeClaim's failure extends, or its success removes.

A *back-off* is a delay before the next launch. Each workload has its own. So does each static NodePool (one with
``replicas``), because it launches without pods.
"""

from typing import Final, NamedTuple

from agent.core.lifecycle.launch_backoff.workloads import reschedulable_pods, workload_id_of
from agent.core.scheduling.pod_classification import name_stem, pods_launched_for
from agent.core.state.backoff_kinds import BackoffKind
from agent.core.state.cluster import ClusterState
from agent.model.inputs.stored_state import Backoff
from agent.model.kubernetes import NodeClaim, Pod
from agent.model.names import PodKey

_NO_POD: Final = PodKey("")
"""The pod of a static pool's back-off."""


class BackoffId(NamedTuple):
    """Identifies a launch back-off."""

    kind: BackoffKind
    """``LAUNCH`` or ``STATIC_POOL``."""
    subject: str
    """The workload's ID, or the pool's name. For a pod that is gone and whose owner is unknown, it is the pod's key."""


type LaunchBackoffs = dict[BackoffId, Backoff]


def affected_backoffs(cluster: ClusterState, claim: NodeClaim) -> dict[BackoffId, PodKey]:
    """Return the back-offs that this NodeClaim's success or failure affects, each with a pod to name in messages.

    There is one for each workload that the NodeClaim was launched for or runs, and one for its pool if that is static.
    """
    if claim.is_test_node:
        return {}
    running_pod_keys = [pod.key for pod in reschedulable_pods(cluster, claim)]
    example_pods: dict[BackoffId, PodKey] = {}
    for pod_key in (*pods_launched_for(claim), *running_pod_keys):
        # A pod that was lost with the node no longer exists, but its replacement has the same owner and name prefix.
        pod = find_pod(cluster, pod_key) or cluster.once(_unbound_pods_by_name_stem).get(name_stem(pod_key))
        subject = workload_id_of(pod) if pod is not None else str(pod_key)
        example_pods.setdefault(BackoffId(BackoffKind.LAUNCH, subject), pod_key)
    pool = cluster.pool_of(claim)  # None if the NodePool has been deleted
    if pool is not None and pool.replicas is not None:
        example_pods[BackoffId(BackoffKind.STATIC_POOL, pool.name)] = _NO_POD
    return example_pods


def find_pod(cluster: ClusterState, key: PodKey) -> Pod | None:
    """Return the pod with this key, or None if it does not exist."""
    return cluster.once(_pods_by_key).get(key)


def _pods_by_key(cluster: ClusterState) -> dict[PodKey, Pod]:
    return {pod.key: pod for pod in cluster.snapshot.pods}


def _unbound_pods_by_name_stem(cluster: ClusterState) -> dict[str, Pod]:
    """Return one unbound pod of each controller, by the prefix of the key that the controller's pods share."""
    return {name_stem(pod.key): pod for pod in cluster.unbound_pods if pod.owner_uid}
