"""Builds a snapshot of a user's manifests as if they were deployed, with each pod linked to its owner.

A plan needs only the pods. But `joinery workloads` reports what an eviction would do to each workload, and that depends
on the pod's owner: its replicas, its strategy, or a Job's retries. Objects in files have no UIDs, and a Deployment has
no ReplicaSet, so this module makes those up. A made-up UID has the form ``ReplicaSet/shop/web``.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from agent.core.scheduling.pod_classification import name_stem
from agent.manifests import YamlDocument
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.model.inputs.snapshot import Snapshot
from agent.model.kubernetes import Job, Pod, Workload
from agent.snapshot import watched_kinds
from agent.snapshot.builder import build_snapshot
from agent.snapshot.from_files.conversion import ConvertedObjects
from agent.snapshot.from_files.hpa_and_keda import AUTOSCALERS
from agent.snapshot.pod_templates import WORKLOAD_KINDS, as_job, mapping_field
from agent.snapshot.server_defaults import encode_json, with_default_namespace
from agent.wire.jobs import job

_NAMESPACED_KINDS: Final = {
    *WORKLOAD_KINDS,
    *AUTOSCALERS,
    *((kind.group, kind.name) for kind in watched_kinds.KINDS if kind.is_namespaced),
}
_STATEFULSET_POD_NAME_LABEL: Final = "statefulset.kubernetes.io/pod-name"


def named_namespace(document: YamlDocument) -> str | None:
    """Return the namespace that the object names, or "" if it needs one and names none.

    Returns None if the object is cluster-scoped, is of a kind that Joinery does not read, or cannot be decoded.
    """
    if (document.group, document.kind) in _NAMESPACED_KINDS:
        with suppress(YamlSyntaxError):  # the object's own decoder reports this error
            return str(mapping_field(document.obj, "metadata").get("namespace") or "")
    return None


def in_namespace(documents: Iterable[YamlDocument], namespace: str) -> Iterator[YamlDocument]:
    """Yield the documents, with this namespace for the objects that name none, as `kubectl apply -n` does."""
    for document in documents:
        if named_namespace(document) == "":
            metadata = {**mapping_field(document.obj, "metadata"), "namespace": namespace}
            yield replace(document, content={**document.obj, "metadata": metadata})
        else:
            yield document


def deployed_snapshot(base: Snapshot, documents: Sequence[YamlDocument], converted: ConvertedObjects) -> Snapshot:
    """Return ``base`` with the objects that were ``converted`` from the documents. Raises ``WireDecodeError``."""
    snapshot = build_snapshot(base, converted.by_kind.get, types_of=lambda _: {}, default_spread={})
    workloads = dict(snapshot.workloads)
    jobs = dict(snapshot.jobs)
    needed_owner_uids = {_made_up_owner_uid(pod) for pod in snapshot.pods if _lacks_owner_uid(pod)}

    for document in documents:
        if (document.group, document.kind) not in WORKLOAD_KINDS:
            continue
        if document.group == "batch":
            new_job = _job_of(document)
            jobs[_made_up_uid("Job", new_job)] = new_job
        else:
            workloads |= _workloads_of(document, needed_owner_uids)

    pods = tuple(_with_owner(pod, snapshot.now) for pod in snapshot.pods)
    return _with_local_volumes(replace(snapshot, pods=pods, workloads=workloads, jobs=jobs))


def _workloads_of(document: YamlDocument, needed_owner_uids: Collection[str]) -> dict[str, Workload]:
    """Return, by UID, the document's workload and, if pods were generated from it, the direct owner of those pods.

    For example, the Deployment web gives ``Deployment/shop/web``, and ``ReplicaSet/shop/web`` as its pods' owner.
    ``needed_owner_uids`` has the made-up UIDs that generated pods refer to.
    """
    # The decoder for Deployments reads ReplicaSets and StatefulSets too, but sets the wrong kind.
    decoded = watched_kinds.DEPLOYMENTS.decode(encode_json(with_default_namespace(document.obj)))
    uid = decoded.meta.uid or _made_up_uid(document.kind, decoded)
    workload = _with_uid(replace(decoded, kind=document.kind), uid)
    workloads = {uid: workload}

    pod_owner = workload
    if workload.kind == "Deployment":
        pod_owner = replace(workload, kind="ReplicaSet", owner_uid=uid)
    # Generated pods refer to a made-up UID, even if their workload has a real one.
    pod_owner_uid = _made_up_uid(pod_owner.kind, pod_owner)
    if pod_owner_uid in needed_owner_uids:
        workloads[pod_owner_uid] = _with_uid(pod_owner, pod_owner_uid)
    return workloads


def _with_uid(workload: Workload, uid: str) -> Workload:
    return replace(workload, meta=replace(workload.meta, uid=uid))


def _job_of(document: YamlDocument) -> Job:
    """Return the Job as it is when it starts, or the one that a CronJob would create."""
    manifest = {**with_default_namespace(as_job(document.obj)), "status": None}
    return replace(job(encode_json(manifest)), owner_kind=document.kind, owner_name=document.name)


def _made_up_uid(kind: str, owner: Workload | Job) -> str:
    return f"{kind}/{owner.meta.namespace}/{owner.meta.name}"


def _made_up_owner_uid(pod: Pod) -> str:
    """Return what ``_made_up_uid`` returns for the owner of a generated pod, which is named ``<workload>-<n>``."""
    return f"{pod.owner_kind}/{name_stem(pod.key)}"


def _lacks_owner_uid(pod: Pod) -> bool:
    """Return whether the pod has an owner without a UID, as the pods that are generated from workloads do."""
    return bool(pod.owner_kind) and not pod.owner_uid


def _with_owner(pod: Pod, now: datetime) -> Pod:
    """Return a generated pod as its controller would have created it just now. Other pods are returned unchanged."""
    if not _lacks_owner_uid(pod):
        return pod
    labels = dict(pod.meta.labels)
    if pod.owner_kind == "StatefulSet":
        labels[_STATEFULSET_POD_NAME_LABEL] = pod.meta.name
    meta = replace(pod.meta, labels=labels, created_at=now)
    return replace(pod, owner_uid=_made_up_owner_uid(pod), meta=meta)


def _with_local_volumes(snapshot: Snapshot) -> Snapshot:
    """Return the snapshot with unbound PVCs bound to the free hostPath or local volumes of their classes."""
    bound_volume_names = {claim.volume for claim in snapshot.volume_claims}
    free_volumes_by_class: defaultdict[str, list[str]] = defaultdict(list)
    for volume in snapshot.volumes:
        is_free = not volume.claim and volume.meta.name not in bound_volume_names
        if volume.host_folder and is_free:
            free_volumes_by_class[volume.storage_class].append(volume.meta.name)

    claims = []
    for claim in snapshot.volume_claims:
        # This is the shared list, so ``pop`` takes the volume from later PVCs too.
        free_volumes = free_volumes_by_class[claim.storage_class or ""]
        if not claim.volume and free_volumes:
            claims.append(replace(claim, volume=free_volumes.pop()))
        else:
            claims.append(claim)

    volumes = snapshot.volumes
    if not snapshot.nodes:
        # The files lack the volumes' nodes. Without its node affinity, a volume is on whichever node its pod gets.
        volumes = tuple(replace(volume, terms=()) if volume.host_folder else volume for volume in volumes)
    return replace(snapshot, volume_claims=tuple(claims), volumes=volumes)
