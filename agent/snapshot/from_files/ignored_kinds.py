"""Sums up the objects that a plan does not read in a few notes, which tell apart those whose pods it then lacks."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from agent.manifests import YamlDocument
from agent.manifests.validation.error_messages import ManifestNote
from agent.model.reasons import pluralize

FOREIGN: Final = "a plan does not read this kind"
_MAKES_PODS: Final = "the plan lacks the pods that {} to make; add them as Deployments or StatefulSets"
UNRENDERED: Final = {
    ("argoproj.io", "Application"): "argocd app manifests NAME",
    ("argoproj.io", "ApplicationSet"): "argocd app manifests NAME",
    ("helm.toolkit.fluxcd.io", "HelmRelease"): "helm template",
    ("kustomize.config.k8s.io", "Kustomization"): "kubectl kustomize FOLDER",
    ("kustomize.toolkit.fluxcd.io", "Kustomization"): "flux build kustomization NAME",
}
"""Kinds that only point at manifests, each with a command that prints those."""
_POD_COUNTS: Final = ("replicas", "instances", "count", "size")


def ignored_notes(ignored: Iterable[tuple[YamlDocument, str]]) -> Iterator[ManifestNote]:
    """Yield one note for each reason why objects were ignored. ``ignored`` has each object with its reason.

    ``FOREIGN`` is split into objects that seem to make pods, objects that point at manifests, and all others. A note
    names its file and its kind if there is only one.
    """
    by_reason = defaultdict[str, list[YamlDocument]](list)
    for document, why in ignored:
        by_reason[_consequence(document) if why == FOREIGN else why].append(document)
    for why, documents in by_reason.items():
        kinds, sources = Counter(one.kind for one in documents), {one.source for one in documents}
        listed = ", ".join(f"{kind} ({number})" if len(kinds) > 1 else kind for kind, number in sorted(kinds.items()))
        if why == _MAKES_PODS:
            sentence = why.format("they seem" if len(documents) > 1 else "it seems")
        else:
            sentence = "a plan does not read these kinds" if why == FOREIGN and len(kinds) > 1 else why
        source = sources.pop() if len(sources) == 1 else ""
        yield ManifestNote(source, listed, "", "", f"{pluralize(len(documents), 'object')} ignored: {sentence}")


def may_make_pods(document: YamlDocument) -> bool:
    """Return whether an ignored object seems to describe pods, or points at manifests that may."""
    return _consequence(document) != FOREIGN


def _consequence(document: YamlDocument) -> str:
    """Return what it means for a plan that this object of a foreign kind is ignored."""
    if command := UNRENDERED.get((document.group, document.kind)):
        return f"the workloads are in other manifests; render those first, as in: `{command} | joinery plan -f -`"
    return _MAKES_PODS if _describes_pods(document.obj.get("spec")) else FOREIGN


def _describes_pods(spec: object) -> bool:
    """Return whether a spec has containers or a number of replicas, at any depth."""
    waiting = [spec]
    while waiting:
        value = waiting.pop()
        if isinstance(value, dict):
            if isinstance(value.get("containers"), list) or any(type(value.get(key)) is int for key in _POD_COUNTS):
                return True
            waiting.extend(value.values())
        elif isinstance(value, list):
            waiting.extend(value)
    return False
