"""Collects the model objects of a user's files, with the errors and notes about them.

Written objects and generated pods need the same checks, such as for a duplicate name, so both go through
``ObjectStore.store``. A mistake raises no exception, so that the user can fix everything at once.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from typing import Any

from agent.manifests import YamlDocument
from agent.manifests.validation.error_messages import ManifestError, ManifestNote
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.model.kubernetes import (
    NodeClaim,
    Pod,
)
from agent.model.times import FIRST_REJECTED_YEAR
from agent.model.volumes import PersistentVolumeClaim
from agent.snapshot import watched_kinds
from agent.snapshot.from_files.decoding_errors import list_decoding_errors
from agent.snapshot.from_files.kind_readers import DecodedObject
from agent.snapshot.server_defaults import (
    encode_json,
    ephemeral_volume_claims,
    with_default_namespace,
)
from agent.wire import WireDecodeError

DocumentIdentity = tuple[str, str, str]
"""The source, kind and name of a document. It has no namespace, so it is not always unique."""


def identify_document(document: YamlDocument) -> DocumentIdentity:
    return document.source, document.kind, document.name


class ObjectStore:
    """The model objects, errors and notes of a set of documents."""

    def __init__(self, already_reported: frozenset[DocumentIdentity]) -> None:
        self.errors: list[ManifestError] = []
        self.notes: list[ManifestNote] = []
        self.already_reported = already_reported
        """The documents whose errors validation has reported. They get no second error from their decoder."""
        self.generated_volume_claims: list[PersistentVolumeClaim] = []
        self._objects_by_type: defaultdict[type, list[Any]] = defaultdict(list)
        self._objects_by_kind: defaultdict[tuple[str, str], list[DecodedObject]] = defaultdict(list)
        self._first_sources: dict[tuple[type[DecodedObject], str, str], str] = {}
        """The file of each stored object, by type, namespace and name. It is used to detect duplicates."""

    def store(self, document: YamlDocument, obj: DecodedObject, generated_pod: Mapping[str, Any] | None = None) -> None:
        """Store a model object, unless it has no name or is a duplicate. Those, and invalid timestamps, are errors.

        For a pod, this also stores the PVCs of its ephemeral volumes. They are read from ``generated_pod`` if the pod
        was generated from a workload, and from ``document`` otherwise.
        """
        meta = obj.meta
        if not meta.name:
            self.add_error(document, "metadata.name", "is required")
            return
        self._check_timestamps(document, obj)

        key = (type(obj), meta.namespace, meta.name)
        first_source = self._first_sources.get(key)
        if first_source is not None:
            subject = f"pod {meta.namespace}/{meta.name}" if isinstance(obj, Pod) else "the object"
            location = "" if first_source == document.source else f", first in {first_source}"
            self.add_error(document, "", f"{subject} occurs twice{location}")
            return

        self._first_sources[key] = document.source
        self._objects_by_type[type(obj)].append(obj)
        self._objects_by_kind[document.group, document.kind].append(obj)
        if isinstance(obj, Pod) and obj.claims:
            pod_manifest = generated_pod or with_default_namespace(document.obj)
            self.generated_volume_claims += ephemeral_volume_claims(pod_manifest)

    def _check_timestamps(self, document: YamlDocument, obj: DecodedObject) -> None:
        for time in _timestamps(obj):
            if time.tzinfo is None:
                message = f"the time {time.isoformat()} has no time zone; write {time.isoformat()}Z"
                self.add_error(document, "", message)
            elif time.year >= FIRST_REJECTED_YEAR:
                self.add_error(document, "", f"the time {time.isoformat()} is too late")

    def add_note(self, document: YamlDocument, message: str) -> None:
        self.notes.append(ManifestNote(document.source, document.kind, document.name, "", message))

    def add_error(self, document: YamlDocument, path: str, message: str) -> None:
        self.errors.append(document.error_at(path, message))

    def add_decoding_errors(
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
        if identify_document(document) in self.already_reported:
            return
        try:
            obj = generated_pod if generated_pod is not None else document.obj
            errors = list_decoding_errors(encode_json(obj), decode)
        except WireDecodeError, YamlSyntaxError:
            errors = ()
        if not errors:
            self.add_error(document, path_prefix, str(error))
        for path, message in errors:
            self.add_error(document, path_prefix + path, message)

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
            for claim in self.generated_volume_claims
            if (claim.meta.namespace, claim.meta.name) not in written_keys
        )
        return (*written, *generated)


def _timestamps(obj: DecodedObject) -> Iterator[datetime]:
    """Yield the object's distinct timestamps, such as its creation time. Only those that planning uses are included."""
    times = {obj.meta.created_at, obj.meta.deleted_at}
    if isinstance(obj, NodeClaim):
        times |= {obj.last_pod_event_at, *(condition.last_transition for condition in obj.conditions)}
    elif isinstance(obj, Pod):
        times.add(obj.started_at)
    # Sorted as text, because times with and without a time zone cannot be compared.
    yield from sorted((time for time in times if time is not None), key=datetime.isoformat)
