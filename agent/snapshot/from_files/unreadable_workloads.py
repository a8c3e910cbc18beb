"""Finds the objects in a user's files that `joinery workloads` cannot read, where that would falsify its report.

The command reports how evictions affect each workload. If a Service with a typo were dropped silently, its pods would
seem to serve no traffic. So an invalid Service is an error here, although `joinery plan` just skips it. Ignored objects
that may hide workloads get a hint.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from agent.manifests import YamlDocument
from agent.manifests.validation.did_you_mean import find_most_similar
from agent.manifests.validation.error_messages import ManifestError
from agent.manifests.validation.yaml_parser import YamlSyntaxError
from agent.snapshot import watched_kinds
from agent.snapshot.from_files.conversion import explain_ignored_kind
from agent.snapshot.from_files.decoding_errors import list_decoding_errors
from agent.snapshot.from_files.ignored_kinds import RENDER_COMMANDS, UNREAD_KIND_REASON, may_make_pods
from agent.snapshot.pod_templates import mapping_field
from agent.snapshot.server_defaults import encode_json, with_default_namespace
from agent.wire import WireDecodeError

_TYPO_SIMILARITY: Final = 0.8
"""The minimum similarity, from 0 to 1, of a word and its misspelling."""


def find_service_errors(documents: Iterable[YamlDocument]) -> Iterator[ManifestError]:
    """Yield the errors of the Services, and of objects that were meant to be Services."""
    for document in documents:
        if (document.api_version, document.kind) == ("v1", "Service"):
            try:
                for path, message in _errors_of_service(document):
                    yield document.error_at(path, message)
            except (WireDecodeError, YamlSyntaxError) as error:
                yield document.error_at("", str(error))
        elif document.api_version and not _is_custom_resource(document) and document.kind.lower() == "service":
            yield document.error_at("", "a Service has apiVersion: v1 and kind: Service")


def _is_custom_resource(document: YamlDocument) -> bool:
    """Return whether the API group is a domain name. Such a group may have its own kind Service, as Knative does."""
    return "." in document.group


def _errors_of_service(document: YamlDocument) -> Sequence[tuple[str, str]]:
    """Return the path and the message of each error, including a misspelled ``selector``."""
    raw = encode_json(with_default_namespace(document.obj))
    if errors := list_decoding_errors(raw, watched_kinds.SERVICES.decode):
        return errors

    spec = mapping_field(document.obj, "spec")
    if "selector" in spec:
        return []
    misspelled_field = find_most_similar("selector", map(str, spec), _TYPO_SIMILARITY)
    if not misspelled_field:
        return []  # a Service without a selector is valid
    return [(f"spec.{misspelled_field}", "unknown field (did you mean selector?)")]


def ignored_hints(ignored: Iterable[YamlDocument]) -> Iterator[str]:
    """Yield messages on the ignored objects that are misspelled, only point at other manifests, or may create pods."""
    documents_by_reason: defaultdict[str, list[YamlDocument]] = defaultdict(list)
    pod_creators: list[YamlDocument] = []
    for document in ignored:
        reason = _fixable_reason(document)
        if reason is not None:
            documents_by_reason[reason].append(document)
        elif may_make_pods(document):
            pod_creators.append(document)

    for reason, documents in documents_by_reason.items():
        verb = "are" if len(documents) > 1 else "is"
        yield f"{_describe(documents)} {verb} ignored: {reason}"
    if pod_creators:
        yield (
            f"the pods of {_describe(pod_creators)} are not known from the files alone; once those pods run in the "
            "cluster, run this command without -f"
        )


def _describe(documents: Sequence[YamlDocument]) -> str:
    """Return the kind and name of a single object, or the number of each kind: ``Cluster (81), Rollout (22)``."""
    if len(documents) == 1:
        return f"{documents[0].kind} {documents[0].name}".strip()
    count_by_kind = Counter(document.kind for document in documents)
    return ", ".join(f"{kind} ({count})" for kind, count in sorted(count_by_kind.items()))


def _fixable_reason(document: YamlDocument) -> str | None:
    """Return what the user has to change so that the object is read, or None if it is simply of another kind."""
    if command := RENDER_COMMANDS.get((document.group, document.kind)):
        return (
            "this kind only refers to other manifests; to include their workloads, render them first, for example: "
            f"`{command} | joinery workloads -f -`"
        )
    reason = explain_ignored_kind(document.kind, document.api_version)
    if reason != UNREAD_KIND_REASON:
        return reason
    # Service is not among the kinds that ``explain_ignored_kind`` suggests.
    if not _is_custom_resource(document) and find_most_similar(document.kind, ["Service"], _TYPO_SIMILARITY):
        return "there is no such kind (did you mean Service?)"
    return None
