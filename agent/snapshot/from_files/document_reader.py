"""Decodes the documents of a user's files one by one, and generates the pods of the workloads among them.

These are the first two steps of ``conversion``. An invalid document raises no exception: ``DocumentReader`` collects
all errors and notes, so that the user can fix everything at once.

A document's ``source`` is the name of its file, or ``CLUSTER`` if it was listed from a live cluster. That is unrelated
to a ``_PodSource``.
"""

import functools
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec

from agent import wire
from agent.manifests import CLUSTER, YamlDocument
from agent.manifests.validation.error_messages import ManifestError, ManifestNote
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.model.kubernetes import (
    Job,
    NodeClaim,
    Pod,
)
from agent.model.reasons import pluralize
from agent.model.times import FIRST_REJECTED_YEAR
from agent.model.volumes import PersistentVolumeClaim
from agent.snapshot import watched_kinds
from agent.snapshot.capacity_buffers import BUFFER_KINDS
from agent.snapshot.from_files import injected_sidecars
from agent.snapshot.from_files.decoding_errors import list_decoding_errors
from agent.snapshot.from_files.hpa_and_keda import AUTOSCALERS
from agent.snapshot.from_files.kind_readers import READERS, DecodedObject, decode_document
from agent.snapshot.from_files.misspelt_fields import find_misspelled_fields, rejected_fields
from agent.snapshot.from_files.operator_workloads import OPERATOR_DECODERS, split_workload
from agent.snapshot.limit_ranges_and_runtime_classes import LimitRange, RuntimeClass, apply_admission
from agent.snapshot.pod_templates import (
    DEFAULT_NAMESPACE,
    HELM_HOOK_ANNOTATION,
    WORKLOAD_KINDS,
    Selection,
    WorkloadManifest,
    as_job,
    is_non_install_helm_hook,
    read_workload,
    selected_pods,
    selections_with_pods,
    statefulset_volume_claims,
    workload_pods,
)
from agent.snapshot.provisioning_requests import PROVISIONING_REQUEST
from agent.snapshot.server_defaults import (
    decode_pod,
    encode_json,
    ephemeral_volume_claims,
    with_default_namespace,
)
from agent.wire import WireDecodeError
from agent.wire.jobs import job

_KINDS_READ_ELSEWHERE: Final = frozenset({*BUFFER_KINDS, *AUTOSCALERS, PROVISIONING_REQUEST, ("", "Service")})
"""The (API group, kind) pairs that other modules read. They are skipped here, but do not count as ignored."""


DocumentIdentity = tuple[str, str, str]
"""The source, kind and name of a document. It has no namespace, so it is not always unique."""


def identify_document(document: YamlDocument) -> DocumentIdentity:
    return document.source, document.kind, document.name


class _PodSource(NamedTuple):
    """Something that creates identical pods: a workload, or one part of an operator's workload, such as its workers."""

    document: YamlDocument
    """What the user wrote. Errors and notes refer to it."""
    part: YamlDocument
    """The same document, or the part of it in the form of a built-in workload."""
    workload: WorkloadManifest
    """``part``, decoded."""
    template_path: str
    """The path of the pod template in ``document``, with a final dot, as a prefix for the paths of errors."""

    @property
    def key(self) -> tuple[str, str]:
        """The namespace, and the name that its pods are named after."""
        return self.workload.metadata.namespace or DEFAULT_NAMESPACE, self.part.name


class _FieldMistake(NamedTuple):
    """A misspelled or misplaced field, which several objects of a file may share."""

    source: str
    kind: str
    path: str
    message: str


