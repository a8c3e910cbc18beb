"""Tells whose data the user has marked as disposable, and builds the command that marks it.

Joinery does not remove a node if a pod's data would be lost with it. To allow that loss, the user sets the annotation
``joinery.sh/disposable: "true"`` on a pod, a workload, a Namespace, a Node or a NodePool. A workload can also be marked
from its Namespace, with ``disposable.joinery.sh/NAME: "true"``. Neither edits a pod template, so no pod restarts.

These annotations cover what pods keep in memory, in emptyDirs and in hostPath directories. They never cover a
PersistentVolume: a user who marks a namespace because of its caches must not lose its database.
"""

from collections.abc import Iterator
from functools import cached_property
from typing import Final, NamedTuple

from agent.core.state.pod_owners import top_owner
from agent.model import names
from agent.model.commands import Command, annotate, mark_disposable
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Meta, NodeClaim, Pod

_WATCHED_KINDS: Final = frozenset({"Deployment", "StatefulSet", "ReplicaSet", "Job", "Pod"})
"""The kinds of workloads whose own annotations Joinery can read. Others have to be marked from their Namespace."""
_MAX_ANNOTATION_NAME_LENGTH: Final = 63
"""Kubernetes' limit for the part of an annotation's key after the slash."""


class DataOwner(NamedTuple):
    """The workload that a pod's data belongs to. Unlike the pod's name, this stays the same through rollouts."""

    namespace: str
    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}/{self.name}"

    @property
    def short_name(self) -> str:
        """The name, cut to what is valid in the key ``disposable.joinery.sh/NAME``."""
        return self.name[:_MAX_ANNOTATION_NAME_LENGTH].rstrip("-.")


def is_annotated_disposable(meta: Meta) -> bool:
    """Return whether the object itself is annotated as disposable."""
    return meta.annotations.get(names.DISPOSABLE) == "true"


def was_pool_disposable(claim: NodeClaim) -> bool:
    """Return whether the NodeClaim records that its NodePool was annotated as disposable when last seen."""
    return claim.meta.annotations.get(names.DISPOSABLE_POOL) == "true"


