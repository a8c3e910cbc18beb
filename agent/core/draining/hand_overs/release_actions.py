"""Builds the actions that release a pod from its ReplicaSet, and that end such a release without an eviction.

A *released* pod has lost its label pod-template-hash, so that its ReplicaSet starts a replacement while the pod still
serves (see ``released_pods``). To *reattach* the pod is to restore that label.
"""

from typing import Final

from agent.core.draining.hand_over_obstacles import deployment_of
from agent.core.draining.hand_overs.released_pods import split_replica_set_name
from agent.core.state.cluster import ClusterState
from agent.model.actions import DeletePod, HandOverPod, ObjectRef, ReturnPod, object_ref
from agent.model.kubernetes import Pod
from agent.model.names import ClaimName
from agent.model.reasons import Reason

HAND_OVER: Final = "HandOver"
"""The reason code of the actions by which a drain replaces a single replica without downtime."""
DEFAULT_GRACE_SECONDS: Final = 30
"""Kubernetes' default for terminationGracePeriodSeconds."""


def release(cluster: ClusterState, pod: Pod, reason: Reason) -> HandOverPod:
    """Return the action that takes a pod out of its ReplicaSet. The pod must have a Deployment and a node."""
    deployment = deployment_of(cluster, pod)
    assert deployment is not None
    assert pod.node_name is not None
    return HandOverPod(
        reason, object_ref(pod.meta), pod.node_name, ObjectRef(deployment.meta.name, deployment.meta.uid)
    )


def reattach(pod: Pod, reason: Reason, *, may_retry: bool) -> ReturnPod:
    """Return the action that restores the pod's label. Without ``may_retry``, its next drain evicts it directly."""
    assert pod.node_name is not None
    _, template_hash = split_replica_set_name(pod.released_from)
    return ReturnPod(reason, object_ref(pod.meta), pod.node_name, template_hash, may_retry)


def delete_released_pod(cluster: ClusterState, pod: Pod) -> DeletePod:
    """Return the deletion of a released pod that its ReplicaSet would have deleted.

    It is not evicted, because a PodDisruptionBudget that expects no pods may reject an eviction forever.
    """
    assert pod.node_name is not None
    claim = cluster.claim_of(pod.node_name)
    claim_name = claim.name if claim is not None else ClaimName("")
    grace_seconds = pod.termination_grace_seconds
    if grace_seconds is None:
        grace_seconds = DEFAULT_GRACE_SECONDS
    reason = Reason(HAND_OVER, f"ReplicaSet {pod.released_from} no longer needs pod {pod.key}")
    return DeletePod(reason, object_ref(pod.meta), pod.node_name, claim_name, grace_seconds)
