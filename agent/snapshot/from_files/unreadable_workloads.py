"""Finds what `joinery workloads` cannot read in manifests, where leaving it out would change an answer."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from agent.manifests import YamlDocument
from agent.manifests.validation.did_you_mean import alike
from agent.manifests.validation.error_messages import ManifestError
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.snapshot import watched_kinds
from agent.snapshot.from_files.conversion import why_unread
from agent.snapshot.from_files.decoding_errors import decoding_faults
from agent.snapshot.from_files.ignored_kinds import FOREIGN, UNRENDERED, may_make_pods
from agent.snapshot.pod_templates import mapping
from agent.snapshot.server_defaults import encoded, inside_namespace
from agent.wire import WireDecodeError

_SERVICE: Final = ("v1", "Service")
_TYPO_SIMILARITY: Final = 0.8


def service_faults(documents: Iterable[YamlDocument]) -> Iterator[ManifestError]:
    """Yield the faults of the Services. A server whose Service was dropped would seem to have no users."""
    for document in documents:
        if (document.api_version, document.kind) == _SERVICE:
            try:
                yield from (document.fault(*fault) for fault in _faults_of_service(document))
            except (WireDecodeError, YamlSyntaxError) as error:
                yield document.fault("", str(error))
        elif document.api_version and "." not in document.group and document.kind.lower() == "service":
            yield document.fault("", "a Service has apiVersion: v1 and kind: Service")


def _faults_of_service(document: YamlDocument) -> Sequence[tuple[str, str]]:
    """Return the path and the message of each fault, including a selector that is misspelt."""
    if faults := decoding_faults(encoded(inside_namespace(document.obj)), watched_kinds.SERVICES.decode):
        return faults
    spec = mapping(document.obj, "spec")
    meant = None if "selector" in spec else alike("selector", map(str, spec), _TYPO_SIMILARITY)
    return [(f"spec.{meant}", "unknown field (did you mean selector?)")] if meant else []


def ignored_hints(ignored: Iterable[YamlDocument]) -> Iterator[str]:
    """Yield notes that count, by kind, the ignored objects that are misspelt, unrendered or may make pods."""
    by_reason: defaultdict[str, list[YamlDocument]] = defaultdict(list)
    pod_makers: list[YamlDocument] = []
    for document in ignored:
        if why := _why_ignored(document):
            by_reason[why].append(document)
        elif may_make_pods(document):
            pod_makers.append(document)
    for why, documents in by_reason.items():
        yield f"{_describe(documents)} {'are' if len(documents) > 1 else 'is'} ignored: {why}"
    if pod_makers:
        yield f"the pods of {_describe(pod_makers)} are not known; once they run, use this command without -f"


def _describe(documents: Sequence[YamlDocument]) -> str:
    """Return the kind and name of a single object, or the number of each kind: ``Cluster (81), Rollout (22)``."""
    if len(documents) == 1:
        return f"{documents[0].kind} {documents[0].name}".strip()
    kinds = Counter(document.kind for document in documents)
    return ", ".join(f"{kind} ({number})" for kind, number in sorted(kinds.items()))


def _why_ignored(document: YamlDocument) -> str:
    """Return what to change so that the object is read, or "" if it is simply of another kind."""
    if command := UNRENDERED.get((document.group, document.kind)):
        return f"the workloads are in other manifests; render those first, as in: `{command} | joinery workloads -f -`"
    if (why := why_unread(document.kind, document.api_version)) != FOREIGN:
        return why
    if "." not in document.group and alike(document.kind, ["Service"], _TYPO_SIMILARITY):
        return "there is no such kind (did you mean Service?)"
    return ""
