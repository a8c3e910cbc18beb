"""Formats what happens to workloads when their nodes are disrupted: as a table, a paragraph, warnings or JSON.

Before users let Joinery replace nodes, they need to know which workloads would have downtime, and which would block
their nodes. The table and the JSON are for `joinery workloads`, the paragraph is for `joinery explain`, and the
warnings are for commands that replace nodes.

The input is one ``WorkloadAnswer`` per workload. It has two effects: ``saving`` is that of consolidation, and
``upgrade`` is that of drift. Each has an outcome, a cause and advice (``remedy``). If the workload seems to have data
that an eviction would lose, ``give_up`` is the command that marks that data as disposable.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from agent.core.disruption.effects_on_pods import MoveEffect, Outcome
from agent.core.draining.workloads.downtime_causes import Cause
from agent.core.draining.workloads.pod_storage import Data
from agent.core.forecast.effects_on_workloads import WorkloadAnswer
from agent.model.names import DO_NOT_DISRUPT
from agent.model.user_messages import printable, unmarked, wrapped
from agent.report.formatting.columns import GAP, aligned
from agent.report.formatting.json_output import Json

WIDTH: Final = 100
"""The greatest width of running text, in characters."""
_HEADINGS: Final = ("PODS", "CONSOLIDATION", "DRIFT", "DATA", "WHY")
_MIN_NAME_WIDTH: Final = 24
_UNSEEN_DATA: Final = f'unknown: a move empties its memory and files. {DO_NOT_DISRUPT}: "true" keeps it in place.'
_OUTCOME_EXPLANATIONS: Final = {
    Outcome.RESTARTED: "it is down until its new pod has started",
    Outcome.STAYS: "it keeps its node, which you go on paying for",
    Outcome.FINISHES: "its node waits until it has ended",
    Outcome.HANDED_OVER: "its new pod serves before the old one stops",
    Outcome.IN_TURN: "its pods move one after the other",
}


class Harm(NamedTuple):
    """A warning about the workloads that have downtime for the same cause, with advice or ""."""

    message: str
    remedy: str


class _LegendEntry(NamedTuple):
    word: str
    explanation: str
    advice: str = ""


# The table of `joinery workloads -o wide`


def table(assessments: Sequence[WorkloadAnswer], width: int | None) -> list[str]:
    """Return a row for each workload, a legend, and any commands that mark data as disposable.

    ``width`` is that of the terminal, or None if the output does not go to one.
    """
    lines = _rows(assessments, width)
    lines += _legend(assessments, min(width or WIDTH, WIDTH))

    command_lines: list[str] = []
    for assessment in assessments:
        if assessment.give_up:
            command_lines += wrapped(str(assessment.give_up), width, "  ", "  ")
    if command_lines:
        lines += ["", "TO MARK DATA AS DISPOSABLE", *command_lines]
    return lines


def _rows(assessments: Sequence[WorkloadAnswer], width: int | None) -> list[str]:
    """Return the table's heading and rows. Users copy names, so a long one is not cut, but gets its own line."""
    names = ["WORKLOAD", *(printable(assessment.workload.key) for assessment in assessments)]
    other_columns = aligned([_HEADINGS, *(_cells(assessment) for assessment in assessments)])
    other_width = max(len(row) for row in other_columns)
    max_name_width = max(_MIN_NAME_WIDTH, (width or WIDTH) - len(GAP) - other_width)
    name_width = max(len(name) for name in names if len(name) <= max_name_width or width is None)

    lines = []
    for name, row in zip(names, other_columns, strict=True):
        if len(name) <= name_width:
            lines.append(name.ljust(name_width) + GAP + row)
        else:
            lines += [name, " " * name_width + GAP + row]
    return lines


def _cells(assessment: WorkloadAnswer) -> tuple[str, ...]:
    return (
        str(len(assessment.pods)),
        assessment.saving.outcome,
        assessment.upgrade.outcome,
        _data_word(assessment.data),
        assessment.cause.word,
    )


