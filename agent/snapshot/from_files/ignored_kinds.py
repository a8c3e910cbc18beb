"""Tells the user, in a few notes, which objects in the files a plan does not read.

Most such objects, like ConfigMaps, do not matter. But some make the plan too small, and get a note of their own:

* a custom resource from which an operator would create pods,
* an object that only points at other manifests, such as a HelmRelease.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from agent.manifests import YamlDocument
from agent.manifests.validation.error_messages import ManifestNote
from agent.model.reasons import pluralize

UNREAD_KIND_REASON: Final = "planning does not use this kind of object"
"""The reason for ignoring an object that is simply of another kind. Callers compare reasons with this constant."""
_CREATES_PODS: Final = (
    "the plan omits the pods that {} to create; to include those pods, add equivalent Deployments or StatefulSets to "
    "the input files"
)
"""The reason for an object that seems to create pods. ``_describe_reason`` fills in the subject."""
RENDER_COMMANDS: Final = {
    ("argoproj.io", "Application"): "argocd app manifests NAME",
    ("argoproj.io", "ApplicationSet"): "argocd app manifests NAME",
    ("helm.toolkit.fluxcd.io", "HelmRelease"): "helm template",
    ("kustomize.config.k8s.io", "Kustomization"): "kubectl kustomize FOLDER",
    ("kustomize.toolkit.fluxcd.io", "Kustomization"): "flux build kustomization NAME",
}
"""The API group and kind of objects that only point at manifests, each with a command that prints those manifests."""
_POD_COUNT_FIELDS: Final = ("replicas", "instances", "count", "size")
"""Names that custom resources commonly use for a number of pods."""


def ignored_notes(ignored: Iterable[tuple[YamlDocument, str]]) -> Iterator[ManifestNote]:
    """Yield one note for each reason why objects were ignored. ``ignored`` has each object with its reason.

    The reason ``UNREAD_KIND_REASON`` is replaced with a more specific one where possible.
    """
    documents_by_reason: defaultdict[str, list[YamlDocument]] = defaultdict(list)
    for document, given_reason in ignored:
        reason = _specific_reason(document) if given_reason == UNREAD_KIND_REASON else given_reason
        documents_by_reason[reason].append(document)
    for reason, documents in documents_by_reason.items():
        yield _note_for(reason, documents)


def _note_for(reason: str, documents: list[YamlDocument]) -> ManifestNote:
    """Return the note on objects that share a reason. It names their file only if they are all in the same one."""
    count_by_kind = Counter(document.kind for document in documents)
    if len(count_by_kind) == 1:
        kinds = documents[0].kind
    else:
        kinds = ", ".join(f"{kind} ({count})" for kind, count in sorted(count_by_kind.items()))

    sources = {document.source for document in documents}
    source = sources.pop() if len(sources) == 1 else ""

    explanation = _describe_reason(reason, object_count=len(documents), kind_count=len(count_by_kind))
    objects = pluralize(len(documents), "object")
    if source == "-":  # "Pods in standard input" would not read as the name of a kind
        return ManifestNote("", "", "", "", f"ignored {objects} of kind {kinds} in standard input: {explanation}")
    return ManifestNote(source, kinds, "", "", f"{objects} ignored: {explanation}")


def _describe_reason(reason: str, *, object_count: int, kind_count: int) -> str:
    """Return the reason in the singular or the plural."""
    if reason == _CREATES_PODS:
        return reason.format("they seem" if object_count > 1 else "it seems")
    if reason == UNREAD_KIND_REASON and kind_count > 1:
        return "planning does not use these kinds of object"
    return reason


def may_make_pods(document: YamlDocument) -> bool:
    """Return whether an ignored object seems to describe pods, or points at manifests that may."""
    return _specific_reason(document) != UNREAD_KIND_REASON


def _specific_reason(document: YamlDocument) -> str:
    """Return what a plan misses by ignoring this object, or ``UNREAD_KIND_REASON`` if it seems to miss nothing."""
    if command := RENDER_COMMANDS.get((document.group, document.kind)):
        return (
            "this kind only refers to other manifests; to include their workloads, render them first, for example: "
            f"`{command} | joinery plan -f -`"
        )
    if _describes_pods(document.obj.get("spec")):
        return _CREATES_PODS
    return UNREAD_KIND_REASON


def _describes_pods(spec: object) -> bool:
    """Return whether a spec has containers or a number of replicas, at any depth."""
    stack = [spec]
    while stack:
        value = stack.pop()
        if isinstance(value, dict):
            if isinstance(value.get("containers"), list):
                return True
            # isinstance would accept a bool too.
            if any(type(value.get(field)) is int for field in _POD_COUNT_FIELDS):
                return True
            stack.extend(value.values())
        elif isinstance(value, list):
            stack.extend(value)
    return False
