"""Decodes the documents of a user's files one by one, and checks their fields.

This is the first step of ``conversion``. An invalid document raises no exception: its errors go into the
``ObjectStore``, so that the user can fix everything at once.

A document's ``source`` is the name of its file, or ``CLUSTER`` if it was listed from a live cluster. That is unrelated
to a ``PodSource``.
"""

import functools
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec

from agent.manifests import CLUSTER, YamlDocument
from agent.manifests.validation.error_messages import ManifestNote
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.model.kubernetes import (
    Job,
)
from agent.model.reasons import pluralize
from agent.snapshot.capacity_buffers import BUFFER_KINDS
from agent.snapshot.from_files.hpa_and_keda import AUTOSCALERS
from agent.snapshot.from_files.kind_readers import READERS, decode_document
from agent.snapshot.from_files.misspelt_fields import find_misspelled_fields, rejected_fields
from agent.snapshot.from_files.object_store import ObjectStore, identify_document
from agent.snapshot.from_files.operator_workloads import OPERATOR_DECODERS, split_workload
from agent.snapshot.from_files.pod_generation import PodSource
from agent.snapshot.pod_templates import (
    HELM_HOOK_ANNOTATION,
    WORKLOAD_KINDS,
    WorkloadManifest,
    as_job,
    is_non_install_helm_hook,
    read_workload,
)
from agent.snapshot.provisioning_requests import PROVISIONING_REQUEST
from agent.snapshot.server_defaults import (
    encode_json,
)
from agent.wire import WireDecodeError
from agent.wire.jobs import job

_KINDS_READ_ELSEWHERE: Final = frozenset({*BUFFER_KINDS, *AUTOSCALERS, PROVISIONING_REQUEST, ("", "Service")})
"""The (API group, kind) pairs that other modules read. They are skipped here, but do not count as ignored."""


class _FieldMistake(NamedTuple):
    """A misspelled or misplaced field, which several objects of a file may share."""

    source: str
    kind: str
    path: str
    message: str


class DocumentReader:
    """Decodes documents into ``objects``. Workloads go into ``pod_sources``, for ``pod_generation``."""

    def __init__(self, objects: ObjectStore) -> None:
        self._objects = objects
        self.ignored: list[YamlDocument] = []
        self.jobs: list[Job] = []
        self.pod_sources: list[PodSource] = []
        self.namespace_documents: dict[str, YamlDocument] = {}
        self._object_names_by_mistake: defaultdict[_FieldMistake, list[str]] = defaultdict(list)

    def read(self, document: YamlDocument) -> None:
        """Decode one document and record its errors. One of a kind that nothing reads is added to ``ignored``."""
        kind = (document.group, document.kind)
        # Undecoded content is an item of a JSON List. Those come from clusters and are large, so they skip the checks.
        content = document.content if isinstance(document.content, dict) else None

        creates_pods = kind in WORKLOAD_KINDS or kind in OPERATOR_DECODERS or kind == ("", "Pod")
        if creates_pods and content is not None and is_non_install_helm_hook(content):
            message = (
                "left out: this Helm hook runs only when the chart is tested, deleted or rolled back "
                f"({HELM_HOOK_ANNOTATION})"
            )
            self._objects.add_note(document, message)
            return
        if content is not None and (kind in READERS or kind in WORKLOAD_KINDS):
            self._check_fields(document, document.kind, content)

        try:
            if kind in READERS:
                self._objects.store(document, decode_document(document))
                if kind == ("", "Namespace"):
                    self.namespace_documents[document.name] = document
            elif kind in WORKLOAD_KINDS:
                self._read_workload(document)
            elif kind in OPERATOR_DECODERS:
                self._read_operator_workload(document)
            elif self._counts_as_ignored(document):
                self.ignored.append(document)
        except (WireDecodeError, YamlSyntaxError) as error:
            self._objects.add_decoding_errors(document, error, _decoder_of(document))

    def _counts_as_ignored(self, document: YamlDocument) -> bool:
        """Return whether to tell the user that this document, of a kind without a decoder here, was not read."""
        if (document.group, document.kind) in _KINDS_READ_ELSEWHERE or document.source == CLUSTER:
            return False
        return bool(document.obj.get("kind")) and identify_document(document) not in self._objects.already_reported

    def _read_workload(self, document: YamlDocument) -> None:
        """Read a built-in workload. Raises ``WireDecodeError`` or ``YamlSyntaxError``."""
        template_path = "spec.jobTemplate.spec.template." if document.kind == "CronJob" else "spec.template."
        workload = read_workload(encode_json(as_job(document.obj)))
        self.pod_sources.append(PodSource(document, document, workload, template_path))
        if document.kind == "Job":
            self.jobs.append(job(encode_json(document.obj)))

    def _read_operator_workload(self, document: YamlDocument) -> None:
        """Read an operator's workload as several built-in ones. Raises ``WireDecodeError`` or ``YamlSyntaxError``."""
        templates_by_path = {}  # parts can share a template, which must be checked only once
        for part, path in split_workload(document):
            templates_by_path[path] = part.obj["spec"]["template"]
            workload = read_workload(encode_json(part.obj))
            self.pod_sources.append(PodSource(document, part, workload, f"{path}."))
        for path, template in templates_by_path.items():
            self._check_fields(document, "PodTemplateSpec", template, f"{path}.")

    def _check_fields(self, document: YamlDocument, kind: str, obj: object, path_prefix: str = "") -> None:
        """Record the fields that Kubernetes would drop or reject. ``obj`` is at ``path_prefix`` in the document."""
        for path, message in find_misspelled_fields(kind, obj):
            mistake = _FieldMistake(document.source, document.kind, path_prefix + path, message)
            self._object_names_by_mistake[mistake].append(document.name)
        for path, message in rejected_fields(kind, obj):
            self._objects.add_error(document, path_prefix + path, message)

    def misspelled_field_notes(self) -> Iterator[ManifestNote]:
        """Yield notes on misspelled or misplaced fields, which a plan ignores. Equal mistakes share a note."""
        for mistake, (first_name, *other_names) in self._object_names_by_mistake.items():
            suffix = f"; the same mistake is in {pluralize(len(other_names), 'other object')}" if other_names else ""
            yield ManifestNote(mistake.source, mistake.kind, first_name, mistake.path, mistake.message + suffix)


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
