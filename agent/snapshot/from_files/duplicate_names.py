"""Gives each object in a user's files one unique name, as creating the objects in order would.

Rendered charts may have objects with only a ``generateName``, and may contain the same object more than once. A cluster
would generate a name for the former, and keep the last copy of the latter.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from agent.manifests import CLUSTER, YamlDocument
from agent.manifests.validation.error_messages import ManifestNote
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.snapshot.pod_templates import DEFAULT_NAMESPACE, mapping_field


def with_generated_names(documents: Iterable[YamlDocument]) -> Iterator[YamlDocument]:
    """Yield all documents. One with only a ``generateName`` (as in Argo CD's hooks) gets a name like ``job-00001``."""
    count_by_prefix: Counter[str] = Counter()
    for document in documents:
        # Undecoded content comes from a cluster, where every object has a name.
        if document.name or not isinstance(document.content, dict):
            yield document
            continue
        metadata = mapping_field(document.content, "metadata")
        prefix = metadata.get("generateName")
        if metadata.get("name") or not prefix or not isinstance(prefix, str):
            yield document
            continue

        count_by_prefix[prefix] += 1
        name = f"{prefix}{count_by_prefix[prefix]:05}"
        content = {**document.content, "metadata": {**metadata, "name": name}}
        yield replace(document, name=name, content=content)


def drop_duplicate_objects(documents: Sequence[YamlDocument]) -> tuple[tuple[YamlDocument, ...], list[ManifestNote]]:
    """Return the documents with only the last copy of each object, and a note for each dropped copy that differs."""
    candidates = {index: document for index, document in enumerate(documents) if _can_be_replaced(document)}
    name_counts = Counter((document.kind, document.name) for document in candidates.values())

    last_copies: dict[tuple[str, ...], YamlDocument] = {}
    dropped_indexes: set[int] = set()
    notes: list[ManifestNote] = []
    # Go backward, so that the first copy seen of each object is the one to keep.
    for index, document in reversed(candidates.items()):
        # This check saves time: to learn its namespace, a document may have to be decoded.
        if name_counts[document.kind, document.name] == 1:
            continue
        try:
            obj = document.obj
        except YamlSyntaxError:  # the object's own decoder reports this error
            continue

        namespace = str(mapping_field(obj, "metadata").get("namespace") or DEFAULT_NAMESPACE)
        last_copy = last_copies.setdefault((document.group, document.kind, namespace, document.name), document)
        if last_copy is document:
            continue
        dropped_indexes.add(index)
        if last_copy.obj != obj:
            message = f"left out: a different copy comes later, in {last_copy.source}"
            notes.append(ManifestNote(document.source, document.kind, document.name, "", message))

    notes.reverse()  # into the order of the documents
    remaining = tuple(document for index, document in enumerate(documents) if index not in dropped_indexes)
    return remaining, notes


def _can_be_replaced(document: YamlDocument) -> bool:
    """Return whether a later copy of the object in the files would replace this one."""
    # Most of a pod cannot be changed, so a second pod of the same name is an error, which ``conversion`` reports.
    return document.source != CLUSTER and bool(document.name) and document.kind != "Pod"
