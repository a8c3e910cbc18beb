"""Formats what happens to workloads when their nodes are disrupted: as a table, a paragraph, warnings or JSON.

Before users let Joinery replace nodes, they need to know which workloads would have downtime, and which would block
their nodes. The table and the JSON are for `joinery workloads`, the paragraph is for `joinery explain`, and the
warnings are for commands that replace nodes.

The input is one ``WorkloadAssessment`` per workload. It has two effects, ``on_consolidation`` and ``on_drift``, each
with an outcome, a cause and advice. It has a ``mark_disposable_command`` only if the workload seems to have data that
an eviction would lose.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from agent.core.disruption.effects_on_pods import MoveEffect, PodOutcome
from agent.core.draining.workloads.downtime_causes import DowntimeCause
from agent.core.draining.workloads.pod_storage import DataLocation
from agent.core.forecast.effects_on_workloads import WorkloadAssessment
from agent.model.messages.command_markup import strip_command_markup
from agent.model.messages.instructions import wrap_message
from agent.model.messages.quoting import printable
from agent.model.names import DO_NOT_DISRUPT
from agent.report.formatting.columns import COLUMN_GAP, align_columns
from agent.report.formatting.json_output import Json

WIDTH: Final = 100
"""The greatest width of running text, in characters."""
_HEADINGS: Final = ("PODS", "CONSOLIDATION", "DRIFT", "DATA", "WHY")
_MIN_NAME_WIDTH: Final = 24
_UNSEEN_DATA: Final = f'unknown: eviction erases its memory and files. {DO_NOT_DISRUPT}: "true" prevents eviction.'
_OUTCOME_EXPLANATIONS: Final = {
    PodOutcome.RESTARTED: "it is down until its replacement pod has started",
    PodOutcome.STAYS: "it blocks the removal of its node, which still costs money",
    PodOutcome.FINISHES: "Joinery waits for the pod to complete",
    PodOutcome.HANDED_OVER: "its replacement pod is ready before the old pod stops",
    PodOutcome.IN_TURN: "its replicas are evicted gradually",
}
"""The legend, in its order. An outcome without an entry appears in the table unexplained."""


class DowntimeGroup(NamedTuple):
    """A warning about the workloads that have downtime for the same cause, with advice or ""."""

    message: str
    advice: str


class _LegendEntry(NamedTuple):
    word: str
    explanation: str
    advice: str = ""


# The table of `joinery workloads -o wide`


def table(assessments: Sequence[WorkloadAssessment], width: int | None) -> list[str]:
    """Return a row for each workload, a legend, and any commands that mark data as disposable.

    ``width`` is that of the terminal, or None if the output does not go to one.
    """
    lines = _rows(assessments, width)
    lines += _legend(assessments, min(width or WIDTH, WIDTH))

    command_lines: list[str] = []
    for assessment in assessments:
        if assessment.mark_disposable_command:
            command_lines += wrap_message(str(assessment.mark_disposable_command), width, "  ", "  ")
    if command_lines:
        lines += ["", "TO MARK DATA AS DISPOSABLE", *command_lines]
    return lines


def _rows(assessments: Sequence[WorkloadAssessment], width: int | None) -> list[str]:
    """Return the table's heading and rows. Users copy names, so a long one is not cut, but gets its own line."""
    names = ["WORKLOAD", *(printable(assessment.workload.key) for assessment in assessments)]
    other_columns = align_columns([_HEADINGS, *(_cells(assessment) for assessment in assessments)])
    other_width = max(len(row) for row in other_columns)
    max_name_width = max(_MIN_NAME_WIDTH, (width or WIDTH) - len(COLUMN_GAP) - other_width)
    name_width = max(len(name) for name in names if len(name) <= max_name_width or width is None)

    lines = []
    for name, row in zip(names, other_columns, strict=True):
        if len(name) <= name_width:
            lines.append(name.ljust(name_width) + COLUMN_GAP + row)
        else:
            lines += [name, " " * name_width + COLUMN_GAP + row]
    return lines


def _cells(assessment: WorkloadAssessment) -> tuple[str, ...]:
    return (
        str(len(assessment.pods)),
        assessment.on_consolidation.outcome,
        assessment.on_drift.outcome,
        _data_word(assessment.data),
        assessment.cause.code,
    )