def _legend(assessments: Sequence[WorkloadAnswer], width: int) -> Iterator[str]:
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
            text = sentence(entry.explanation)
            if entry.advice:
                first_word = first_word_by_advice.setdefault(entry.advice, entry.word)
                if first_word == entry.word:
                    text += f" {sentence(entry.advice)}"
                else:
                    text += f' See "{first_word}" for what helps.'
            label = f"  {entry.word:14}"
            yield from wrapped(text, width, label, " " * len(label))


def _outcome_entries(assessments: Sequence[WorkloadAnswer]) -> list[_LegendEntry]:
    present = {assessment.saving.outcome for assessment in assessments}
    present |= {assessment.upgrade.outcome for assessment in assessments}
    return [_LegendEntry(str(outcome), text) for outcome, text in _OUTCOME_EXPLANATIONS.items() if outcome in present]


def _data_entries(assessments: Sequence[WorkloadAnswer]) -> list[_LegendEntry]:
    present = {assessment.data for assessment in assessments}
    entries = []
    for data in Data:
        if data in present:
            explanation = f"{data.why}: {_empty_dirs(assessments)}" if data is Data.EMPTY_DIR else data.why
            entries.append(_LegendEntry(_data_word(data), explanation, data.remedy))
    return entries


def _cause_entries(assessments: Sequence[WorkloadAnswer]) -> list[_LegendEntry]:
    advice_by_cause: dict[Cause, str] = {}
    for assessment in assessments:
        cause = assessment.cause
        if not cause.word:
            continue  # a harmless cause, whose cell is empty
        if cause not in advice_by_cause:
            advice_by_cause[cause] = assessment.effect.remedy
        elif advice_by_cause[cause] != assessment.effect.remedy:
            advice_by_cause[cause] = "what helps depends on the workload, and is shown by -v without -o wide"
    return [_LegendEntry(cause.word, cause.why, advice) for cause, advice in advice_by_cause.items()]


def _empty_dirs(assessments: Iterable[WorkloadAnswer]) -> str:
    """Return a phrase for the emptyDirs that may hold data. If there are several, each is followed by its workloads."""
    workloads_by_volume: dict[str, list[str]] = defaultdict(list)
    for assessment in assessments:
        if assessment.data is Data.EMPTY_DIR:
            workloads_by_volume[printable(assessment.sign_of_data)].append(printable(assessment.workload.key))
    if len(workloads_by_volume) == 1:
        return next(iter(workloads_by_volume))
    return " and ".join(f"{volume} ({', '.join(workloads)})" for volume, workloads in workloads_by_volume.items())


def _data_word(data: Data) -> str:
    """Return the word for where a workload's data is, with a question mark if that is a guess."""
    return f"{data.word}?" if data.may_be_lost else data.word


def sentence(fragment: str) -> str:
    """Return a message fragment, which must not be empty, with a capital letter and a period."""
    return f"{fragment[0].upper()}{fragment[1:].removesuffix('.')}."


# The paragraph of `joinery explain`


def paragraph(assessment: WorkloadAnswer, width: int | None) -> list[str]:
    """Return lines that say what consolidation and drift do to one workload, and where its data is."""
    consolidation = assessment.saving
    drift = assessment.upgrade
    is_same_effect = consolidation.outcome is drift.outcome and consolidation.cause is drift.cause
    evidence = f" It has {assessment.sign_of_data}." if assessment.sign_of_data else ""

    if assessment.give_up and is_same_effect and drift.outcome is Outcome.STAYS:
        text = f"It keeps its node, because {drift.cause.why}.{evidence} Give real data a network volume."
        return [*wrapped(text, width), *wrapped(f"If it is only a cache: {assessment.give_up}", width)]

    drift_has_own_advice = drift.remedy not in {"", consolidation.remedy}
    if is_same_effect and not drift_has_own_advice:
        drift_text = "the same"
    else:
        drift_text = _effect_text(drift, with_advice=drift_has_own_advice)
    text_by_label = {
        "consolidation": _effect_text(consolidation, with_advice=bool(consolidation.remedy)),
        "drift": drift_text,
        "data": _data_text(assessment, evidence),
    }

    lines = ["On a node of Joinery's, a move does this to it:"]
    for label, text in text_by_label.items():
        prefix = f"  {label:15}"
        lines += wrapped(text, width, prefix, " " * len(prefix))
    return lines