class DisposableAnnotations:
    """Looks up the disposable annotations of one snapshot (the state of the cluster at one instant)."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._marked_by_namespaces = frozenset(snapshot.disposable)
        """``namespace`` for each marked Namespace, and ``namespace/name`` for each workload that a Namespace marks."""

    def owner_of(self, pod: Pod) -> DataOwner:
        """Return the pod's workload. A pod without a controller is its own.

        The result is stored in the records of ``data_records``. If it changes, a pod no longer matches its records.
        """
        # During a hand-over, the pod is released from its ReplicaSet and serves until its replacement is ready. The
        # ReplicaSet's name is the Deployment's, plus "-HASH".
        if pod.released_from and not pod.owner_uid:
            deployment_name = pod.released_from.rpartition("-")[0]
            return DataOwner(pod.meta.namespace, "Deployment", deployment_name)

        top = top_owner(self._snapshot, pod)
        workload = self._snapshot.workloads.get(top.uid)
        may_have_unseen_owner = top.kind == "ReplicaSet" and (workload is None or bool(workload.owner_uid))
        if not may_have_unseen_owner:
            return DataOwner(top.namespace, top.kind if pod.owner_uid else "Pod", top.name)

        # Either the ReplicaSet is scaled to zero at the end of a rollout, and so is missing from the snapshot, or its
        # owner is of a kind that Joinery does not watch, such as an Argo Rollout.
        name_without_hash = top.name.rpartition("-")[0] or top.name
        deployment = DataOwner(top.namespace, "Deployment", name_without_hash)
        if deployment in self._is_editable_by_workload:
            return deployment
        return DataOwner(top.namespace, "Workload", name_without_hash)  # stands for the unknown kind

    def covers(self, pod: Pod) -> bool:
        """Return whether the pod, its workload, its Namespace, its Node or that node's NodePool is marked."""
        return self.marks_pod_or_workload(pod) or self._is_namespace_or_node_marked(pod.meta.namespace, pod.node_name)

    def marks_pod_or_workload(self, pod: Pod) -> bool:
        """Return whether the pod, its Job or its workload is marked. Unlike ``covers``, this ignores broader marks."""
        job = self._snapshot.jobs.get(pod.owner_uid)
        if is_annotated_disposable(pod.meta) or (job is not None and is_annotated_disposable(job.meta)):
            return True
        if not (self._marked_workloads or self._marked_by_namespaces):
            return False  # saves looking up the owner
        return self._is_workload_marked(self.owner_of(pod))

    def covers_owner(self, owner: DataOwner, node_name: str) -> bool:
        """Return whether the files that a workload has left on the node are disposable. It need not have a pod."""
        return self._is_workload_marked(owner) or self._is_namespace_or_node_marked(owner.namespace, node_name)

    def is_controller_deleted(self, pod: Pod) -> bool:
        """Return whether the pod's controller has been deleted, so that nobody can tell whether it was marked."""
        if pod.owner_kind == "Job":
            return pod.owner_uid not in self._snapshot.jobs
        workloads = self._snapshot.workloads
        if not workloads:
            return False  # they could not be read
        return pod.owner_kind in {"ReplicaSet", "StatefulSet"} and pod.owner_uid not in workloads

    def can_mark(self, owner: DataOwner) -> bool:
        """Return whether ``marking_command`` works for this workload, which must be named and not be deleted."""
        if not owner.name:
            return False
        # Only for a watched kind can Joinery tell that the workload is gone.
        return owner.kind not in _WATCHED_KINDS or owner in self._is_editable_by_workload

    def marking_command(self, owner: DataOwner, data_location: str) -> Command:
        """Return the kubectl command that marks this workload, and no other, as disposable.

        ``data_location``, such as a path, is used in the warning about what the command allows to be lost.
        """
        loss = f"{data_location} of {owner}, at its next eviction"
        if owner.kind == "Pod" or self._is_editable_by_workload.get(owner, False):
            return mark_disposable(owner.kind.lower(), "-n", owner.namespace, owner.name, destroys=loss)
        # Joinery does not watch this kind, or an operator might undo an edit. So mark it from its Namespace.
        annotation = f"{names.DISPOSABLE_WORKLOAD_PREFIX}{owner.short_name}=true"
        return annotate("namespace", owner.namespace, annotation, destroys=loss)

    def _is_workload_marked(self, owner: DataOwner) -> bool:
        if owner in self._marked_workloads:
            return True
        return f"{owner.namespace}/{owner.short_name}" in self._marked_by_namespaces

    def _is_namespace_or_node_marked(self, namespace: str, node_name: str | None) -> bool:
        return namespace in self._marked_by_namespaces or node_name in self._marked_nodes

    @cached_property
    def _is_editable_by_workload(self) -> dict[DataOwner, bool]:
        """The workloads in the snapshot, each with whether it has no controller that would undo an annotation."""
        workloads = _workloads_and_jobs(self._snapshot)
        return {_as_owner(kind, meta): not controller_uid for kind, meta, controller_uid in workloads}

    @cached_property
    def _marked_workloads(self) -> set[DataOwner]:
        """The workloads and Jobs that have the annotation themselves."""
        workloads = _workloads_and_jobs(self._snapshot)
        return {_as_owner(kind, meta) for kind, meta, _ in workloads if is_annotated_disposable(meta)}

    @cached_property
    def _marked_nodes(self) -> set[str]:
        """The names of the nodes that are marked themselves or by their NodePool."""
        snapshot = self._snapshot
        existing_pools = {pool.name for pool in snapshot.pools}
        marked_pools = {pool.name for pool in snapshot.pools if is_annotated_disposable(pool.meta)}
        node_names: set[str] = set()
        for node in snapshot.nodes:
            if is_annotated_disposable(node.meta) or node.meta.labels.get(names.NODEPOOL) in marked_pools:
                node_names.add(node.name)
        # Once a NodePool is deleted, the copy of its annotation on its NodeClaims counts instead.
        for claim in snapshot.claims:
            if was_pool_disposable(claim) and claim.pool not in existing_pools and claim.node_name:
                node_names.add(claim.node_name)
        return node_names


def _workloads_and_jobs(snapshot: Snapshot) -> Iterator[tuple[str, Meta, str]]:
    """Yield the kind, the metadata and the controller's UID (or "") of each workload and Job in the snapshot."""
    for workload in (*snapshot.workloads.values(), *snapshot.stopped_workloads):
        yield workload.kind, workload.meta, workload.owner_uid
    for job in snapshot.jobs.values():
        yield "Job", job.meta, job.owner_uid


def _as_owner(kind: str, meta: Meta) -> DataOwner:
    return DataOwner(meta.namespace, kind, meta.name)
