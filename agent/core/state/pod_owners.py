"""Finds the workload that a pod belongs to."""

from typing import NamedTuple

from agent.model import names
from agent.model.kubernetes import Pod
from agent.model.plan import Snapshot


class TopOwner(NamedTuple):
    """The topmost known owner of a pod, such as a Deployment or a CronJob. A pod without an owner is its own."""

    uid: str
    kind: str
    namespace: str
    name: str

    def __str__(self) -> str:
        """Return the kind and ``namespace/name``."""
        return f"{self.kind} {self.namespace}/{self.name}"


def top_owner(snapshot: Snapshot, pod: Pod) -> TopOwner:
    """Return the pod's topmost owner. One that Joinery does not read gets the pod's name without its suffix."""
    namespace = pod.meta.namespace
    if (job := snapshot.jobs.get(pod.owner_uid)) is not None:
        return TopOwner(
            job.owner_uid or job.meta.uid, job.owner_kind or "Job", namespace, job.owner_name or job.meta.name
        )
    if (workload := snapshot.workloads.get(pod.owner_uid)) is not None:
        workload = snapshot.workloads.get(workload.owner_uid, workload)
        return TopOwner(workload.meta.uid, workload.kind, namespace, workload.meta.name)
    if not pod.owner_uid:
        return TopOwner(pod.meta.uid or pod.key, "pod", namespace, pod.meta.name)
    return TopOwner(pod.owner_uid, pod.owner_kind, namespace, pod.meta.name.rpartition("-")[0] or pod.meta.name)


def workload_key(snapshot: Snapshot, pod: Pod) -> str:
    """Return the kind and ``namespace/name`` of the pod's workload, which stay the same through deploys.

    A ReplicaSet of an unknown owner, such as an Argo Rollout, counts as a Deployment of its name without the hash.
    """
    owner = top_owner(snapshot, pod)
    if owner.kind == "ReplicaSet":
        owner = owner._replace(kind="Deployment", name=owner.name.rpartition("-")[0] or owner.name)
    return str(owner)


def revision_of(pod: Pod) -> tuple[str, str]:
    """Return a key that the pods of one template share. StatefulSets and DaemonSets own pods of several."""
    return pod.owner_uid or pod.key, pod.meta.labels.get(names.CONTROLLER_REVISION_HASH, "")