def _legend(assessments: Sequence[WorkloadAssessment], width: int) -> Iterator[str]:
    """Yield the lines that explain the words which occur in the table. Advice is spelled out only the first time."""
    entries_by_heading = {
        "CONSOLIDATION, DRIFT": _outcome_entries(assessments),
        "DATA": _data_entries(assessments),
        "WHY": _cause_entries(assessments),
    }
    first_word_by_advice: dict[str, str] = {}
    for heading, entries in entries_by_heading.items():
        if entries:
            yield ""
            yield heading
        for entry in entries:
            text = as_sentence(entry.explanation)
            if entry.advice:
                first_word = first_word_by_advice.setdefault(entry.advice, entry.word)
                if first_word == entry.word:
                    text += f" {as_sentence(entry.advice)}"
                else:
                    text += f' See "{first_word}" for the fix.'
            label = f"  {entry.word:14}"
            yield from wrap_message(text, width, label, " " * len(label))


def _outcome_entries(assessments: Sequence[WorkloadAssessment]) -> list[_LegendEntry]:
    present = {assessment.on_consolidation.outcome for assessment in assessments}
    present |= {assessment.on_drift.outcome for assessment in assessments}
    return [_LegendEntry(str(outcome), text) for outcome, text in _OUTCOME_EXPLANATIONS.items() if outcome in present]


def _data_entries(assessments: Sequence[WorkloadAssessment]) -> list[_LegendEntry]:
    present = {assessment.data for assessment in assessments}
    entries = []
    for data in DataLocation:
        if data in present:
            explanation = data.explanation
            if data is DataLocation.EMPTY_DIR:
                explanation += f": {_empty_dirs(assessments)}"
            entries.append(_LegendEntry(_data_word(data), explanation, data.advice))
    return entries


def _cause_entries(assessments: Sequence[WorkloadAssessment]) -> list[_LegendEntry]:
    advice_by_cause: dict[DowntimeCause, str] = {}
    for assessment in assessments:
        cause = assessment.cause
        if not cause.code:
            continue  # a harmless cause, whose cell is empty
        if cause not in advice_by_cause:
            advice_by_cause[cause] = assessment.effect.advice
        elif advice_by_cause[cause] != assessment.effect.advice:
            advice_by_cause[cause] = "the fix depends on the workload; to see it, use -v without -o wide"
    return [_LegendEntry(cause.code, cause.explanation, advice) for cause, advice in advice_by_cause.items()]


def _empty_dirs(assessments: Iterable[WorkloadAssessment]) -> str:
    """Return a phrase for the emptyDirs that may hold data. If there are several, each is followed by its workloads."""
    workloads_by_volume: dict[str, list[str]] = defaultdict(list)
    for assessment in assessments:
        if assessment.data is DataLocation.EMPTY_DIR:
            workloads_by_volume[printable(assessment.sign_of_data)].append(printable(assessment.workload.key))
    if len(workloads_by_volume) == 1:
        return next(iter(workloads_by_volume))
    return " and ".join(f"{volume} ({', '.join(workloads)})" for volume, workloads in workloads_by_volume.items())


def _data_word(data: DataLocation) -> str:
    """Return the word for where a workload's data is, with a question mark if that is a guess."""
    return f"{data.code}?" if data.is_lost_on_eviction else data.code


def as_sentence(fragment: str) -> str:
    """Return a message fragment, which must not be empty, with a capital letter and a period."""
    return f"{fragment[0].upper()}{fragment[1:].removesuffix('.')}."


# The paragraph of `joinery explain`


def paragraph(assessment: WorkloadAssessment, width: int | None) -> list[str]:
    """Return lines that say what consolidation and drift do to one workload, and where its data is."""
    consolidation = assessment.on_consolidation
    drift = assessment.on_drift
    is_same_effect = consolidation.outcome is drift.outcome and consolidation.cause is drift.cause
    evidence = f" It has {assessment.sign_of_data}." if assessment.sign_of_data else ""

    if assessment.mark_disposable_command and is_same_effect and drift.outcome is PodOutcome.STAYS:
        text = (
            f"It blocks node removal, because {drift.cause.explanation}.{evidence} "
            "Put data that you need on a network volume."
        )
        return [
            *wrap_message(text, width),
            *wrap_message(f"If it is only a cache: {assessment.mark_disposable_command}", width),
        ]

    drift_has_own_advice = drift.advice not in {"", consolidation.advice}
    if is_same_effect and not drift_has_own_advice:
        drift_text = "the same"
    else:
        drift_text = _effect_text(drift, with_advice=drift_has_own_advice)
    text_by_label = {
        "consolidation": _effect_text(consolidation, with_advice=bool(consolidation.advice)),
        "drift": drift_text,
        "data": _data_text(assessment, evidence),
    }

    lines = ["Effects of disruption, if it runs on one of Joinery's nodes:"]
    for label, text in text_by_label.items():
        prefix = f"  {label:15}"
        lines += wrap_message(text, width, prefix, " " * len(prefix))
    return lines


