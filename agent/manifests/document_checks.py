"""Validates the objects that users write for Joinery, such as NodePools, once ``yaml_documents`` has loaded them.

A user should see all problems of their files at once, so invalid input does not raise. ``check_documents`` returns
errors, and *notes*, which are warnings about something that is accepted. Each names its file, object and field, and
quotes values as the file spells them.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, get_args

import msgspec

from agent.manifests.kinds.capacitybuffer import ACTIVE_CAPACITY_STRATEGY, CapacityBufferManifest
from agent.manifests.kinds.closed_hours_annotation import parse_closed_windows
from agent.manifests.kinds.ec2nodeclass import EC2NodeClassManifest
from agent.manifests.kinds.headroom_annotation import parse_headroom
from agent.manifests.kinds.ineffective_fields import class_notes, pool_notes
from agent.manifests.kinds.nodeoverlay import NodeOverlayManifest
from agent.manifests.kinds.nodepool import NodePoolManifest
from agent.manifests.kinds.nodepool_lint import kubelet_mistakes, pool_mistakes, pool_omissions, unit_mistakes
from agent.manifests.kinds.provisioningrequest import ProvisioningRequestManifest
from agent.manifests.validation.aws_names import find_arn_problem
from agent.manifests.validation.base_models import SpecModel
from agent.manifests.validation.did_you_mean import find_most_similar, suggest_word
from agent.manifests.validation.error_messages import (
    ManifestError,
    ManifestNote,
    format_field_path,
    get_string,
)
from agent.manifests.validation.validator import validate_manifest
from agent.manifests.yaml_documents import CLUSTER, KINDS, NO_KIND, YamlDocument
from agent.model.names import AWS_GROUP, CLOSED_WINDOWS, HEADROOM, KARPENTER_GROUP
from agent.model.provisioning_requests import ATOMIC, CHECK_CAPACITY

_GROUP_BY_KIND: Final = {kind: group for group, kind in KINDS}
_RENAMED_KINDS: Final = {"Provisioner": "NodePool", "Machine": "NodeClaim", "AWSNodeTemplate": "EC2NodeClass"}
"""Kinds of Karpenter before 0.32, with the kinds that replaced them."""
_MIN_SIMILARITY: Final = 0.75
"""How similar (0 to 1) a key must be to ``kind`` or ``apiVersion`` to be reported as its misspelling."""


class CheckResult(msgspec.Struct, frozen=True):
    """The errors and warnings (``notes``) that ``check_documents`` found."""

    errors: tuple[ManifestError, ...] = ()
    notes: tuple[ManifestNote, ...] = ()


def check_documents(documents: tuple[YamlDocument, ...], *, warn_of_omissions: bool = False) -> CheckResult:
    """Validate the documents of Joinery's kinds, such as NodePools, and return all errors and warnings.

    Other documents are checked only for a missing or mistaken kind or apiVersion. With ``warn_of_omissions``, there
    are also warnings about NodePool fields that are risky to leave unset.
    """
    errors: list[ManifestError] = []
    notes: list[ManifestNote] = []
    for document in documents:
        if document.model is None:
            for path, message in _kind_errors(document):
                errors.append(ManifestError(document.source, document.kind, document.name, path, message))
        else:
            result = _check_document(document, document.model, warn_of_omissions=warn_of_omissions)
            errors += result.errors
            notes += result.notes
    return CheckResult(tuple(errors), tuple(notes))


def _check_document(document: YamlDocument, model: type[SpecModel], *, warn_of_omissions: bool) -> CheckResult:
    """Validate one object of Joinery's kinds against its model."""
    location = (document.source, document.kind, document.name)
    result = validate_manifest(model, document.obj)
    manifest = result.value
    errors = [document.error_at(format_field_path(path), message) for path, message in result.errors]
    if isinstance(manifest, EC2NodeClassManifest):
        # The model, which the daemon also uses, accepts an ARN, so that existing EC2NodeClasses keep working.
        problem = find_arn_problem(manifest.spec.role or "")
        if problem:
            errors.append(ManifestError(*location, "spec.role", problem))

    # Warnings and mistakes are lines of the form "path: message".
    warnings = list(_warnings(manifest))
    mistakes = list(_mistakes(manifest))
    if _comes_from_cluster(document):
        warnings += mistakes  # an object that is already in use must keep working
    else:
        for mistake in mistakes:
            path, message = mistake.split(": ", 1)
            errors.append(ManifestError(*location, path, message))
    if warn_of_omissions and isinstance(manifest, NodePoolManifest) and not result.errors:
        warnings += pool_omissions(manifest.spec)

    notes = []
    for warning in warnings:
        path, _, message = warning.partition(": ")
        notes.append(ManifestNote(*location, path, message))
    return CheckResult(tuple(errors), tuple(notes))


