"""Names the workload of a pod as its users know it."""

from typing import NamedTuple

from agent.core.draining.workloads.workload_replicas import topmost_owner
from agent.core.scheduling.pod_classification import name_stem
from agent.core.state.cluster import ClusterState
from agent.model import names
from agent.model.kubernetes import Pod


class WorkloadName(NamedTuple):
    """The object that users think of as the owner of some pods, such as a Deployment rather than its ReplicaSet."""

    namespace: str
    name: str
    kind: str

    @property
    def key(self) -> str:
        """``namespace/name``."""
        return f"{self.namespace}/{self.name}"

    def __str__(self) -> str:
        return f"{self.kind} {self.key}"


def workload_name(cluster: ClusterState, pod: Pod) -> WorkloadName:
    """Return the pod's Deployment, CronJob or other controller, or the pod itself if it has none."""
    namespace = pod.meta.namespace
    if (owner := topmost_owner(pod, cluster.snapshot.workloads)) is not None:
        return WorkloadName(namespace, owner.meta.name, owner.kind)
    if (job := cluster.snapshot.jobs.get(pod.owner_uid)) is not None:
        return WorkloadName(namespace, job.owner_name or job.meta.name, job.owner_kind or "Job")
    if not pod.owner_kind and pod.released_from:
        # A hand-over has detached the pod from its ReplicaSet, whose name is the Deployment's plus a hash.
        deployment_name, _, _hash = pod.released_from.rpartition("-")
        return WorkloadName(namespace, deployment_name, "Deployment")
    if not pod.owner_kind:
        return WorkloadName(namespace, pod.meta.name, "Pod")

    # The owner is not in the snapshot. But a controller names its pods after itself, with a suffix.
    if job_name := pod.meta.labels.get("batch.kubernetes.io/job-name"):
        return WorkloadName(namespace, job_name, "Job")
    _namespace, _, stem = name_stem(pod.key).partition("/")
    owner_name = stem or pod.meta.name
    hash_suffix = f"-{pod.meta.labels.get(names.POD_TEMPLATE_HASH)}"
    if owner_name.endswith(hash_suffix):
        return WorkloadName(namespace, owner_name.removesuffix(hash_suffix), "Deployment")
    return WorkloadName(namespace, owner_name, pod.owner_kind)
