"""Words the amounts and sentences that several outputs of `joinery cost` share.

The screen (``advice_text``) and the comments of a step's script (``step_script``) describe the same step, and must not
disagree. A *step* is an edit, such as allowing spot, with the *fixed workers* (nodes that Joinery did not launch) that
can then be removed. Its ``removal`` has those workers (``nodes``) and their replacements (``launches``).
"""

from collections.abc import Iterator
from typing import Final

from agent.core.consolidation.pods_without_requests import ASSUMED_MEMORY_BYTES
from agent.core.forecast.effects_on_workloads import assess_workloads
from agent.core.forecast.fixed_workers.full_node_taint_check import describe_full_workers
from agent.core.forecast.fixed_workers.keep_reasons import KeepCause
from agent.core.forecast.fixed_workers.measured_usage import MIB, find_underestimated_pods
from agent.core.forecast.fixed_workers.node_topology import certain_zone, zone_of
from agent.core.state.cluster import ClusterState
from agent.core.state.state_nodes import state_nodes_of
from agent.model.reasons import pluralize
from agent.report import status_document
from agent.report.costs import effect_of_commitments_text
from agent.report.costs.advice import (
    SavingStep,
)
from agent.report.costs.cost_report import CostReport
from agent.report.costs.effect_of_commitments import (
    InvoiceEffect,
)
from agent.report.formatting.json_output import nano_usd_to_dollars

WIDTH: Final = 100
"""The default width of the screen, in characters."""


def format_monthly(per_hour: float) -> str:
    """Format a price in dollars per hour as whole dollars per month, such as ``$1,234``."""
    return f"${per_hour * status_document.HOURS_PER_MONTH:,.0f}"


def format_monthly_nano(nano_usd: int) -> str:
    """Format a price in nano-dollars per hour as whole dollars per month."""
    return format_monthly(nano_usd_to_dollars(nano_usd))


def saving_qualifier(report: CostReport, effect: InvoiceEffect) -> str:
    """Return the words before an uncertain saving, with a trailing space, or "" if the saving is certain."""
    if effect_of_commitments_text.has_notable_credits(effect):
        return "at most "  # the CPU credits of T instances are not subtracted from the saving
    return "about " if report.pods_with_assumed_memory else ""


def more_if_first_saves(report: CostReport) -> str:
    """Return " more" if the first step saves, so that other savings come on top of it, and else "".

    Unlike ``report.has_first_saving``, this does not count a saving that suspected data blocks.
    """
    return " more" if report.saves(report.advice.first) else ""


def edits_phrase(step: SavingStep) -> str:
    """Return a phrase for the step's edits. If it edits no workload, it raises an EC2NodeClass's reserved memory."""
    workload_count = len(step.edit.changed_workload_uids)
    return f"edits to {pluralize(workload_count, 'workload')}" if workload_count else "more reserved memory"


def assumed_memory_note(report: CostReport) -> Iterator[str]:
    """Yield a sentence about the pods whose memory is only assumed, if there are any."""
    pod_count = len(report.pods_with_assumed_memory)
    if pod_count:
        each = " each" if pod_count > 1 else ""
        amount = f"{ASSUMED_MEMORY_BYTES // MIB} MiB{each}"
        yield f"This assumes {amount} for {pluralize(pod_count, 'pod')} without a memory request."


def unused_commitment_notes(effect: InvoiceEffect) -> list[str]:
    """Return a sentence for each commitment that would be used less after the step."""
    return [f"Afterwards, {fragment}." for fragment in effect_of_commitments_text.describe_unused_commitments(effect)]


def full_workers_note(report: CostReport, step: SavingStep) -> Iterator[str]:
    """Yield at most one sentence about fixed workers whose memory is full.

    The daemon normally taints those, to keep further pods off them. The sentence names the ones that remain after the
    step, or says why the daemon does not taint them, if that reduces the saving.
    """
    facts = step.edit.facts
    if facts.lacks_metrics_api:
        return  # the screen has a paragraph on metrics-server instead
    if step.removal.nodes and (
        fragment := describe_full_workers(step.edit.snapshot, facts.measured, step.removal.nodes)
    ):
        yield f"{fragment[0].upper()}{fragment[1:]}."
    elif reason := facts.measured.why_untainted:
        is_saving_reduced = step.has_declared_needs or step.removal.kept_for(KeepCause.MEMORY_OR_SPREAD)
        if is_saving_reduced and find_underestimated_pods(report.snapshot, facts.measured):
            yield f"Only memory requests can keep pods off workers that are low on memory, because {reason}."


def describe_remaining_workers(report: CostReport, step: SavingStep) -> str:
    """Return a sentence that says how many workers remain after the step, and in how many zones."""
    snapshot = report.snapshot
    terminating: set[str] = set()
    for state_node in state_nodes_of(ClusterState.of(snapshot)):
        if state_node.claim and state_node.is_being_removed:
            terminating.update(state_node.names)
    remaining = report.workers_in_use - terminating - set(step.removal.nodes)

    zones = {zone_of(snapshot, node) for node in snapshot.nodes if node.name in remaining}
    zones.update(certain_zone(launch) for launch in step.removal.launches)
    zones.discard("")  # an unknown zone may be one of the others
    in_zones = f" in {len(zones)} zones" if len(zones) > 1 else ""
    worker_count = len(remaining) + len(step.removal.launches)
    return f"You would then have {pluralize(worker_count, 'worker')}{in_zones}."


def find_interrupted_workloads(report: CostReport, step: SavingStep) -> list[str]:
    """Return the workloads on the removed workers that are down until their replacement pods have started."""
    nodes = step.removal.nodes
    assessments = assess_workloads(
        report.snapshot, lambda pod: pod.node_name in nodes and pod.restart_policy == "Always"
    )
    return sorted(assessment.workload.key for assessment in assessments if assessment.has_downtime)
