"""Reads manifests as a cluster would run them: each pod belongs to its workload, and each Deployment has a ReplicaSet.

A plan needs only the pods. What a move does to a pod also depends on its owner.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from agent.core.scheduling.pod_classification import name_stem
from agent.manifests import YamlDocument
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.model.kubernetes import Job, Pod, Workload
from agent.model.plan import Snapshot
from agent.snapshot import watched_kinds
from agent.snapshot.builder import build_snapshot
from agent.snapshot.from_files.conversion import ConvertedObjects
from agent.snapshot.from_files.hpa_and_keda import AUTOSCALERS
from agent.snapshot.pod_templates import WORKLOADS, as_job, mapping
from agent.snapshot.server_defaults import encoded, inside_namespace
from agent.wire.jobs import job

_NAMESPACED: Final = {
    *WORKLOADS,
    *AUTOSCALERS,
    *((kind.group, kind.name) for kind in watched_kinds.KINDS if kind.is_namespaced),
}
_POD_NAME: Final = "statefulset.kubernetes.io/pod-name"


def named_namespace(document: YamlDocument) -> str | None:
    """Return the namespace that the object names, "" if it names none, and None if it has none that matters."""
    if (document.group, document.kind) in _NAMESPACED:
        with suppress(YamlSyntaxError):  # the object's reader reports it
            return str(mapping(document.obj, "metadata").get("namespace") or "")
    return None


def in_namespace(documents: Iterable[YamlDocument], namespace: str) -> Iterator[YamlDocument]:
    """Yield the documents, with this namespace for the objects that name none, as `kubectl apply -n` does."""
    for document in documents:
        if named_namespace(document) == "":
            metadata = {**mapping(document.obj, "metadata"), "namespace": namespace}
            yield replace(document, content={**document.obj, "metadata": metadata})
        else:
            yield document


def deployed_snapshot(base: Snapshot, documents: Sequence[YamlDocument], read: ConvertedObjects) -> Snapshot:
    """Return ``base`` with the objects that were ``read`` from the documents. Raises ``WireFault``."""
    snapshot = build_snapshot(base, read.by_kind.get, lambda _: {}, {})
    workloads, jobs = dict(snapshot.workloads), dict(snapshot.jobs)
    unowned = {_owner_uid(pod) for pod in snapshot.pods if pod.owner_kind and not pod.owner_uid}
    for document in documents:
        if (document.group, document.kind) not in WORKLOADS:
            continue
        if document.group == "batch":
            one = _job(document)
            jobs[_uid("Job", one)] = one
            continue
        workload = replace(
            watched_kinds.DEPLOYMENTS.decode(encoded(inside_namespace(document.obj))), kind=document.kind
        )
        uid = workload.meta.uid or _uid(workload.kind, workload)
        workloads[uid] = workload = replace(workload, meta=replace(workload.meta, uid=uid))
        if workload.kind == "Deployment":
            workload = replace(workload, kind="ReplicaSet", owner_uid=uid)
        if (uid := _uid(workload.kind, workload)) in unowned:
            workloads[uid] = replace(workload, meta=replace(workload.meta, uid=uid))
    pods = tuple(_with_owner(pod, snapshot) for pod in snapshot.pods)
    return _with_local_volumes(replace(snapshot, pods=pods, workloads=workloads, jobs=jobs))


def _with_local_volumes(snapshot: Snapshot) -> Snapshot:
    """Bind each unbound claim to a free hostPath or local volume of its class, as a cluster would.

    A volume whose node is not in the files counts as being on whichever node its pod gets.
    """
    asked = {claim.volume for claim in snapshot.volume_claims}
    free = defaultdict[str, list[str]](list)
    for volume in snapshot.volumes:
        if volume.host_folder and not volume.claim and volume.meta.name not in asked:
            free[volume.storage_class].append(volume.meta.name)
    claims = []
    for claim in snapshot.volume_claims:
        offered = None if claim.volume else free.get(claim.storage_class or "")
        claims.append(replace(claim, volume=offered.pop()) if offered else claim)
    volumes = (replace(one, terms=()) if one.host_folder and not snapshot.nodes else one for one in snapshot.volumes)
    return replace(snapshot, volume_claims=tuple(claims), volumes=tuple(volumes))


def _job(document: YamlDocument) -> Job:
    """Return the Job, or the one that a CronJob would make."""
    made = job(encoded({**inside_namespace(as_job(document.obj)), "status": None}))
    return replace(made, owner_kind=document.kind, owner_name=document.name)


def _uid(kind: str, owner: Workload | Job) -> str:
    return f"{kind}/{owner.meta.namespace}/{owner.meta.name}"


def _owner_uid(pod: Pod) -> str:
    """Return the ``_uid`` of the owner of a pod that was made from a workload in a file."""
    return f"{pod.owner_kind}/{name_stem(pod.key)}"


def _with_owner(pod: Pod, snapshot: Snapshot) -> Pod:
    """Return a pod that was made from a workload as its controller would have created it just now."""
    if pod.owner_uid or not pod.owner_kind:
        return pod
    labels = pod.meta.labels | ({_POD_NAME: pod.meta.name} if pod.owner_kind == "StatefulSet" else {})
    return replace(pod, owner_uid=_owner_uid(pod), meta=replace(pod.meta, labels=labels, created_at=snapshot.now))