class DocumentReader:
    """The model objects, errors and notes of a set of documents. The constructor does all the reading."""

    def __init__(
        self,
        documents: Iterable[YamlDocument],
        *,
        already_reported: frozenset[DocumentIdentity],
        scaled: Collection[DocumentIdentity],
    ) -> None:
        """Read the documents.

        A workload normally gets no pods if the documents have any of its pods. Those in ``scaled``, whose replicas the
        caller has changed, get as many as they lack.
        """
        self.errors: list[ManifestError] = []
        self.notes: list[ManifestNote] = []
        self.ignored: list[YamlDocument] = []
        self._already_reported = already_reported
        """The documents whose errors validation has reported. They get no second error from their decoder."""

        # ``_store`` puts each object into both, for ``of_type`` and ``of_kind``. Jobs bypass it, and are only by type.
        self._objects_by_type: defaultdict[type, list[Any]] = defaultdict(list)
        self._objects_by_kind: defaultdict[tuple[str, str], list[DecodedObject]] = defaultdict(list)
        self._first_sources: dict[tuple[type[DecodedObject], str, str], str] = {}
        """The file of each stored object, by type, namespace and name. It is used to detect duplicates."""

        self._pod_sources: list[_PodSource] = []
        self._generated_volume_claims: list[PersistentVolumeClaim] = []
        self._namespace_documents: dict[str, YamlDocument] = {}
        self._workloads_per_injector: Counter[str] = Counter()
        """How many workloads get a sidecar, by the name of the program that injects it."""
        self._object_names_by_mistake: defaultdict[_FieldMistake, list[str]] = defaultdict(list)

        for document in documents:
            self._read_document(document)
        self._generate_pods(scaled)

    # Step 1: reading the documents

    def _read_document(self, document: YamlDocument) -> None:
        """Decode one document and record its errors. One of a kind that nothing reads is added to ``ignored``."""
        kind = (document.group, document.kind)
        # Undecoded content is an item of a JSON List. Those come from clusters and are large, so they skip the checks.
        content = document.content if isinstance(document.content, dict) else None

        creates_pods = kind in WORKLOAD_KINDS or kind in OPERATOR_DECODERS or kind == ("", "Pod")
        if creates_pods and content is not None and is_non_install_helm_hook(content):
            message = (
                f"left out: it runs only when the chart is tested, deleted or rolled back ({HELM_HOOK_ANNOTATION})"
            )
            self._add_note(document, message)
            return
        if content is not None and (kind in READERS or kind in WORKLOAD_KINDS):
            self._check_fields(document, document.kind, content)

        try:
            if kind in READERS:
                self._store(document, decode_document(document))
                if kind == ("", "Namespace"):
                    self._namespace_documents[document.name] = document
            elif kind in WORKLOAD_KINDS:
                self._read_workload(document)
            elif kind in OPERATOR_DECODERS:
                self._read_operator_workload(document)
            elif self._counts_as_ignored(document):
                self.ignored.append(document)
        except (WireDecodeError, YamlSyntaxError) as error:
            self._add_decoding_errors(document, error, _decoder_of(document))

    def _counts_as_ignored(self, document: YamlDocument) -> bool:
        """Return whether to tell the user that this document, of a kind without a decoder here, was not read."""
        if (document.group, document.kind) in _KINDS_READ_ELSEWHERE or document.source == CLUSTER:
            return False
        return bool(document.obj.get("kind")) and identify_document(document) not in self._already_reported

    def _read_workload(self, document: YamlDocument) -> None:
        """Read a built-in workload. Raises ``WireDecodeError`` or ``YamlSyntaxError``."""
        template_path = "spec.jobTemplate.spec.template." if document.kind == "CronJob" else "spec.template."
        workload = read_workload(encode_json(as_job(document.obj)))
        self._pod_sources.append(_PodSource(document, document, workload, template_path))
        if document.kind == "Job":
            self._objects_by_type[Job].append(job(encode_json(document.obj)))

    def _read_operator_workload(self, document: YamlDocument) -> None:
        """Read an operator's workload as several built-in ones. Raises ``WireDecodeError`` or ``YamlSyntaxError``."""
        templates_by_path = {}  # parts can share a template, which must be checked only once
        for part, path in split_workload(document):
            templates_by_path[path] = part.obj["spec"]["template"]
            workload = read_workload(encode_json(part.obj))
            self._pod_sources.append(_PodSource(document, part, workload, f"{path}."))
        for path, template in templates_by_path.items():
            self._check_fields(document, "PodTemplateSpec", template, f"{path}.")

    def _check_fields(self, document: YamlDocument, kind: str, obj: object, path_prefix: str = "") -> None:
        """Record the fields that Kubernetes would drop or reject. ``obj`` is at ``path_prefix`` in the document."""
        for path, message in find_misspelled_fields(kind, obj):
            mistake = _FieldMistake(document.source, document.kind, path_prefix + path, message)
            self._object_names_by_mistake[mistake].append(document.name)
        for path, message in rejected_fields(kind, obj):
            self._add_error(document, path_prefix + path, message)

    # Step 2: generating the pods of workloads

    def _generate_pods(self, scaled: Collection[DocumentIdentity]) -> None:
        """Create the pods and PVCs that the workloads in the files would create."""
        existing_pods = self.of_type(Pod)
        selections = [source.workload.selection() for source in self._pod_sources]
        selections_with_existing_pods: set[Selection] = (
            selections_with_pods(selections, existing_pods) if selections else set()
        )

        # A live cluster's controllers have created their pods already.
        file_sources = [source for source in self._pod_sources if source.document.source != CLUSTER]
        # Workloads of different kinds may share a name. Their pods then need the kind in their names, to stay unique.
        keys_and_kinds = {(source.key, source.part.kind) for source in file_sources}
        kind_counts_by_key = Counter(key for key, _ in keys_and_kinds)

        for source in file_sources:
            document = source.document
            workload = source.workload
            is_scaled = identify_document(document) in scaled
            # An owned workload is skipped because its owner, such as a ReplicaSet's Deployment, accounts for the pods.
            if workload.is_being_deleted or workload.is_owned:
                continue
            if not is_scaled and workload.selection() in selections_with_existing_pods:
                continue

            own_pods = selected_pods(workload.selection(), existing_pods) if is_scaled else []
            if len(own_pods) > workload.replicas:
                message = f"planned with the {len(own_pods)} pods in the files, not {workload.replicas}"
                self._add_note(document, message)
            if len(own_pods) >= workload.replicas:
                continue

            if document.kind == "CronJob":
                if workload.is_from_cluster and not is_scaled:
                    continue  # it was exported to a file, and the cluster's Jobs show what is running
                self._add_note(document, "planned as if it ran now")
            self._generate_missing_pods(source, own_pods, shares_name=kind_counts_by_key[source.key] > 1)

    def _generate_missing_pods(self, source: _PodSource, own_pods: Sequence[Pod], *, shares_name: bool) -> None:
        """Store the pods that a workload needs in addition to ``own_pods``, and their PVCs.

        Stops at the first pod that cannot be decoded, because the others come from the same template.
        """
        limit_ranges = self.of_type(LimitRange)
        runtime_classes = self.of_type(RuntimeClass)
        existing_names = {pod.meta.name for pod in own_pods}
        all_pods = workload_pods(source.part, source.workload, shares_name=shares_name)
        new_pods = (pod for pod in all_pods if pod["metadata"]["name"] not in existing_names)
        missing_count = source.workload.replicas - len(own_pods)

        for pod in self._with_sidecars(islice(new_pods, missing_count)):
            if (limit_ranges or runtime_classes) and isinstance(pod["spec"], Mapping):
                pod["spec"] = apply_admission(pod["spec"], pod["metadata"]["namespace"], limit_ranges, runtime_classes)
            try:
                self._store(source.document, decode_pod(encode_json(pod)), generated_pod=pod)
            except (WireDecodeError, YamlSyntaxError) as error:
                self._add_decoding_errors(source.document, error, decode_pod, pod, source.template_path)
                return
            try:
                claims = statefulset_volume_claims(source.part, pod)
                self._generated_volume_claims += [wire.volume_claim(encode_json(claim)) for claim in claims]
            except (WireDecodeError, YamlSyntaxError) as error:
                self._add_error(source.document, "spec.volumeClaimTemplates", str(error))
                return

    def _with_sidecars(self, pods: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
        """Yield the pods of one workload, with Istio's proxy if they get one. Counts the workload for its injectors."""
        injectors: list[str] | None = None
        for pod in pods:
            if injectors is None:  # the first pod stands for all, because they share their labels and annotations
                namespace = self._namespace_documents.get(pod["metadata"]["namespace"])
                injectors = injected_sidecars.find_injectors(pod, namespace.obj if namespace is not None else {})
                self._workloads_per_injector.update(injectors)
            if injected_sidecars.ISTIO in injectors:
                yield {**pod, "spec": injected_sidecars.spec_with_istio_proxy(pod)}
            else:
                yield pod

    # Recording objects, errors and notes

    def _store(
        self, document: YamlDocument, obj: DecodedObject, generated_pod: Mapping[str, Any] | None = None
    ) -> None:
        """Store a model object, unless it has no name or is a duplicate. Those, and invalid timestamps, are errors.

        For a pod, this also stores the PVCs of its ephemeral volumes. They are read from ``generated_pod`` if the pod
        was generated from a workload, and from ``document`` otherwise.
        """
        meta = obj.meta
        if not meta.name:
            self._add_error(document, "metadata.name", "is required")
            return
        self._check_timestamps(document, obj)

        key = (type(obj), meta.namespace, meta.name)
        first_source = self._first_sources.get(key)
        if first_source is not None:
            subject = f"pod {meta.namespace}/{meta.name}" if isinstance(obj, Pod) else "the object"
            location = "" if first_source == document.source else f", first in {first_source}"
            self._add_error(document, "", f"{subject} occurs twice{location}")
            return

        self._first_sources[key] = document.source
        self._objects_by_type[type(obj)].append(obj)
        self._objects_by_kind[document.group, document.kind].append(obj)
        if isinstance(obj, Pod) and obj.claims:
            pod_manifest = generated_pod or with_default_namespace(document.obj)
            self._generated_volume_claims += ephemeral_volume_claims(pod_manifest)

    def _check_timestamps(self, document: YamlDocument, obj: DecodedObject) -> None:
        for time in _timestamps(obj):
            if time.tzinfo is None:
                message = f"the time {time.isoformat()} has no time zone; write {time.isoformat()}Z"
                self._add_error(document, "", message)
            elif time.year >= FIRST_REJECTED_YEAR:
                self._add_error(document, "", f"the time {time.isoformat()} is too late")

    def _add_note(self, document: YamlDocument, message: str) -> None:
        self.notes.append(ManifestNote(document.source, document.kind, document.name, "", message))

    def _add_error(self, document: YamlDocument, path: str, message: str) -> None:
        self.errors.append(document.error_at(path, message))

    def _add_decoding_errors(
        self,
        document: YamlDocument,
        error: ValueError,
        decode: Callable[[bytes], object],
        generated_pod: Mapping[str, Any] | None = None,
        path_prefix: str = "",
    ) -> None:
        """Record all errors of an object for which ``decode`` has raised ``error``, each with its path.

        The object is the document itself, or else a pod that was generated from its template at ``path_prefix``.
        """
        if identify_document(document) in self._already_reported:
            return
        try:
            obj = generated_pod if generated_pod is not None else document.obj
            errors = list_decoding_errors(encode_json(obj), decode)
        except WireDecodeError, YamlSyntaxError:
            errors = ()
        if not errors:
            self._add_error(document, path_prefix, str(error))
        for path, message in errors:
            self._add_error(document, path_prefix + path, message)

    # The results

    def of_type[M](self, model_type: type[M]) -> tuple[M, ...]:
        """Return every object of a model class, in the order of the files. Generated pods come last."""
        return tuple(self._objects_by_type[model_type])

    def of_kind(self, kind: watched_kinds.WatchedKind) -> tuple[Any, ...]:
        """Return every object that came from a document of this kind. A generated pod has the kind of its workload."""
        return tuple(self._objects_by_kind[kind.group, kind.name])

    def volume_claims(self) -> tuple[PersistentVolumeClaim, ...]:
        """Return the PVCs of the files, and those that a cluster would have created for the pods in addition."""
        written = self.of_type(PersistentVolumeClaim)
        written_keys = {(claim.meta.namespace, claim.meta.name) for claim in written}
        generated = (
            claim
            for claim in self._generated_volume_claims
            if (claim.meta.namespace, claim.meta.name) not in written_keys
        )
        return (*written, *generated)

    def misspelled_field_notes(self) -> Iterator[ManifestNote]:
        """Yield notes on misspelled or misplaced fields, which a plan ignores. Equal mistakes share a note."""
        for mistake, (first_name, *other_names) in self._object_names_by_mistake.items():
            suffix = f"; also in {len(other_names)} more" if other_names else ""
            yield ManifestNote(mistake.source, mistake.kind, first_name, mistake.path, mistake.message + suffix)

    def sidecar_notes(self) -> Iterator[ManifestNote]:
        """Yield a note for each program that injects sidecars, which says whether the plan includes their requests."""
        for injector, workload_count in sorted(self._workloads_per_injector.items()):
            if injector == injected_sidecars.ISTIO:
                requests = " and ".join(injected_sidecars.ISTIO_DEFAULT_REQUESTS.values())
                effect = f"each is planned with {requests}, unless an annotation overrides that"
            else:
                effect = "the plan omits their requests"
            message = f"{injector} adds sidecars to the pods of {pluralize(workload_count, 'workload')}; {effect}"
            yield ManifestNote(source="", kind="", name="", path="", message=message)


def _decoder_of(document: YamlDocument) -> Callable[[bytes], object]:
    """Return the function that decodes JSON of the document's kind."""
    kind = (document.group, document.kind)
    if kind in READERS:
        return functools.partial(READERS[kind], document)
    if kind == ("batch", "CronJob"):
        return _read_cron_job
    return OPERATOR_DECODERS.get(kind, read_workload)


def _read_cron_job(raw: bytes) -> WorkloadManifest:
    """Decode a CronJob as a Job. A ``WireDecodeError`` has the path in the CronJob."""
    read_workload(raw)  # for the errors outside the Job template, such as in spec.suspend
    try:
        return read_workload(encode_json(as_job(msgspec.json.decode(raw))))
    except WireDecodeError as error:
        raise WireDecodeError(str(error).replace("`$.spec.", "`$.spec.jobTemplate.spec.")) from error


def _timestamps(obj: DecodedObject) -> Iterator[datetime]:
    """Yield the object's distinct timestamps, such as its creation time. Only those that planning uses are included."""
    times = {obj.meta.created_at, obj.meta.deleted_at}
    if isinstance(obj, NodeClaim):
        times |= {obj.last_pod_event_at, *(condition.last_transition for condition in obj.conditions)}
    elif isinstance(obj, Pod):
        times.add(obj.started_at)
    # Sorted as text, because times with and without a time zone cannot be compared.
    yield from sorted((time for time in times if time is not None), key=datetime.isoformat)
