"""Gives the workloads in files the replicas that their HorizontalPodAutoscalers and KEDA's ScaledObjects allow."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from agent.manifests import YamlDocument
from agent.manifests.validation.error_messages import ManifestNote
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.model.reasons import pluralize
from agent.snapshot.pod_templates import DEFAULT_NAMESPACE, WORKLOADS, mapping, with_replicas


class _Fields(NamedTuple):
    """The names of an autoscaler's bounds, with their defaults."""

    least: tuple[str, int]
    most: tuple[str, int | None]


AUTOSCALERS: Final = {
    ("autoscaling", "HorizontalPodAutoscaler"): _Fields(("minReplicas", 1), ("maxReplicas", None)),
    ("keda.sh", "ScaledObject"): _Fields(("minReplicaCount", 0), ("maxReplicaCount", 100)),
}


class _Autoscaler(NamedTuple):
    document: YamlDocument
    target: tuple[str, str, str]
    """Namespace, kind and name of its workload."""
    least: int
    most: int


def autoscaled(documents: Sequence[YamlDocument], *, peak: bool) -> tuple[list[YamlDocument], list[ManifestNote]]:
    """Return the documents with each autoscaled workload within its bounds, or with ``peak`` at its maximum.

    Also returns notes on the autoscalers that cannot be applied, and on which replicas were taken.
    """
    notes = list[ManifestNote]()
    autoscalers = {one.target: one for one in _autoscalers(documents, notes)}
    names = {name for _, _, name in autoscalers}
    scaled, used = list(documents), set[tuple[str, str, str]]()
    for number, document in enumerate(documents):
        if document.name not in names or (document.group, document.kind) not in WORKLOADS:
            continue
        if (obj := _readable(document)) and (one := autoscalers.get((_namespace(obj), document.kind, document.name))):
            used.add(one.target)
            written = mapping(obj, "spec").get("replicas")
            if isinstance(written, int | None):  # otherwise the workload's reader reports it
                wanted = one.most if peak else min(one.most, max(one.least, 1 if written is None else written))
                scaled[number] = msgspec.structs.replace(document, content=with_replicas(obj, wanted))
    for (_, kind, name), one in autoscalers.items():
        if one.target not in used:
            notes.append(_note(one.document, f"ignored: the files have no {kind} {name} that a plan can scale"))
    if used:
        taken = (
            "at its maximum"
            if peak
            else "with the replicas in its file, within its autoscaler's bounds; --peak shows what the maxima cost"
        )
        notes.append(
            ManifestNote("", "", "", "", f"of {pluralize(len(used), 'autoscaled workload')}, each counts {taken}")
        )
    return scaled, notes


def _autoscalers(documents: Sequence[YamlDocument], notes: list[ManifestNote]) -> Iterator[_Autoscaler]:
    """Yield the autoscalers among the documents. Appends a note for each whose bounds cannot be read."""
    for document in documents:
        if (fields := AUTOSCALERS.get((document.group, document.kind))) is None:
            continue
        obj = _readable(document)
        spec = mapping(obj, "spec")
        least, most = (default if spec.get(name) is None else spec[name] for name, default in fields)
        target = mapping(spec, "scaleTargetRef")
        if isinstance(least, int) and isinstance(most, int) and 0 <= least <= most:
            kind, name = str(target.get("kind") or "Deployment"), str(target.get("name"))
            yield _Autoscaler(document, (_namespace(obj), kind, name), least, most)
        else:
            bounds = f"{fields.least[0]} and {fields.most[0]}"
            notes.append(_note(document, f"ignored: {bounds} must be whole numbers, and the first not the greater"))


def _readable(document: YamlDocument) -> dict[str, object]:
    try:
        return document.obj
    except YamlSyntaxError:
        return {}


def _namespace(obj: dict[str, object]) -> str:
    return str(mapping(obj, "metadata").get("namespace") or DEFAULT_NAMESPACE)


def _note(document: YamlDocument, sentence: str) -> ManifestNote:
    return ManifestNote(document.source, document.kind, document.name, "", sentence)
