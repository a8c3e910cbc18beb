"""Formats the headroom proposals of `joinery report`, as text and as JSON.

Headroom is spare capacity that a NodePool keeps ready, so that new pods need not wait for an instance to boot. To
propose an amount, Joinery replays the recorded pods once as they were (the *baseline*), and once for each size of
headroom (a *trial*). This module shows each trial's waits and cost, and the annotation that applies the best one.
"""

import json
from collections.abc import Iterator, Sequence

from agent.core.forecast.history_replay.headroom_proposals import (
    MIN_AVOIDED_SHARE,
    WARM_UP,
    HeadroomProposal,
    HeadroomTrial,
)
from agent.core.forecast.history_replay.replay_records import ReplayResult
from agent.model import names
from agent.model.kubernetes import Headroom, NodePool
from agent.model.quantity import format_resources
from agent.model.reasons import format_duration, pluralize
from agent.model.times import rfc3339
from agent.report.formatting.columns import align_columns
from agent.report.formatting.json_output import Json, nano_usd_to_dollars
from agent.report.formatting.money_and_units import percent
from agent.report.records.daily_costs import DAY
from agent.report.records.replay_comparison import format_replay_heading


def format_headroom_annotation(pool: NodePool, added: Headroom) -> str:
    """Return the YAML value of the pool's headroom annotation: its existing entries, followed by ``added``."""
    entries = [*pool.headroom, added]
    return "".join(f"- {_entry_yaml(entry)}\n" for entry in entries)


def _entry_yaml(headroom: Headroom) -> str:
    """Return one entry of the annotation, such as ``{replicas: 3, requests: {cpu: 1}}``. Users paste it as it is."""
    fields = f"replicas: {headroom.replicas}, requests: {_requests_yaml(headroom)}"
    if headroom.schedule is not None:
        total_minutes = (headroom.duration_seconds or 0) // 60
        hours, minutes = divmod(total_minutes, 60)
        window = f"{hours}h{minutes}m" if minutes else f"{hours}h"
        fields += f", schedule: {json.dumps(headroom.schedule)}, duration: {window}"
    return "{" + fields + "}"


def _requests_yaml(headroom: Headroom) -> str:
    quantities = format_resources(headroom.requests)
    fields = [f"{resource}: {quantity}" for resource, quantity in quantities.items() if resource != "pods"]
    return "{" + ", ".join(fields) + "}"


def _size_text(headroom: Headroom) -> str:
    """Format the size of the headroom, such as ``3 x {cpu: 1, memory: 2Gi}``."""
    return f"{headroom.replicas} x {_requests_yaml(headroom)}"


def format_headroom_lines(baseline: ReplayResult, proposals: Sequence[HeadroomProposal]) -> Iterator[str]:
    """Yield the text of the report: the baseline's waits, and for each pool a table of its trials and the advice."""
    yield format_replay_heading(baseline)
    if not baseline.arrivals:
        yield (
            "  No headroom is proposed, because no pod was created after the first "
            f"{format_duration(WARM_UP.total_seconds())} of this period. Try a longer period with --since."
        )
        return

    source = "the measured" if baseline.start_times.is_measured else "an estimated"
    yield (
        f"  With {source} {format_duration(baseline.start_times.default_seconds)} to start a new node, "
        f"{baseline.wait_stats}."
    )
    never_scheduled = sum(1 for arrival in baseline.arrivals if arrival.pool is None)
    if never_scheduled:
        pods = pluralize(never_scheduled, "pod")
        yield (
            f"  {pods} got no node at all in this replay, so headroom would not help; to see why pods are pending "
            "now: `joinery pending`."
        )

    if not proposals:
        yield "Pods rarely wait for a new node in any NodePool, so no headroom is proposed."
        return
    for proposal in proposals:
        yield ""
        yield from _trial_table(baseline, proposal)
        yield ""
        yield from _advice_lines(proposal)

    covers_about_a_week = baseline.ended - baseline.began >= 6 * DAY
    if not covers_about_a_week:
        yield "\nMonthly costs are extrapolated from this period. For a better estimate, replay a week: --since 168h"


def _trial_table(baseline: ReplayResult, proposal: HeadroomProposal) -> Iterator[str]:
    window_seconds = proposal.trials[0].headroom.duration_seconds  # all trials of a pool have the same daily window
    window = f", for {format_duration(window_seconds)} a day" if window_seconds else ""
    subject = "More headroom" if proposal.pool.headroom else "Headroom"
    yield f"{subject} in NodePool {proposal.pool.name}{window}:"

    rows = [("HEADROOM", "PODS THAT WAIT", "TOTAL WAIT", "PER MONTH", "BILL")]
    rows.append(("current", *_wait_cells(baseline), "", ""))
    for trial in proposal.trials:
        extra_cost = f"+{_monthly_cost(trial)}"
        rows.append(
            (_size_text(trial.headroom), *_wait_cells(trial.result), extra_cost, f"{trial.added_bill_share:+.0%}")
        )
    for line in align_columns(rows):
        yield f"  {line}"


def _wait_cells(replay: ReplayResult) -> tuple[str, str]:
    """Return two table cells: how many pods waited, and their total waiting time."""
    waits = replay.wait_stats
    return f"{waits.waited} of {waits.pods}", format_duration(waits.total_seconds)


def _monthly_cost(trial: HeadroomTrial) -> str:
    return f"${nano_usd_to_dollars(trial.monthly_nano_usd):,.0f}"


def _advice_lines(proposal: HeadroomProposal) -> Iterator[str]:
    """Yield the recommended headroom with the YAML that applies it, or why none is recommended."""
    best = proposal.best
    if best is None:
        # A trial that avoids enough waiting can only have been rejected for its cost.
        would_help = any(trial.avoided_share >= MIN_AVOIDED_SHARE for trial in proposal.trials)
        objection = "is expensive for" if would_help else "does little for"
        yield f"Headroom {objection} these pods, so none is proposed."
        return

    price = f"for about {_monthly_cost(best)} a month" if best.monthly_nano_usd > 0 else "at no extra cost"
    size = _size_text(best.headroom)
    yield f"Headroom for {size} would have cut this NodePool's wait time by {percent(best.avoided_share)}, {price}."
    yield f"To reserve it, add this to NodePool {proposal.pool.name}:\n"
    yield f"metadata:\n  annotations:\n    {names.HEADROOM}: |"
    for line in format_headroom_annotation(proposal.pool, best.headroom).splitlines():
        yield f"      {line}"


def build_headroom_json(baseline: ReplayResult, proposals: Sequence[HeadroomProposal]) -> Json:
    """Return the baseline and all trials as JSON, with prices in dollars."""
    trials = []
    for proposal in proposals:
        trials += [_trial_json(proposal, trial) for trial in proposal.trials]
    return {
        "from": rfc3339(baseline.began),
        "to": rfc3339(baseline.ended),
        "bootSeconds": float(baseline.start_times.default_seconds),
        "bootIsMeasured": baseline.start_times.is_measured,
        "cost": nano_usd_to_dollars(baseline.nano_usd),
        "waits": baseline.wait_stats,
        "trials": trials,
    }


def _trial_json(proposal: HeadroomProposal, trial: HeadroomTrial) -> Json:
    return {
        "nodePool": proposal.pool.name,
        "annotation": format_headroom_annotation(proposal.pool, trial.headroom),
        "waits": trial.result.wait_stats,
        "cost": nano_usd_to_dollars(trial.result.nano_usd),
        "extraPerMonth": nano_usd_to_dollars(trial.monthly_nano_usd),
        "proposed": trial is proposal.best,
    }
