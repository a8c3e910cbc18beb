"""Words the tables in which `joinery cost` lists the further steps, so that a user can weigh saving against trade-off.

A *step* is an edit, such as allowing spot, with the *fixed workers* (nodes that Joinery did not launch) that can then
be removed. The *first* step changes as little as possible. The *further* steps are alternatives that build on it, so
each row shows what a step saves beyond the first. A step is *postponed* if it saves nothing until a *commitment*, a
Reserved Instance or a Savings Plan, expires. Amounts are in nano-dollars per hour.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from agent.core.forecast.fixed_workers.cost_reduction_steps import OPEN_HOURS_PER_WEEK
from agent.model.messages.quoting import shell_quote
from agent.model.reasons import pluralize
from agent.report.costs import effect_of_commitments_text
from agent.report.costs.advice import (
    ADDRESSES,
    CLOSE,
    CONTROL_PLANE,
    DECLARE,
    FAMILIES,
    GRAVITON,
    SHARE,
    SPOT,
    SavingStep,
)
from agent.report.costs.closing_hours import closing_time_zone
from agent.report.costs.cost_report import CostReport
from agent.report.costs.effect_of_commitments import (
    are_credits_notable,
)
from agent.report.costs.shared_phrases import edits_phrase, format_monthly_nano, more_if_first_saves
from agent.report.formatting.columns import align_columns
from agent.report.plans.cpu_credits import CpuCreditCost

_MAX_NAMED_FAMILIES: Final = 2
_STEP_HEADINGS: Final = ("SAVES", "STEP", "WHAT CHANGES", "TRADE-OFF")


class _StepWords(NamedTuple):
    """How the table of further steps describes a step."""

    change: str
    precondition: str


_WORDS_BY_STEP: Final = {
    DECLARE: _StepWords("smaller nodes", "requests, spread constraints"),
    SHARE: _StepWords("share tainted workers", "no dedicated nodes"),
    FAMILIES: _StepWords("related families", "one line in each NodePool"),
    ADDRESSES: _StepWords("fewer workers", "redirect their traffic"),
    CONTROL_PLANE: _StepWords("fewer workers", "apps compete with etcd"),
    GRAVITON: _StepWords("Graviton", "arm64 images"),
    SPOT: _StepWords("spot for stateless pods", "interruptions"),
    CLOSE: _StepWords("shut down at night", f"up only {OPEN_HOURS_PER_WEEK} hours a week"),
}
"""Every step in ``advice.further`` needs an entry here."""


def further_steps_paragraph(report: CostReport) -> Iterator[str]:
    """Yield the tables of further steps, with what each saves beyond the first step."""
    baseline = report.first_effect
    steps = report.saving_steps
    if not steps:
        return

    more = more_if_first_saves(report)
    end_dates = (report.effect(step).beyond(baseline).until for step in steps)
    earliest_end = min((day for day in end_dates if day is not None), default=None)
    until = f" until {earliest_end}" if earliest_end is not None else ""

    if standalone_steps := [step for step in steps if not step.needs_addresses]:
        yield f"Each step alone would save this much{more} a month{until}. The savings overlap."
        yield from _steps_table(report, standalone_steps)
    if dependent_steps := [step for step in steps if step.needs_addresses]:
        yield f"If you also redirect traffic from the workers' addresses, each saves this much{more} in total{until}:"
        yield from _steps_table(report, dependent_steps)

    if credits_by_step := _notable_credits_by_step(report, steps):
        yield effect_of_commitments_text.describe_credits_by_step(credits_by_step)
    if blocked := report.advice.unreplaceable_nodes:
        yield (
            f"Replacement is blocked for {pluralize(len(blocked), 'node')}, so no saving is counted there. To see why:"
        )
        yield f"`joinery explain node/{shell_quote(min(blocked))}`"


def _steps_table(report: CostReport, steps: Iterable[SavingStep]) -> list[str]:
    rows = []
    for step in steps:
        gain = format_monthly_nano(report.gain_over_first(step))
        rows.append((gain, step.name, _change_cell(report, step), _precondition_cell(step)))
    return [f"  {line}" for line in align_columns([_STEP_HEADINGS, *rows])]


def _change_cell(report: CostReport, step: SavingStep) -> str:
    """Return a few words on what the step changes, with details of this cluster where there are any."""
    removal = step.removal
    change = _WORDS_BY_STEP[step.name].change
    if step.name == SHARE and removal.nodes:
        workers_before = len(report.workers_in_use)
        workers_after = workers_before - len(removal.nodes) + len(removal.launches)
        return f"{workers_before} workers become {workers_after}"

    if step.name in {FAMILIES, GRAVITON} and removal.launches:
        old_families = {_family(launch.instance_type) for launch in report.advice.first.removal.launches}
        old_families |= {_family(node.instance_type) for node in report.workers}
        new_families = sorted({_family(launch.instance_type) for launch in removal.launches} - old_families)
        if new_families:
            return f"{change} ({', '.join(new_families[:_MAX_NAMED_FAMILIES])})"

    if step.name == CLOSE:
        time_zones = {closing_time_zone(pool, report.time_zone) for pool in report.snapshot.pools}
        if len(time_zones) == 1 and "" not in time_zones:
            return f"{change} ({time_zones.pop()})"

    return change


def _family(instance_type: str) -> str:
    return instance_type.partition(".")[0]


def _precondition_cell(step: SavingStep) -> str:
    """Return a few words on what the user must do or accept for the step."""
    precondition = _WORDS_BY_STEP[step.name].precondition
    if step.edit.changed_workload_uids or step.has_declared_needs:
        return f"{precondition}; {edits_phrase(step)}"
    return precondition


def _notable_credits_by_step(report: CostReport, steps: Iterable[SavingStep]) -> dict[str, CpuCreditCost]:
    """Return, by step name, what CPU credits cost beyond the first step, where that is a notable part of the gain."""
    baseline = report.first_effect
    credits_by_step = {}
    for step in steps:
        effect = report.effect(step)
        added_cost = effect.credits.nano_usd - baseline.credits.nano_usd
        if are_credits_notable(added_cost, effect.saving - baseline.saving):
            least_certain_basis = max(effect.credits.basis, baseline.credits.basis)
            credits_by_step[step.name] = CpuCreditCost(added_cost, least_certain_basis)
    return credits_by_step


def postponed_steps_paragraph(report: CostReport, is_verbose: bool) -> Iterator[str]:
    """Yield the table of the steps that save nothing while commitments run.

    Without -v the table has only one row, and appears only if no step saves anything now.
    """
    rows = [
        (name, effect_of_commitments_text.describe_saving_over_time(effect))
        for name, effect in report.postponed.items()
    ]
    if not is_verbose:
        if any(report.saves(step) for step in (report.advice.first, *report.advice.further)):
            return
        rows = rows[:1]
    if not rows:
        return

    yield f"These steps save nothing{more_if_first_saves(report)} for now, because they leave commitments unused:"
    headings = ("STEP", "EFFECT BEYOND THE FIRST STEP" if report.saves(report.advice.first) else "EFFECT")
    for line in align_columns([headings, *rows]):
        yield f"  {line}"
