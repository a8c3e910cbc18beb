"""Finds the workload that a pod belongs to.

Pods come and go, and a pod's own controller is often short-lived too: a Deployment has a new ReplicaSet for each
rollout, and a CronJob has a new Job for each run. Messages and records need something that lasts, so this module
follows the owner references up to the topmost owner that the snapshot (Joinery's view of the cluster) contains.
"""

from typing import NamedTuple

from agent.model import names
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Pod


class TopOwner(NamedTuple):
    """The topmost known owner of a pod, such as a Deployment or a CronJob. A pod without an owner is its own."""

    uid: str
    kind: str
    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}/{self.name}"


def top_owner(snapshot: Snapshot, pod: Pod) -> TopOwner:
    """Return the pod's topmost known owner. For a pod without a controller, that is the pod, with the kind "pod"."""
    namespace = pod.meta.namespace

    job = snapshot.jobs.get(pod.owner_uid)
    if job is not None:
        # A Job's owner, such as a CronJob, is known from the Job's owner reference.
        uid = job.owner_uid or job.meta.uid
        kind = job.owner_kind or "Job"
        name = job.owner_name or job.meta.name
        return TopOwner(uid, kind, namespace, name)

    controller = snapshot.workloads.get(pod.owner_uid)
    if controller is not None:
        workload = snapshot.workloads.get(controller.owner_uid, controller)  # a ReplicaSet's Deployment, if it has one
        return TopOwner(workload.meta.uid, workload.kind, namespace, workload.meta.name)

    if not pod.owner_uid:
        return TopOwner(pod.meta.uid or pod.key, "pod", namespace, pod.meta.name)

    # The snapshot lacks the controller, so guess its name: "db" for the pod "db-0".
    guessed_name = pod.meta.name.rpartition("-")[0] or pod.meta.name
    return TopOwner(pod.owner_uid, pod.owner_kind, namespace, guessed_name)


def workload_key(snapshot: Snapshot, pod: Pod) -> str:
    """Return a key such as "Deployment shop/web", which stays the same through rollouts."""
    owner = top_owner(snapshot, pod)
    if owner.kind == "ReplicaSet":
        # Its owner is unknown, as with an Argo Rollout. The hash at the end of its name changes with each rollout.
        # The key is the one that it would have if that owner were a Deployment.
        name_without_hash = owner.name.rpartition("-")[0] or owner.name
        owner = owner._replace(kind="Deployment", name=name_without_hash)
    return str(owner)


def is_daemonset_key(key: names.WorkloadKey) -> bool:
    """Return whether this result of ``workload_key`` names a DaemonSet."""
    return key.startswith("DaemonSet ")


def revision_of(pod: Pod) -> tuple[str, str]:
    """Return a key that is shared by the pods of one pod template: their controller's UID and their revision hash.

    The UID alone is not enough, because a StatefulSet or a DaemonSet owns the pods of all its revisions.
    """
    controller = pod.owner_uid or pod.key
    revision_hash = pod.meta.labels.get(names.CONTROLLER_REVISION_HASH, "")
    return controller, revision_hash