def _effect_text(effect: MoveEffect, *, with_advice: bool) -> str:
    advice = f". {sentence(effect.remedy)}" if with_advice else ""
    return f"{effect.outcome}: {effect.cause.why}{advice}"


def _data_text(assessment: WorkloadAnswer, evidence: str) -> str:
    """Return where the workload's data is, followed by the ``evidence`` for that and by advice."""
    data = assessment.data
    if data is Data.UNKNOWN and assessment.data_remedy:
        return _UNSEEN_DATA

    advice = ""
    if assessment.give_up:
        advice = f"To mark it as disposable: {assessment.give_up}"
    elif assessment.data_remedy:
        advice = sentence(assessment.data_remedy)
    return f"{_data_word(data)}: {data.why}.{evidence} {advice}".strip()


# Warnings before nodes are replaced


def harms(assessments: Iterable[WorkloadAnswer]) -> Iterator[Harm]:
    """Yield a warning for each cause of downtime during drift or `joinery replace`, which names all its workloads."""
    interrupted = (assessment for assessment in assessments if assessment.is_interrupted)
    for effect, group in _by_drift_effect(interrupted).items():
        yield Harm(f"a move would interrupt {listed(group)}: {effect.cause.why}", effect.remedy)


def warnings(assessments: Sequence[WorkloadAnswer]) -> list[str]:
    """Return each of the ``harms`` as one line."""
    return [_join_fragments(warning.message, warning.remedy) for warning in harms(assessments)]


def blockers(assessments: Iterable[WorkloadAnswer]) -> Iterator[str]:
    """Yield a line for each cause for which workloads block the replacement of their nodes."""
    blocking = (assessment for assessment in assessments if assessment.upgrade.outcome is Outcome.STAYS)
    for effect, group in _by_drift_effect(blocking).items():
        problem = f"a node stays for {listed(group)}: {effect.cause.why}"
        yield _join_fragments(problem, effect.remedy, _disposable_advice(group))


def _by_drift_effect(assessments: Iterable[WorkloadAnswer]) -> dict[MoveEffect, list[WorkloadAnswer]]:
    groups: dict[MoveEffect, list[WorkloadAnswer]] = defaultdict(list)
    for assessment in assessments:
        groups[assessment.upgrade].append(assessment)
    return groups


def _join_fragments(*fragments: str) -> str:
    return "; ".join(fragment for fragment in fragments if fragment)


def _disposable_advice(assessments: Iterable[WorkloadAnswer]) -> str:
    """Return a fragment with the commands that mark the workloads' data as disposable, or "" if there are none."""
    commands = " and ".join(str(assessment.give_up) for assessment in assessments if assessment.give_up)
    return f"to mark it: {commands}" if commands else ""


def listed(assessments: Iterable[WorkloadAnswer]) -> str:
    """Return the names of all the workloads, with each kind once, as in "Deployment a/b, a/c and Job a/d"."""
    keys_by_kind: dict[str, list[str]] = defaultdict(list)
    for workload in sorted(assessment.workload for assessment in assessments):
        keys_by_kind[workload.kind].append(workload.key)
    return " and ".join(f"{kind} {', '.join(keys)}" for kind, keys in sorted(keys_by_kind.items()))


# JSON


def document(assessment: WorkloadAnswer) -> Json:
    """Return one workload's entry in the JSON. Users' programs read the keys, so do not rename any."""
    data = assessment.data
    return {
        **assessment.workload._asdict(),
        "pods": len(assessment.pods),
        "saving": _effect_json(assessment.saving),
        "upgrade": _effect_json(assessment.upgrade),
        "data": {
            "where": data.word,
            # This says whether the user allows the loss. It is not ``Data.may_be_lost``.
            "mayBeLost": None if data is Data.UNKNOWN else data is Data.DISPOSABLE,
            "guessedFrom": assessment.sign_of_data,
            "message": data.why,
            "remedy": unmarked(assessment.data_remedy),
        },
    }


def _effect_json(effect: MoveEffect) -> Json:
    cause = effect.cause
    return {"outcome": effect.outcome, "cause": cause.word, "message": cause.why, "remedy": unmarked(effect.remedy)}
