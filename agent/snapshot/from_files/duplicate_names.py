"""Gives objects the identity that creating them in order would: a generated name, and one copy of each."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from agent.manifests import CLUSTER, YamlDocument
from agent.manifests.validation.error_messages import ManifestNote
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.snapshot.pod_templates import DEFAULT_NAMESPACE, mapping


def with_generated_names(documents: Iterable[YamlDocument]) -> Iterator[YamlDocument]:
    """Yield the documents. Those that have only a ``generateName``, as Argo CD's hooks do, get it with a number."""
    seen = Counter[str]()
    for document in documents:
        written = document.content if isinstance(document.content, dict) and not document.name else {}
        metadata = mapping(written, "metadata")
        prefix = metadata.get("generateName")
        if metadata.get("name") or not prefix or not isinstance(prefix, str):
            yield document
            continue
        seen[prefix] += 1
        name = f"{prefix}{seen[prefix]:05}"
        yield replace(document, name=name, content={**written, "metadata": {**metadata, "name": name}})


def without_repeats(documents: Sequence[YamlDocument]) -> tuple[tuple[YamlDocument, ...], list[ManifestNote]]:
    """Return the documents with only the last copy of each object, and a note for each copy that differs from it.

    Pods are all kept: most of a pod cannot be changed, so its name is a fault if it occurs twice.
    """
    written = {n: one for n, one in enumerate(documents) if one.source != CLUSTER and one.name and one.kind != "Pod"}
    named = Counter((one.kind, one.name) for one in written.values())
    last, dropped, notes = dict[tuple[str, ...], YamlDocument](), set[int](), list[ManifestNote]()
    for number, document in reversed(written.items()):
        if named[document.kind, document.name] == 1:
            continue
        try:
            obj = document.obj
        except YamlSyntaxError:  # its reader reports it
            continue
        namespace = str(mapping(obj, "metadata").get("namespace") or DEFAULT_NAMESPACE)
        kept = last.setdefault((document.group, document.kind, namespace, document.name), document)
        if kept is not document:
            dropped.add(number)
            if kept.obj != obj:
                sentence = f"left out: a different copy comes later, in {kept.source}"
                notes.append(ManifestNote(document.source, document.kind, document.name, "", sentence))
    return tuple(one for number, one in enumerate(documents) if number not in dropped), notes[::-1]
