"""Finds the pods that Joinery has *released* from their ReplicaSets, and what has become of their owners.

A release removes a pod's label pod-template-hash. Services still select the pod, but its ReplicaSet is a pod short, and
creates a replacement. The Deployment stays the pod's owner, so the pod is deleted with it, and GitOps tools see no
change. All state is on the pod, so any daemon can finish a release.

A release has one of two purposes: the *hand-over* of a single replica in a drain, or the *separation* of replicas that
share a node. It ends when the pod is evicted, deleted, or adopted again::

    stage        label    controller  is_released  awaits_adoption
    released     removed  none        true         false
    reattached   back     none        true         true
    adopted      back     ReplicaSet  false        false
"""

from collections.abc import Iterable
from datetime import datetime

import msgspec

from agent.core.draining.workloads.service_endpoints import takes_requests_at
from agent.core.draining.workloads.workload_replicas import replicas_of
from agent.core.scheduling.pod_classification import is_active
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Node, Pod, Workload
from agent.model.times import parse_time


class ReplicaSetWantsPods(msgspec.Struct, frozen=True):
    """The usual state after a release: the ReplicaSet creates the replacement, and can take the pod back."""

    replica_set: Workload
    deployment: Workload | None
    """None if the snapshot does not list it."""


class ReplicaSetScaledToZero(msgspec.Struct, frozen=True):
    """A rollout or a scale-down has happened since the release. The ReplicaSet would delete a reattached pod."""

    deployment: Workload


class OwnersGone(msgspec.Struct, frozen=True):
    """The snapshot lists neither the ReplicaSet nor the Deployment, so no replacement is known."""


type OwnerState = ReplicaSetWantsPods | ReplicaSetScaledToZero | OwnersGone
"""What has become of a released pod's owners. It decides what the pod waits for, and how its release ends."""


def is_released(pod: Pod) -> bool:
    """Return whether the pod was taken out of its ReplicaSet, has not been adopted again, and still runs."""
    return bool(pod.released_from) and not pod.owner_kind and is_active(pod)


def awaits_adoption(pod: Pod) -> bool:
    """Return whether the pod is released, but has its label back, so that its ReplicaSet is about to adopt it."""
    return is_released(pod) and names.POD_TEMPLATE_HASH in pod.meta.labels


def is_separating(cluster: ClusterState, pod: Pod) -> bool:
    """Return whether this released pod's purpose is a separation, and not a hand-over.

    The purpose is not recorded, but a drain releases only single replicas. So if the Deployment is scaled from or to
    one replica during a release, the release goes on by the rules of the other purpose.
    """
    deployment = _former_deployment(cluster, pod)
    return deployment is not None and deployment.replicas > 1


def release_time(pod: Pod) -> datetime | None:
    """Return when the pod was released, or None if its annotation is missing or invalid."""
    return parse_time(pod.meta.annotations.get(names.HANDED_OVER, ""))


def find_released_pods(cluster: ClusterState) -> list[Pod]:
    """Return the released pods. For ``ClusterState.once``."""
    # The first test only saves a function call for each pod of the cluster.
    return [pod for pod in cluster.bound_pods if pod.released_from and is_released(pod)]


def released_predecessor(cluster: ClusterState, replacement: Pod) -> Pod | None:
    """Return the released pod that serves until this replacement pod is ready, or None if there is none."""
    replica_set = cluster.snapshot.workloads.get(replacement.owner_uid)
    if replica_set is None:
        return None
    return cluster.once(_released_by_replica_set).get((replacement.meta.namespace, replica_set.meta.name))


def _released_by_replica_set(cluster: ClusterState) -> dict[tuple[str, str], Pod]:
    """Return the released pods, by the namespace and name of their former ReplicaSet."""
    return {(pod.meta.namespace, pod.released_from): pod for pod in cluster.once(find_released_pods)}


def first_serves_at(cluster: ClusterState, replacements: Iterable[Pod], old_node: Node) -> datetime | None:
    """Return from when on the first of a released pod's replacements gets requests. None: none is about to."""
    serving_times = (takes_requests_at(cluster, replacement, old_node) for replacement in replacements)
    return min(filter(None, serving_times), default=None)


def owner_state(cluster: ClusterState, pod: Pod) -> OwnerState:
    deployment = _former_deployment(cluster, pod)
    # The snapshot leaves out a ReplicaSet that wants no pods.
    replica_set = cluster.once(_workloads_by_name).get(("ReplicaSet", pod.meta.namespace, pod.released_from))
    if replica_set is not None:
        return ReplicaSetWantsPods(replica_set, deployment)
    if deployment is not None:
        return ReplicaSetScaledToZero(deployment)
    return OwnersGone()


def is_still_needed(cluster: ClusterState, pod: Pod, owners: ReplicaSetScaledToZero) -> bool:
    """Return whether the Deployment wants pods, and has no ready one that could stand in for the released pod.

    Kubernetes does not know that the released pod serves. So after two failed rollouts, it scales the pod's ReplicaSet
    to zero, although no newer pod works. A released pod that is crashing serves nobody, and is not needed.
    """
    deployment = owners.deployment
    return deployment.replicas > 0 and not pod.is_crashing and not replicas_of(cluster, deployment.meta.uid).ready_count


def _former_deployment(cluster: ClusterState, pod: Pod) -> Workload | None:
    """Return a released pod's Deployment, or None if the snapshot does not list it."""
    deployment_name, _ = split_replica_set_name(pod.released_from)
    return cluster.once(_workloads_by_name).get(("Deployment", pod.meta.namespace, deployment_name))


def split_replica_set_name(name: str) -> tuple[str, str]:
    """Return the Deployment's name and the pod template's hash, such as ("web", "5d4f8") for "web-5d4f8"."""
    deployment_name, _, template_hash = name.rpartition("-")
    return deployment_name, template_hash


def _workloads_by_name(cluster: ClusterState) -> dict[tuple[str, str, str], Workload]:
    """Return the workloads by kind, namespace and name."""
    workloads = cluster.snapshot.workloads.values()
    return {(workload.kind, workload.meta.namespace, workload.meta.name): workload for workload in workloads}
