"""Says what `joinery explain` prints if the cluster has no such object, or if a workload has no pods.

If the daemon's history file ("the record") knows the object, that is no error: ``explain_absence`` introduces its past.
Otherwise ``absence_error`` suggests what the user may have meant. The name of a namespaced object is
``namespace/name``.
"""

from collections.abc import Sequence

import click

from agent.cli.explaining.present import Absent, Explanation
from agent.cli.explaining.target import TARGET_FORMS, Kind
from agent.model.inputs.snapshot import Snapshot
from agent.model.messages.quoting import printable
from agent.model.reasons import pluralize
from agent.report.formatting.json_output import API_VERSION, encode_indented_json
from agent.report.records.object_history import RecordedHistory, describe_gap

_MAX_SUGGESTIONS = 5
"""The most names that a "did you mean" hint lists."""


def explain_absence(absent: Absent, history: RecordedHistory | None) -> Explanation:
    """Explain an object that is in the record, but not in the cluster."""
    state = "Gone"
    message = absent.message
    # A builder is an instance that bakes an AMI. It has no object in the cluster, so without the daemon only the
    # record knows that it runs.
    if absent.kind is Kind.NODE and history is not None and history.has_running_builder(absent.name):
        state = "Builder"
        message = f"instance {absent.name} is a builder (a temporary instance that bakes an AMI), not a node"
    document = {"apiVersion": API_VERSION, "kind": "Explanation", "state": state, "message": message}
    return Explanation(f"{printable(message)}.\n", encode_indented_json(document))


def absence_error(
    absent: Absent, history: RecordedHistory | None, snapshot: Snapshot, *, is_bare_name: bool
) -> click.ClickException:
    """Return the error for an object that neither the cluster nor the record has.

    ``is_bare_name`` means that the user gave no kind, so the name was taken for a node's.
    """
    if absent.name in absent.existing_names:  # a workload without pods
        return click.ClickException(f"{absent.message} to explain")
    if is_bare_name:
        pod_keys: set[str] = {pod.key for pod in snapshot.pods}
        if history is not None:
            pod_keys.update(history.names(Kind.POD))
        if matching_keys := [key for key in pod_keys if key.partition("/")[2] == absent.name]:
            return click.ClickException(f"there is no node {absent.name} (did you mean pod/{min(matching_keys)}?)")

    recorded_names = history.names(absent.kind) if history is not None else ()
    known_names = sorted({*absent.existing_names, *recorded_names})
    message = f"there is no {absent.kind} {absent.name}{_did_you_mean(absent.name, known_names)}"
    if history is not None:
        extent = f"starts at {history.since:%Y-%m-%d %H:%M:%S} UTC"
        if gaps := history.gaps():
            earlier_gaps = f"has {pluralize(len(gaps) - 1, 'earlier gap')} and " if len(gaps) > 1 else ""
            # A start that is also the start of the gap would read as a contradiction.
            start = f"{extent}, but " if gaps[-1].began > history.since else ""
            extent = f"{start}{earlier_gaps}{describe_gap(gaps[-1])}"
        message += f", and Joinery's history has no events for it; the history {extent}"
    if is_bare_name:
        message += f"; for another kind, write {TARGET_FORMS}"
    return click.ClickException(message)


def _did_you_mean(name: str, known_names: Sequence[str]) -> str:
    """Return a hint such as " (did you mean shop/cart?)", or "" if no known name is close.

    The hint lists the first of these that finds anything: the same name in other namespaces, names that start with
    ``NAME-`` (a workload's pods), a similarly spelled name.
    """
    short_name = name.rpartition("/")[2]
    candidates = sorted(other for other in known_names if "/" in other and other.rpartition("/")[2] == short_name)
    if not candidates:
        candidates = sorted(other for other in known_names if other.startswith(f"{name}-"))
    if len(candidates) > 1:
        omitted_count = len(candidates) - _MAX_SUGGESTIONS
        more = f" and {omitted_count} more" if omitted_count > 0 else ""
        return f" (did you mean one of {', '.join(candidates[:_MAX_SUGGESTIONS])}{more}?)"

    from agent.manifests.validation.did_you_mean import suggest_word  # noqa: PLC0415 - slow import, needed only for errors

    suggestion = candidates[0] if candidates else suggest_word(name, known_names)
    return f" (did you mean {suggestion}?)" if suggestion else ""
