"""Applies HorizontalPodAutoscalers and KEDA's ScaledObjects to the workloads in a user's files.

The manifest of an autoscaled workload often omits ``replicas``, so a plan would count a single pod. Instead, the
replicas are clamped to the autoscaler's bounds: with ``minReplicas: 3`` and ``maxReplicas: 10``, such a Deployment
counts with 3 pods, or with 10 if the user passes ``--peak``.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from agent.manifests import YamlDocument
from agent.manifests.validation.error_messages import ManifestNote
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.model.reasons import pluralize
from agent.snapshot.pod_templates import DEFAULT_NAMESPACE, WORKLOAD_KINDS, mapping_field, with_replicas


class _BoundField(NamedTuple):
    """A field of an autoscaler's spec that has a bound on the replicas."""

    name: str
    default: int | None
    """None if the field is required."""

    def value_in(self, spec: Mapping[str, Any]) -> object:
        value = spec.get(self.name)
        return self.default if value is None else value


class _BoundFields(NamedTuple):
    minimum: _BoundField
    maximum: _BoundField


AUTOSCALERS: Final = {
    ("autoscaling", "HorizontalPodAutoscaler"): _BoundFields(
        minimum=_BoundField("minReplicas", default=1),
        maximum=_BoundField("maxReplicas", default=None),
    ),
    ("keda.sh", "ScaledObject"): _BoundFields(
        minimum=_BoundField("minReplicaCount", default=0),
        maximum=_BoundField("maxReplicaCount", default=100),
    ),
}
"""The autoscalers that are understood, by API group and kind."""


class _WorkloadKey(NamedTuple):
    namespace: str
    kind: str
    name: str


class _Autoscaler(NamedTuple):
    document: YamlDocument
    target: _WorkloadKey
    min_replicas: int
    max_replicas: int

    def choose_replicas(self, written_replicas: int | None, *, peak: bool) -> int:
        """Return the replicas to plan with. ``written_replicas`` is the workload's own field, or None if unset."""
        if peak:
            return self.max_replicas
        replicas = 1 if written_replicas is None else written_replicas
        return min(self.max_replicas, max(self.min_replicas, replicas))


def apply_autoscalers(
    documents: Sequence[YamlDocument], *, peak: bool
) -> tuple[list[YamlDocument], list[ManifestNote]]:
    """Return all documents, with each autoscaled workload within its bounds, or with ``peak`` at its maximum.

    Also returns notes on the autoscalers that cannot be applied, and on which number of replicas was used.
    """
    autoscalers, notes = _read_autoscalers(documents)
    target_names = {target.name for target in autoscalers}

    scaled_documents = list(documents)
    found_targets: set[_WorkloadKey] = set()
    for index, document in enumerate(documents):
        # The name is checked first, because ``_content_or_empty`` may have to decode the document.
        if document.name not in target_names or (document.group, document.kind) not in WORKLOAD_KINDS:
            continue
        obj = _content_or_empty(document)
        autoscaler = autoscalers.get(_WorkloadKey(_namespace(obj), document.kind, document.name))
        if not obj or autoscaler is None:
            continue
        found_targets.add(autoscaler.target)
        written_replicas = mapping_field(obj, "spec").get("replicas")
        if isinstance(written_replicas, int | None):  # otherwise the workload's decoder reports the error
            replicas = autoscaler.choose_replicas(written_replicas, peak=peak)
            scaled_documents[index] = msgspec.structs.replace(document, content=with_replicas(obj, replicas))

    for target, autoscaler in autoscalers.items():
        if target not in found_targets:
            message = f"ignored: the files have no {target.kind} {target.name} that a plan can scale"
            notes.append(_note_on(autoscaler.document, message))
    if found_targets:
        notes.append(_summary_note(len(found_targets), peak=peak))
    return scaled_documents, notes


def _read_autoscalers(documents: Sequence[YamlDocument]) -> tuple[dict[_WorkloadKey, _Autoscaler], list[ManifestNote]]:
    """Return the autoscalers by their target, and a note for each one that is left out because of invalid bounds.

    If several have the same target, the last one wins.
    """
    autoscalers: dict[_WorkloadKey, _Autoscaler] = {}
    notes: list[ManifestNote] = []
    for document in documents:
        fields = AUTOSCALERS.get((document.group, document.kind))
        if fields is None:
            continue
        obj = _content_or_empty(document)
        spec = mapping_field(obj, "spec")
        minimum = fields.minimum.value_in(spec)
        maximum = fields.maximum.value_in(spec)

        if isinstance(minimum, int) and isinstance(maximum, int) and 0 <= minimum <= maximum:
            reference = mapping_field(spec, "scaleTargetRef")
            kind = str(reference.get("kind") or "Deployment")  # KEDA's default
            target = _WorkloadKey(_namespace(obj), kind, str(reference.get("name")))
            autoscalers[target] = _Autoscaler(document, target, minimum, maximum)
        else:
            field_names = f"{fields.minimum.name} and {fields.maximum.name}"
            message = (
                f"ignored: {field_names} must be whole numbers, and {fields.minimum.name} must not exceed "
                f"{fields.maximum.name}"
            )
            notes.append(_note_on(document, message))
    return autoscalers, notes


def _summary_note(workload_count: int, *, peak: bool) -> ManifestNote:
    if peak:
        how_counted = "at its maximum"
    else:
        how_counted = (
            "with the replica count in its manifest, adjusted to fit its autoscaler's minimum and maximum; --peak "
            "shows the cost at maximum replicas"
        )
    message = f"of {pluralize(workload_count, 'autoscaled workload')}, each is planned {how_counted}"
    return ManifestNote(source="", kind="", name="", path="", message=message)


def _content_or_empty(document: YamlDocument) -> dict[str, object]:
    """Return the document's object, or {} if it cannot be decoded."""
    try:
        return document.obj
    except YamlSyntaxError:
        return {}


def _namespace(obj: dict[str, object]) -> str:
    return str(mapping_field(obj, "metadata").get("namespace") or DEFAULT_NAMESPACE)


def _note_on(document: YamlDocument, message: str) -> ManifestNote:
    return ManifestNote(document.source, document.kind, document.name, "", message)
