"""Words the top of the screen of `joinery cost`: what the workers cost now, and what that figure leaves out.

Users compare the figure with their invoice, so the text says which prices it uses. A *commitment* is a Reserved
Instance or a Savings Plan. A worker is *emptied* if `joinery replace` has drained it.

These lines are printed early, so nothing here may read ``advice.further``, which is slow. ``report.fleet`` is the
status document. Amounts are nano-dollars per hour if they are an int, and dollars per hour if they are a float.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from agent.aws.ebs_and_ipv4_prices import REGION_FACTORS
from agent.model import names
from agent.model.reasons import pluralize
from agent.model.user_messages import UserMessage
from agent.report import status_document, status_problems
from agent.report.costs import effect_of_commitments_text
from agent.report.costs.cost_report import CostReport
from agent.report.costs.effect_of_commitments import (
    effect_of_change,
    price_covered_by_commitments,
)
from agent.report.costs.shared_phrases import format_monthly, format_monthly_nano
from agent.report.formatting.money_and_units import percent
from agent.report.plans.cpu_credits import FleetChange
from agent.report.status.saved_so_far import describe_savings_so_far

EMPTIED_BUT_RUNNING_CODE: Final = "MachinesEmptied"
"""The code of the problem that the instances of emptied workers have not been terminated yet."""
_LABEL_BY_BILL_PART: Final = {"machines": "instances"}
"""The parts of the bill whose name on the screen differs from their name in the JSON."""


def bill_headline(report: CostReport) -> Iterator[str]:
    """Yield what the workers cost now, or nothing if no worker's price is known."""
    fleet = report.fleet
    price_by_part = report.bill
    priced_count = sum(node.price_per_hour is not None for node in report.workers)
    if not priced_count:
        return

    in_region = f" in {fleet.region}" if fleet.region else ""
    if report.extras is None:
        breakdown = ", excluding disks and IP addresses (cost unknown)"
    else:
        breakdown = ": " + ", ".join(
            f"{_LABEL_BY_BILL_PART.get(part, part)} {format_monthly(price)}"
            for part, price in price_by_part.items()
            if price
        )
    verb = "costs" if priced_count == 1 else "cost"
    total = format_monthly(sum(price_by_part.values()))
    yield f"{pluralize(priced_count, 'worker')}{in_region} {verb} {total} a month{breakdown}."
    yield from describe_savings_so_far(fleet)


def bill_notes(report: CostReport, is_verbose: bool) -> Iterator[str]:
    """Yield the rest of the bill's paragraph: which prices it uses, and what it leaves out."""
    priced_workers = [node for node in report.workers if node.price_per_hour is not None]
    if priced_workers:
        qualifiers = _price_qualifiers(report, priced_workers)
        idle_share = sum(node.idle_per_hour for node in priced_workers) / (report.bill["machines"] or 1)
        yield f"These are list prices{qualifiers}. Pods request {percent(1 - idle_share)} of the capacity."

        control_plane = [node for node in report.fleet.nodes if names.CONTROL_PLANE in node.labels]
        control_plane_price = sum(node.price_per_hour or 0 for node in control_plane)
        if control_plane_price and is_verbose:
            yield f"This excludes the control plane ({format_monthly(control_plane_price)}), which the status includes."

    if report.account is not None and (report.account.unread or is_verbose):
        yield effect_of_commitments_text.describe_counted_commitments(report.account)
    if unpriced := describe_missing_prices(report):
        yield unpriced
    if not report.workers:
        yield "The cluster has no workers."


def _price_qualifiers(report: CostReport, priced_workers: Sequence[status_document.FleetNode]) -> str:
    """Return what follows "These are list prices": their region if it differs, and the share of commitments."""
    fleet = report.fleet
    text = ""
    if fleet.money.prices_of:  # another region, whose prices stand in for unknown ones
        text = f" of {fleet.money.prices_of}"
    elif report.extras is not None and fleet.region not in REGION_FACTORS:
        text = ", with us-east-1 prices for disks"

    if report.account is not None:
        covered = price_covered_by_commitments(report.account, [node.name for node in priced_workers])
        if covered:
            text += f", and commitments cover {format_monthly_nano(covered)}"
        if not report.account.unread:
            text += "; other accounts' commitments are unknown"
    return text


def describe_missing_prices(report: CostReport) -> str:
    """Return a message about the workers whose price is not known and how to fix that, or "" if there are none."""
    in_use = report.workers_in_use  # an emptied worker loses its price when it is terminated
    workers = (node for node in report.workers if node.name in in_use and node.phase != "Launching")
    unpriced = sum(node.price_per_hour is None for node in workers)
    if not unpriced:
        return ""
    return (
        f"The price of {pluralize(unpriced, 'worker')} is not known. Joinery needs AWS credentials that can read EC2, "
        f"or the label {names.INSTANCE_TYPE} on each Node."
    )


def emptied_workers_paragraph(report: CostReport) -> Iterator[str]:
    """Yield the paragraph about the workers that are emptied already. No step includes them in its saving."""
    for problem in report.fleet.trouble:
        if problem.code not in status_problems.DRAINED_WORKER_CODES:
            continue
        message = UserMessage.of(problem.message, title=problem.title)
        yield f"{message.title[0].upper()}{message.title[1:]}. {message.why}".rstrip()
        if problem.code == EMPTIED_BUT_RUNNING_CODE:
            continue  # the screen ends with this problem's command
        for instruction in message.steps:
            yield f"{instruction.lead_in} `{instruction.command}`" if instruction.command else instruction.text

    if report.account is not None and (emptied := report.account.emptied):
        price = sum(instance.price_nano_usd for instance in emptied.values())
        effect = effect_of_change(report.account, FleetChange(emptied, ()), price)
        if effect.has_commitments:
            yield (
                "With your commitments, terminating the drained instances "
                f"{effect_of_commitments_text.describe_saving_over_time(effect)}."
            )