def _effect_text(effect: MoveEffect, *, with_advice: bool) -> str:
    advice = f". {as_sentence(effect.advice)}" if with_advice else ""
    return f"{effect.outcome}: {effect.cause.explanation}{advice}"


def _data_text(assessment: WorkloadAssessment, evidence: str) -> str:
    """Return where the workload's data is, followed by the ``evidence`` for that and by advice."""
    data = assessment.data
    if data is DataLocation.UNKNOWN and assessment.data_advice:  # no advice means that do-not-disrupt is set already
        return _UNSEEN_DATA

    advice = ""
    if assessment.mark_disposable_command:
        advice = f"To mark it as disposable: {assessment.mark_disposable_command}"
    elif assessment.data_advice:
        advice = as_sentence(assessment.data_advice)
    return f"{_data_word(data)}: {data.explanation}.{evidence} {advice}".strip()


# Warnings before nodes are replaced


def group_downtime(assessments: Iterable[WorkloadAssessment]) -> Iterator[DowntimeGroup]:
    """Yield a warning for each cause of downtime during drift or `joinery replace`, which names all its workloads."""
    interrupted = (assessment for assessment in assessments if assessment.has_downtime)
    for effect, group in _by_drift_effect(interrupted).items():
        yield DowntimeGroup(
            f"eviction would cause downtime for {join_workload_names(group)}: {effect.cause.explanation}", effect.advice
        )


def downtime_warnings(assessments: Sequence[WorkloadAssessment]) -> list[str]:
    """Return each warning of ``group_downtime`` as one line."""
    return [_join_fragments(warning.message, warning.advice) for warning in group_downtime(assessments)]


def blocker_warnings(assessments: Iterable[WorkloadAssessment]) -> Iterator[str]:
    """Yield a line for each cause for which workloads block the replacement of their nodes."""
    blocking = (assessment for assessment in assessments if assessment.on_drift.outcome is PodOutcome.STAYS)
    for effect, group in _by_drift_effect(blocking).items():
        problem = f"node removal is blocked by {join_workload_names(group)}: {effect.cause.explanation}"
        yield _join_fragments(problem, effect.advice, _disposable_advice(group))


def _by_drift_effect(assessments: Iterable[WorkloadAssessment]) -> dict[MoveEffect, list[WorkloadAssessment]]:
    groups: dict[MoveEffect, list[WorkloadAssessment]] = defaultdict(list)
    for assessment in assessments:
        groups[assessment.on_drift].append(assessment)
    return groups


def _join_fragments(*fragments: str) -> str:
    return "; ".join(fragment for fragment in fragments if fragment)


def _disposable_advice(assessments: Iterable[WorkloadAssessment]) -> str:
    """Return a fragment with the commands that mark the workloads' data as disposable, or "" if there are none."""
    commands = " and ".join(
        str(assessment.mark_disposable_command) for assessment in assessments if assessment.mark_disposable_command
    )
    return f"to mark the data as disposable: {commands}" if commands else ""


def join_workload_names(assessments: Iterable[WorkloadAssessment]) -> str:
    """Return the names of all the workloads, with each kind once, as in "Deployment a/b, a/c and Job a/d"."""
    keys_by_kind: dict[str, list[str]] = defaultdict(list)
    for workload in sorted(assessment.workload for assessment in assessments):
        keys_by_kind[workload.kind].append(workload.key)
    return " and ".join(f"{kind} {', '.join(keys)}" for kind, keys in sorted(keys_by_kind.items()))


# JSON


def document(assessment: WorkloadAssessment) -> Json:
    """Return one workload's entry in the JSON. Users' programs read the keys, so do not rename any."""
    data = assessment.data
    return {
        **assessment.workload._asdict(),
        "pods": len(assessment.pods),
        "saving": _effect_json(assessment.on_consolidation),
        "upgrade": _effect_json(assessment.on_drift),
        "data": {
            "where": data.code,
            # This says whether the user allows the loss. It is not ``DataLocation.is_lost_on_eviction``.
            "mayBeLost": None if data is DataLocation.UNKNOWN else data is DataLocation.DISPOSABLE,
            "guessedFrom": assessment.sign_of_data,
            "message": data.explanation,
            "remedy": strip_command_markup(assessment.data_advice),
        },
    }


def _effect_json(effect: MoveEffect) -> Json:
    cause = effect.cause
    return {
        "outcome": effect.outcome,
        "cause": cause.code,
        "message": cause.explanation,
        "remedy": strip_command_markup(effect.advice),
    }