def _comes_from_cluster(document: YamlDocument) -> bool:
    """Return whether the object was read from a cluster, directly or by way of ``kubectl get``."""
    metadata = document.obj.get("metadata")
    has_uid = isinstance(metadata, Mapping) and bool(metadata.get("uid"))
    return document.source == CLUSTER or has_uid


def _mistakes(manifest: SpecModel | None) -> Iterable[str]:
    """Return ``path: message`` for each value that is valid but cannot be intended, such as one in the wrong unit."""
    if isinstance(manifest, EC2NodeClassManifest):
        return kubelet_mistakes(manifest.spec.kubelet)
    if isinstance(manifest, NodeOverlayManifest):
        return unit_mistakes(manifest.spec.requirements, "spec.requirements")
    if isinstance(manifest, NodePoolManifest):
        return pool_mistakes(manifest.spec)
    return ()


def _warnings(manifest: SpecModel | None) -> tuple[str, ...]:
    """Return ``path: message`` for each value that Joinery ignores, or that has a surprising effect."""
    if isinstance(manifest, ProvisioningRequestManifest):
        if manifest.spec.provisioning_class_name in {ATOMIC, CHECK_CAPACITY}:
            return ()
        return (f"spec.provisioningClassName: Joinery handles only {ATOMIC} and {CHECK_CAPACITY}",)
    if isinstance(manifest, CapacityBufferManifest):
        if manifest.spec.provisioning_strategy == ACTIVE_CAPACITY_STRATEGY:
            return ()
        return (
            f"spec.provisioningStrategy: Joinery supports only {ACTIVE_CAPACITY_STRATEGY}; no capacity is reserved",
        )
    if isinstance(manifest, NodePoolManifest):
        spec_notes = pool_notes(manifest.spec)
        annotations = manifest.metadata.annotations
        _, headroom_errors = parse_headroom(annotations.get(HEADROOM, ""))
        _, closed_errors = parse_closed_windows(annotations.get(CLOSED_WINDOWS, ""))
        return (*spec_notes, *headroom_errors, *closed_errors)
    if isinstance(manifest, EC2NodeClassManifest):
        return class_notes(manifest.spec, manifest.metadata.annotations)
    return ()


def _kind_errors(document: YamlDocument) -> Iterator[tuple[str, str]]:
    """Yield (path, message) if the kind or apiVersion of an object without a model is missing or seems mistaken."""
    if not document.api_version:
        yield _missing_field_error("apiVersion", document)
    elif document.kind == NO_KIND and not get_string(document.obj, "kind"):  # and not literally "kind: object"
        yield _missing_field_error("kind", document)
    elif document.kind in _GROUP_BY_KIND:
        # One of Joinery's kinds, but in the wrong group. In an unrelated group, it is some other program's kind.
        joinery_groups = {group for group, _ in KINDS}
        if document.group in joinery_groups or not document.group:
            yield "apiVersion", f"{document.kind} belongs to {_preferred_api_version(document.kind)}"
    elif document.group in (KARPENTER_GROUP, AWS_GROUP):
        yield "kind", f'unknown kind "{document.kind}"{_unknown_kind_hint(document.kind)}'


def _preferred_api_version(kind: str) -> str:
    """Return the first apiVersion that the model of this kind accepts, such as ``karpenter.sh/v1``."""
    model = KINDS[_GROUP_BY_KIND[kind], kind]
    accepted_versions = get_args(model.model_fields["api_version"].annotation)
    return str(accepted_versions[0])


def _missing_field_error(field: str, document: YamlDocument) -> tuple[str, str]:
    """Return the path and message for a missing field. If the object has a similar key, that is reported as a typo."""
    other_keys = (str(key) for key in document.obj if key != field)
    misspelled_key = find_most_similar(field, other_keys, _MIN_SIMILARITY)
    if misspelled_key:
        return misspelled_key, f"unknown field (did you mean {field}?)"
    return field, "is required"


def _unknown_kind_hint(kind: str) -> str:
    """Return a hint at the kind that was probably meant, to append to the message, or "" if there is none."""
    if kind in _RENAMED_KINDS:
        new_kind = _RENAMED_KINDS[kind]
        return f" (of Karpenter before 0.32; {new_kind} of {_GROUP_BY_KIND[new_kind]}/v1 replaces it)"
    suggestion = suggest_word(kind, _GROUP_BY_KIND)
    return f" (did you mean {suggestion}?)" if suggestion else ""
